"""Reads times and places in a partition as people write them.

The parsers take the current time as an argument. For a wrong text they raise `ValueError`, whose message says what was
found and what was expected.
"""

from __future__ import annotations

import re
import time
from datetime import datetime, timezone, tzinfo
from typing import Literal

from zbroker.base.units import UnitError, parse_duration, to_milliseconds
from zbroker.formats.datetimes import parse_datetime
from zbroker.formats.zones import both_readings, first_moment, offset_at

Start = Literal["earliest", "latest"] | int | tuple[Literal["time"], int]
"""Where to start in a partition, as the client takes it: an offset, or a time in ms since the epoch, or an end."""

_TIME_EXPECTED = "expected a time such as 2024-05-31T12:00:00Z, or how long ago, such as -1h"
START_EXPECTED = (
    "expected earliest, latest, an offset, a time such as 2024-05-31T12:00:00Z, or how long ago, such as -1h"
)

_WHOLE = re.compile(r"[0-9]{1,18}", re.ASCII)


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
    moment = parse_datetime(text)
    return moment if moment.tzinfo else first_moment(moment, zone)


def check_certain(text: str, zone: tzinfo | None = None) -> None:
    """Raises `ValueError` if a zone's clocks showed the time in a text twice, or skipped it. Any other text passes.

    A reader takes the first such moment, but a command that deletes must not guess. Midnight passes too: it stands for
    the beginning of its day, which is certain.
    """
    try:
        moment = parse_datetime(text)
        first, second = both_readings(moment, zone)
    except (ValueError, OverflowError, OSError):
        return
    if first != second and moment.tzinfo is None and moment.time() != datetime.min.time():
        offsets = [offset_at(int(seconds), zone) for seconds in sorted((first, second))]
        choices = " or ".join(moment.replace(tzinfo=timezone(offset)).isoformat() for offset in offsets)
        event = "showed twice" if first < second else "skipped"
        raise ValueError(f"found {text!r}, a time that the clocks {event}; add its offset from UTC: {choices}")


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
