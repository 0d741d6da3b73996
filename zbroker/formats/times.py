"""Reads times, time zones and places in a partition as people write them.

The parsers take the current time as an argument. For a wrong text they raise `ValueError`, whose message says what was
found and what was expected.
"""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Literal

from zbroker.units import UnitError, parse_duration

Start = Literal["earliest", "latest"] | int | tuple[Literal["time"], int]
"""Where to start in a partition, as the client takes it: an offset, or a time in ms since the epoch, or an end."""

_TIME_EXPECTED = "expected a time such as 2024-05-31T12:00:00Z, or how long ago, such as -1h"
START_EXPECTED = (
    "expected earliest, latest, an offset, a time such as 2024-05-31T12:00:00Z, or how long ago, such as -1h"
)

_WHOLE = re.compile(r"[0-9]{1,18}", re.ASCII)
_OFFSET = re.compile(r"([+-])([01]?\d|2[0-3])(?::?([0-5]\d))?")


def parse_zone(name: str) -> tzinfo | None:
    """A time zone by its name or offset. None for `local`, as `datetime` has it.

    >>> parse_zone("+05:30")
    datetime.timezone(datetime.timedelta(seconds=19800))
    """
    if name.lower() in ("utc", "gmt", "z", "local"):
        return None if name.lower() == "local" else UTC
    if offset := _OFFSET.fullmatch(name):
        return timezone(timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0)) * int(offset[1] + "1"))
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(f"found {name!r}, expected a zone such as Europe/Berlin, UTC, +01:00 or local") from None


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
    if text.startswith("-") and text[1:2].isdigit():
        try:
            return ("time", max(0, now_ms - parse_duration(text[1:])))
        except UnitError as problem:
            raise ValueError(f"{problem}; to start that long ago, write -1h") from None
    try:
        moment = datetime.fromisoformat(text)
        return ("time", max(0, int(moment.astimezone().timestamp() * 1000)))
    except (ValueError, OverflowError, OSError):
        raise ValueError(f"found {text!r}, {_expected_start(text)}") from None


def _expected_start(text: str) -> str:
    """What to write instead of a text that is no start. For `1h` that is `-1h`."""
    try:
        parse_duration(text)
    except UnitError:
        return START_EXPECTED
    return f"expected -{text} to start that long ago"


def parse_time(text: str, now_ms: int) -> int:
    """Returns a time in ms since the epoch: a time or a duration, as `parse_start` takes them.

    >>> parse_time("-1h", 3_600_500), parse_time("1970-01-01T00:00:01Z", 5000)
    (500, 1000)

    Raises:
        ValueError: the text is no time.
    """
    try:
        found = parse_start(text, now_ms)
    except ValueError:
        found = "latest"
    if not isinstance(found, tuple):
        raise ValueError(f"found {text!r}, {_TIME_EXPECTED}")
    return found[1]


def parse_past_time(text: str, now_ms: int) -> int:
    """Returns what `parse_time` does, and also raises `ValueError` if the time is in the future."""
    found = parse_time(text, now_ms)
    if found > now_ms:
        raise ValueError(f"found {text!r}, which is in the future, {_TIME_EXPECTED}")
    return found


def now_ms() -> int:
    """The current time, in ms since the epoch."""
    return int(time.time() * 1000)
