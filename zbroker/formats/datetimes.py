"""Parses dates and times in ISO 8601 and as people write them, for options, files and the fields of values. Pure.

`03/04/2026` may be in March or in April, and is never guessed: it raises `AmbiguousDate`, unless a `DateOrder` has
learnt the order from other dates of the same input, such as `14/03/2026`. With points, the day comes first.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import date, datetime, timedelta

from zbroker.formats.zones import parse_zone

_COMPACT_DATE = re.compile(r"(19|20)[0-9]{6}")
_MONTHS = "january february march april may june july august september october november december"
_MONTH_NUMBERS = {name[:size]: at for at, name in enumerate(_MONTHS.split(), 1) for size in (3, 4, 9)}
_ISO = re.compile(r"\d{4}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?(?:Z|[+-]\d\d(?::?\d\d)?)?)?|\d{8}T\d{6}Z?")
_WRITTEN = re.compile(
    r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,? )?"
    r"(?P<a>\d{1,4}|[a-z]{3,9})(?P<mark>[-/. ]) ?(?P<b>\d\d?|[a-z]{3,9})(?:[-/. ]|[,.] )(?P<c>\d{1,4})"
    r"(?:(?:,? |t)(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?"
    r"(?: ?(?P<half>[ap])m)? ?(?P<zone>z|utc|gmt|[+-]\d\d(?::?\d\d)?)?)?",
    re.ASCII,
)
_LEAP_SECOND = re.compile(r"(?<=[Tt ][0-9]{2}:[0-9]{2}:)60")
_END_OF_DAY = re.compile(r"(?<=[T ])24(?=:00(?::00(?:[.,]0+)?)?(?![\d:.,]| ?[AaPp]))")
"""The hour of 24:00, which ISO 8601 allows and data loggers write for the midnight that ends a day."""
_DAY_AND_MONTH = re.compile(r"^(?:[A-Za-z]+,? +)?(\d\d?)([-/ ]) *(\d\d?)[-/., ]+(\d{4})(?!\d)", re.ASCII | re.MULTILINE)
"""A date of `_WRITTEN` that may have the day or the month first. With points, the day always comes first."""


class AmbiguousDate(ValueError):
    """The day or the month may come first."""


class DateOrder:
    """Learns from an input's dates whether the day or the month comes first. Each separator has its own order.

    >>> order = DateOrder()
    >>> order.observe(["02/03/2026", "14/03/2026"])
    >>> order.is_day_first("/"), order.is_day_first("-")
    (True, None)
    """

    def __init__(self) -> None:
        self._day_first: set[str] = set()
        self._month_first: set[str] = set()

    def observe(self, texts: Iterable[str]) -> None:
        """Takes note of the dates that are valid in only one order."""
        for first, mark, second, year in set(_DAY_AND_MONTH.findall("\n".join(texts))):
            for day, month, marks in ((first, second, self._day_first), (second, first, self._month_first)):
                with suppress(ValueError):
                    if date(int(year), int(month), int(day)).day > 12:
                        marks.add(mark)

    def is_day_first(self, mark: str) -> bool | None:
        """Returns the order of the dates with a separator, or None if they show no order, or both."""
        return None if (mark in self._day_first) == (mark in self._month_first) else mark in self._day_first

    @property
    def is_mixed(self) -> bool:
        """Whether dates with the same separator have shown both orders."""
        return not self._day_first.isdisjoint(self._month_first)


def parse_datetime(text: str) -> datetime:
    """Returns the time in an option or a field, which is naive unless the text has a zone. Raises `ValueError`."""
    if text.isdigit() and not _COMPACT_DATE.fullmatch(text):  # `fromisoformat` takes 1701011200000 for the year 1701
        raise ValueError(f"found {text!r}, expected a time such as 2024-05-31T12:00:00Z")
    try:
        return datetime.fromisoformat(text.upper())
    except ValueError:
        pass
    try:
        return parse_written(text)
    except OverflowError:
        raise ValueError(f"found {text!r}, expected a time such as 2024-05-31T12:00:00Z") from None


def parse_written(text: str, order: DateOrder | None = None) -> datetime:
    """Returns a time in ISO 8601 or as people write it, which is naive unless the text has a zone."""
    if _END_OF_DAY.search(text):
        return parse_written(_END_OF_DAY.sub("00", text), order) + timedelta(days=1)
    if _LEAP_SECOND.search(text):
        return parse_written(_LEAP_SECOND.sub("59", text), order) + timedelta(seconds=1)
    if _ISO.fullmatch(text):
        return datetime.fromisoformat(text)
    parts = _WRITTEN.fullmatch(" ".join(text.lower().split()))
    day = parts and _day_of(parts, order)
    if not parts or not day:
        raise ValueError(
            "expected a time such as 2026-04-03T12:00:00Z; give another form with --time-format, such as "
            "'%d/%m/%y %H:%M'"
        )
    hour = int(parts["hour"] or 0)
    if parts["half"] and hour <= 12:
        hour %= 12
        if parts["half"] == "p":
            hour += 12
    micros = int((parts["fraction"] or "")[:6].ljust(6, "0"))
    zone = parse_zone(parts["zone"]) if parts["zone"] else None
    return datetime(*day, hour, int(parts["minute"] or 0), int(parts["second"] or 0), micros, zone)


def _day_of(parts: re.Match[str], order: DateOrder | None) -> tuple[int, int, int] | None:
    """Year, month and day. None for a year of two digits, or a word that is no month."""
    a, b, c = (int(part) if part.isdigit() else _MONTH_NUMBERS.get(part, 0) for part in parts.group("a", "b", "c"))
    if not (a and b) or max(a, c) < 1000:
        return None
    if a >= 1000:
        return a, b, c
    if parts["a"].isalpha() or (b > 12 and parts["mark"] != "."):
        return c, a, b
    if parts["b"].isalpha() or parts["mark"] == "." or a > 12 or a == b:
        return c, b, a
    mark = parts["mark"]
    if order and (is_day_first := order.is_day_first(mark)) is not None:
        return (c, b, a) if is_day_first else (c, a, b)
    clock = " %I:%M" if parts["half"] else " %H:%M" if parts["hour"] else ""
    for name, form in (("second", ":%S"), ("fraction", ".%f"), ("half", " %p"), ("zone", "%z")):
        clock += form if parts[name] else ""
    raise AmbiguousDate(
        f"the day or the month may come first; give --time-format '%d{mark}%m{mark}%Y{clock}' or "
        f"'%m{mark}%d{mark}%Y{clock}'"
    )
