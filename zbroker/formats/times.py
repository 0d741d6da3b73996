"""Reads times and places in a partition as people write them.

The parsers take the current time as an argument. For a wrong text they raise `ValueError`, whose message says what was
found and what was expected.
"""

from __future__ import annotations

import re
import time
from datetime import datetime, timedelta, tzinfo
from typing import Literal

from zbroker.formats.zones import first_moment, parse_zone
from zbroker.units import UnitError, parse_duration, to_milliseconds

Start = Literal["earliest", "latest"] | int | tuple[Literal["time"], int]
"""Where to start in a partition, as the client takes it: an offset, or a time in ms since the epoch, or an end."""

_TIME_EXPECTED = "expected a time such as 2024-05-31T12:00:00Z, or how long ago, such as -1h"
START_EXPECTED = (
    "expected earliest, latest, an offset, a time such as 2024-05-31T12:00:00Z, or how long ago, such as -1h"
)

_WHOLE = re.compile(r"[0-9]{1,18}", re.ASCII)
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
_END_OF_DAY = re.compile(r"(?<=[T ])24(?=:00(?::00(?:[.,]0+)?)?(?![\d:.,]| ?[AaPp]))")
"""The hour of 24:00, which ISO 8601 allows and data loggers write for the midnight that ends a day."""


def parse_start(text: str, now_ms: int) -> Start:
    """Where to start, as written after `--from`.

    A time without a zone is in this machine's zone. A time before 1970 becomes 1970.

    >>> parse_start("latest", 0), parse_start("17", 0), parse_start("-1h", 3_600_500)
    ('latest', 17, ('time', 500))
    >>> parse_start("1970-01-01T00:00:01Z", 0)
    ('time', 1000)

    Raises:
        ValueError: the text is none of these.
    """
    if text == "earliest":
        return "earliest"
    if text == "latest":
        return "latest"
    if _WHOLE.fullmatch(text):
        return int(text)
    try:
        return ("time", _read_time(text, now_ms, None))
    except UnitError as problem:
        raise ValueError(f"{problem}; to start that long ago, write -1h") from None
    except (ValueError, OverflowError, OSError):
        raise ValueError(f"found {text!r}, {_expected_start(text)}") from None


def _read_time(text: str, now_ms: int, zone: tzinfo | None) -> int:
    if text.startswith("-") and text[1:2].isdigit():
        return max(0, now_ms - parse_duration(text[1:]))
    return max(0, to_milliseconds(parse_moment(text, zone)))


def parse_moment(text: str, zone: tzinfo | None = None) -> datetime:
    """Returns the moment at which something begins or ends. A text without a zone is in `zone`; None is local."""
    if text.isdigit() and not _COMPACT_DATE.fullmatch(text):  # `fromisoformat` takes 1701011200000 for the year 1701
        raise ValueError(f"found {text!r}, {_TIME_EXPECTED}")
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = parse_written(text)
    return moment if moment.tzinfo else first_moment(moment, zone)


def _expected_start(text: str) -> str:
    """What to write instead of a text that is no start. For `1h` that is `-1h`."""
    try:
        parse_duration(text)
    except UnitError:
        return START_EXPECTED
    return f"expected -{text} to start that long ago"


def parse_time(text: str, now_ms: int, zone: tzinfo | None = None) -> int:
    """Returns a time in ms since the epoch: a time or a duration, as `parse_start` takes them, but in `zone`.

    >>> parse_time("-1h", 3_600_500), parse_time("1970-01-01T00:00:01Z", 5000)
    (500, 1000)

    Raises:
        ValueError: the text is no time.
    """
    try:
        return _read_time(text, now_ms, zone)
    except (ValueError, OverflowError, OSError):
        raise ValueError(f"found {text!r}, {_TIME_EXPECTED}") from None


def parse_past_time(text: str, now_ms: int) -> int:
    """Returns what `parse_time` does, and also raises `ValueError` if the time is in the future."""
    found = parse_time(text, now_ms)
    if found > now_ms:
        raise ValueError(f"found {text!r}, which is in the future, {_TIME_EXPECTED}")
    return found


def now_ms() -> int:
    """The current time, in ms since the epoch."""
    return int(time.time() * 1000)


def parse_written(text: str) -> datetime:
    """Returns a time in ISO 8601 or as people write it, which is naive unless the text has a zone."""
    if _END_OF_DAY.search(text):
        return parse_written(_END_OF_DAY.sub("00", text)) + timedelta(days=1)
    if _ISO.fullmatch(text):
        return datetime.fromisoformat(text)
    parts = _WRITTEN.fullmatch(" ".join(text.lower().split()))
    day = parts and _day_of(parts)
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


def _day_of(parts: re.Match[str]) -> tuple[int, int, int] | None:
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
    clock = " %I:%M" if parts["half"] else " %H:%M" if parts["hour"] else ""
    for name, form in (("second", ":%S"), ("fraction", ".%f"), ("half", " %p"), ("zone", "%z")):
        clock += form if parts[name] else ""
    raise ValueError(
        f"the day or the month may come first; give --time-format '%d{mark}%m{mark}%Y{clock}' or "
        f"'%m{mark}%d{mark}%Y{clock}'"
    )
