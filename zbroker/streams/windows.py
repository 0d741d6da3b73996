"""Kinds of windows, and which windows contain a time.

A window contains its start and not its end. It closes when the watermark reaches its end plus its grace period. All
times are milliseconds.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from zbroker.errors import InvalidApp
from zbroker.topics import DAY, HOUR
from zbroker.units import UnitError, format_duration, parse_duration

Duration = str | timedelta
"""Text such as `"250ms"`, `"10s"`, `"1h30m"` and `"7d"`, or a `timedelta`."""

GRACE = "1s"
OVERLAP_MAX = 10_000
"""The most hopping windows that may contain one record."""
DURATION_MAX = 365_000 * DAY
_FIRST_MONDAY = 4 * DAY
_EPOCH = datetime(1970, 1, 1)
_MS = timedelta(milliseconds=1)


def milliseconds(name: str, duration: Duration, *, least: int = 0) -> int:
    """The duration that was given for a parameter, in ms. Raises `InvalidApp` if it is no duration, or too short."""
    try:
        found = duration // _MS if isinstance(duration, timedelta) else parse_duration(duration)
    except UnitError as error:
        raise InvalidApp(f"{name}: {error}") from None
    if not least <= found <= DURATION_MAX:
        raise InvalidApp(f"{name}: found {duration}, expected {least}ms to 1,000 years")
    return found


class Pane(NamedTuple):
    """A span of time in which all records belong to the same windows. These have the `starts`, and one `size`."""

    start: int
    end: int
    starts: range
    size: int

    @property
    def windows(self) -> list[tuple[int, int]]:
        """Start and end of each window, the earliest first."""
        return [(start, start + self.size) for start in self.starts]


class FixedWindows(msgspec.Struct, frozen=True):
    """Windows of one size. One begins at `offset` after the epoch, and the others at multiples of `every` from it."""

    size: int
    every: int
    offset: int
    grace: int

    def pane(self, time: int) -> Pane:
        """The windows that contain a time."""
        latest = time - (time - self.offset) % self.every
        starts = range(latest, time - self.size, -self.every)[::-1]
        first_end = starts[0] + self.size
        return Pane(max(latest, first_end - self.every), min(latest + self.every, first_end), starts, self.size)


class CalendarWindows(msgspec.Struct, frozen=True):
    """Windows of a number of `months`, or else of a `size`, by the clocks of a time zone."""

    size: int
    months: int
    tz: str
    offset: int
    grace: int

    def pane(self, time: int) -> Pane:
        """The window that contains a time."""
        number = (time - self.offset) // (self.size or round(self.months * 30.436875 * DAY))
        while time < self._start(number):
            number -= 1
        while time >= self._start(number + 1):
            number += 1
        start, end = self._start(number), self._start(number + 1)
        return Pane(start, end, range(start, start + 1), end - start)

    def _start(self, number: int) -> int:
        years, month = divmod(number * self.months, 12)
        local = datetime(_EPOCH.year + years, month + 1, 1) + (number * self.size + self.offset) * _MS
        return (local.replace(tzinfo=ZoneInfo(self.tz) if self.tz else UTC) - _EPOCH.replace(tzinfo=UTC)) // _MS


class SessionWindows(msgspec.Struct, frozen=True):
    """Windows that last as long as a key's records are less than `gap` apart."""

    gap: int
    grace: int


Windows = FixedWindows | CalendarWindows | SessionWindows


def describe(kind: str, **options: int | str) -> str:
    """Options for a fingerprint, whose numbers are durations.

    >>> describe("window", size=60_000, offset=0, tz="UTC")
    'window(size=1m, tz=UTC)'
    """
    texts = {
        name: format_duration(value) if isinstance(value, int) else value for name, value in options.items() if value
    }
    return f"{kind}({', '.join(f'{name}={text}' for name, text in texts.items())})"


def describe_windows(windows: Windows) -> str:
    """Windows for a fingerprint."""
    options = msgspec.structs.asdict(windows)
    if months := options.pop("months", 0):
        options["size"] = f"{months}mo"
    return describe("window", **options)


def tumbling(size: Duration, *, grace: Duration = GRACE, tz: str | None = None, offset: Duration = "0") -> Windows:
    """Windows that follow each other, so that each record is in exactly one.

        tumbling("1m", grace="10s")
        tumbling("8h", tz="Europe/Berlin", offset="6h")  # shifts from 6:00, 14:00 and 22:00

    Args:
        size: a duration, or months such as `"1mo"`. Weeks begin on Monday.
        grace: how long after its end, in event time, a window still takes records.
        tz: an IANA time zone whose clocks the windows follow, so that a day may have 23 or 25 hours. UTC if left out.
        offset: how much later than midnight, or than the full minute or hour, the windows begin.

    Raises:
        InvalidApp: a duration or the time zone is wrong.
    """
    shift, wait = milliseconds("offset", offset), milliseconds("grace", grace)
    try:
        zone = "" if tz is None else ZoneInfo(str(tz)).key
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise InvalidApp(
            f"tz: found {tz!r}, expected a time zone such as 'Europe/Berlin'; on a machine without time zones, "
            "run `pip install tzdata`"
        ) from None
    if months := re.fullmatch(r"([1-9][0-9]?)mo", str(size)):
        return CalendarWindows(0, int(months[1]), zone, shift, wait)
    length = milliseconds("size", size, least=1)
    if length % (7 * DAY) == 0:
        shift += _FIRST_MONDAY
    if not zone:
        return FixedWindows(length, length, shift, wait)
    if length % HOUR:
        raise InvalidApp(f"size: found {size}, expected whole hours, days, weeks or months for a window with tz=")
    return CalendarWindows(length, 0, zone, shift, wait)


def hopping(size: Duration, every: Duration, *, grace: Duration = GRACE, offset: Duration = "0") -> Windows:
    """Windows that overlap: `hopping("10m", every="1m")` gives the last ten minutes, once a minute.

    `grace` and `offset` are those of `tumbling`. Raises `InvalidApp` if `every` is longer than `size`.
    """
    length, hop = milliseconds("size", size, least=1), milliseconds("every", every, least=1)
    if not hop <= length <= hop * OVERLAP_MAX:
        raise InvalidApp(f"every: found {every}, expected at most the size ({size}) and at least 1/{OVERLAP_MAX} of it")
    return FixedWindows(length, hop, milliseconds("offset", offset), milliseconds("grace", grace))


def session(gap: Duration, *, grace: Duration = GRACE) -> Windows:
    """A window for each burst of a key's records: with `session("30m")`, a pause of 30 minutes or more ends one.

    A session starts at its first record, and ends `gap` after its last. `grace` is that of `tumbling`.
    """
    return SessionWindows(milliseconds("gap", gap, least=1), milliseconds("grace", grace))
