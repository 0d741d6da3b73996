"""Parses the query parameters of a request, and turns those of a read into `Choices`: which records are wanted.

A misspelt parameter is refused, because ignoring it would give other records than asked. A read is for a *page*, which
is one response, or for a *stream* of server-sent events.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from urllib.parse import unquote_to_bytes

import msgspec

from zbroker.client.periods import ALWAYS, LATEST, Period
from zbroker.errors import InvalidRequest
from zbroker.formats.times import Start, parse_start
from zbroker.gateways.http.parameters import parse_number
from zbroker.gateways.reading.ranges import is_in_future
from zbroker.gateways.web.bookmarks import Bookmark, is_bookmark
from zbroker.gateways.web.spans import Selection
from zbroker.shared.topics import PARTITIONS_MAX

PARAMETERS_MAX = 300
RECORDS_MAX = 10_000
"""Of a page, of `last`, and of a request that writes."""
CHOICES = ("from", "until", "last", "key", "filter", "limit", "partition", "values")
LAST_VALUES = "last-values"

_LOST_PLUS = re.compile(r"(?<=:\d\d) (?=\d\d:?\d\d$)|(?<=\.\d{3}) (?=\d\d:?\d\d$)|(?<=\.\d{6}) (?=\d\d:?\d\d$)")
"""The plus of a time zone that was not escaped, and so has become a space."""


class Parameters:
    """A query's values by name. Names that begin with `_` are ignored: libraries add them to get past caches."""

    def __init__(self, query: bytes, known: Collection[str] = ()) -> None:
        self._values: dict[str, list[bytes]] = {}
        pairs = query.replace(b"+", b" ").split(b"&")
        if len(pairs) > PARAMETERS_MAX:
            raise InvalidRequest(f"a request has at most {PARAMETERS_MAX} parameters")
        for pair in filter(None, pairs):
            escaped_name, _, value = pair.partition(b"=")
            name = unquote_to_bytes(escaped_name).decode(errors="replace")
            if name in known:
                self._values.setdefault(name, []).append(unquote_to_bytes(value))
            elif not name.startswith("_"):
                raise InvalidRequest(f"found the parameter {name[:40]!r}, expected {', '.join(known) or 'none'}")

    def data(self, name: str) -> bytes | None:
        """Returns a parameter's bytes, or None if it is missing."""
        values = self._values.get(name)
        if values is None:
            return None
        if len(values) > 1:
            raise InvalidRequest(f"{name}: found {len(values)} values, expected one")
        return values[0]

    def text(self, name: str) -> str | None:
        """Returns a parameter's text, or None if it is missing."""
        data = self.data(name)
        return None if data is None else _decode(name, data)

    def texts(self, name: str) -> list[str]:
        """Returns the different values of a parameter that may be repeated."""
        return [_decode(name, data) for data in dict.fromkeys(self._values.get(name, ()))]

    def number(self, name: str, least: int = 0, most: int = 2**63 - 1) -> int | None:
        """Returns a parameter's whole number, or None if it is missing."""
        text = self.text(name)
        if text is None:
            return None
        number = parse_number(text, name)
        if not least <= number <= most:
            raise InvalidRequest(f"{name}: found {number}, expected {least} to {most}")
        return number

    def flag(self, name: str) -> bool:
        """Returns whether a parameter is `true`."""
        text = self.text(name)
        if text not in (None, "true", "false"):
            raise InvalidRequest(f"{name}: found {text!r:.40}, expected true or false")
        return text == "true"

    def wants_text(self) -> bool:
        """Returns whether the parameter `values` asks for the stored text."""
        form = self.text("values")
        if form not in (None, "json", "text"):
            raise InvalidRequest(f"values: found {form!r:.40}, expected json or text")
        return form == "text"

    def partition(self) -> int | None:
        """Returns the parameter `partition`."""
        return self.number("partition", 0, PARTITIONS_MAX - 1)


class Choices(msgspec.Struct):
    """Which records a page or a stream wants.

    Attributes:
        start: where it begins in a partition for which the bookmark has no position.
        last_values: whether it begins with each key's newest record.
        ends_in_future: whether `until` is a time that has not come yet.
        asked_at: when the request arrived, in ms since the epoch.
        wants_status: whether a stream sends the event `status`.
    """

    bookmark: Bookmark
    start: Start
    last_values: bool
    until: Start | None
    last: int | None
    limit: int | None
    partition: int | None
    selection: Selection
    ends_in_future: bool = False
    asked_at: int = 0
    wants_status: bool = False

    def pin_latest(self) -> None:
        """Makes `latest` mean the request's time, for a new stream that is answered before it has all positions."""
        if self.start == "latest" and not self.bookmark.has_begun and self.bookmark.opened_at is None:
            self.bookmark.opened_at = self.asked_at


def parse_choices(parameters: Parameters, default: Start, now_ms: int, limit_max: int = 10**17) -> Choices:
    """Returns what the parameters in `CHOICES` say. Raises `InvalidRequest`."""
    is_stream = default == "latest"
    choices = Choices(
        bookmark=Bookmark(),
        start=default,
        last_values=False,
        until=_parse_until(parameters.text("until"), now_ms, is_stream=is_stream),
        last=parameters.number("last", 1, RECORDS_MAX),
        limit=parameters.number("limit", 1, limit_max),
        partition=parameters.partition(),
        selection=Selection(parameters.data("key"), parameters.text("filter") or "", as_text=parameters.wants_text()),
        asked_at=now_ms,
        wants_status=parameters.flag("status"),
    )
    start = parameters.text("from")
    if choices.last is not None:
        choices.start = "earliest"
    if start == LAST_VALUES:
        if choices.last is not None or choices.until not in (None, "latest"):
            raise InvalidRequest(f"from={LAST_VALUES} gives the present values, so it takes no `last` and no past end")
        choices.start = "earliest"
        choices.last_values = True
    elif start is not None and is_bookmark(start):
        choices.bookmark = Bookmark.parse(start, "from")
    elif start is not None:
        choices.start = _parse_place("from", start, now_ms)
    choices.ends_in_future = isinstance(choices.until, tuple) and choices.until[1] > now_ms
    choose_period(choices, is_stream=is_stream)
    return choices


def choose_period(choices: Choices, *, is_stream: bool) -> None:
    """Sets the bookmark's period. A stream without an end has no period: it sends new records whatever their time.

    A bookmark whose period has an end keeps that period if the request has `until`. Otherwise the reader goes on beyond
    the period, and `passed_from` makes it return to the later records that it has skipped.
    """
    bookmark = choices.bookmark
    if bookmark.period.until == LATEST:
        start = ("time", bookmark.period.since) if bookmark.has_begun else choices.start
        bookmark.period = ALWAYS if is_stream and choices.until is None else Period.between(start, choices.until)
    elif choices.until is None:
        bookmark.passed_from = bookmark.period.until
        bookmark.period = ALWAYS


def _parse_until(text: str | None, now_ms: int, *, is_stream: bool) -> Start | None:
    if text is None:
        return None
    until = _parse_place("until", text, now_ms)
    if is_stream and is_in_future(until, now_ms):
        raise InvalidRequest(f"until: found {text!r}, which is in the future; leave it out, or write latest")
    return until


def _parse_place(name: str, text: str, now_ms: int) -> Start:
    try:
        return parse_start(_LOST_PLUS.sub("+", text[:100]), now_ms)
    except ValueError as error:
        raise InvalidRequest(f"{name}: {error}") from None


def _decode(name: str, data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise InvalidRequest(f"{name}: expected text in UTF-8") from None
