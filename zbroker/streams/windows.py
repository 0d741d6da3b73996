"""Defines the kinds of windows (`tumbling`, `hopping` and `session`), and computes which windows contain a time.

A window contains its start and not its end. It closes when event time reaches its end plus its grace period. All
times are milliseconds.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import NamedTuple
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from zbroker.base.units import UnitError, format_duration, parse_duration
from zbroker.errors import InvalidApp
from zbroker.shared.topics import DAY, HOUR

Duration = str | timedelta
"""Text such as `"250ms"`, `"10s"`, `"1h30m"` and `"7d"`, or a `timedelta`."""

GRACE = "1s"
OVERLAP_MAX = 10_000
"""The most hopping windows that may contain one record."""
DURATION_MAX = 365_000 * DAY
_FIRST_MONDAY = 4 * DAY
"""1970 began on a Thursday."""
_CLOCK_CHANGE_MAX = 2 * HOUR
_MEAN_MONTH = round(30.436875 * DAY)
_SAMPLE_TIMES = range(56 * 365 * DAY, 57 * 365 * DAY, 61 * DAY)
"""Times in all seasons of 2026."""
_EPOCH = datetime(1970, 1, 1)
_MS = timedelta(milliseconds=1)


_parse_duration = lru_cache(256)(parse_duration)
"""A function with a timer gives the same duration for each record."""


def milliseconds(name: str, duration: Duration, *, least: int = 0) -> int:
    """The duration that was given for a parameter, in ms. Raises `InvalidApp` if it is no duration, or too short."""
    try:
        found = duration // _MS if isinstance(duration, timedelta) else _parse_duration(str(duration))
    except UnitError as error:
        raise InvalidApp(f"{name}: {error}") from None
    if not least <= found <= DURATION_MAX:
        raise InvalidApp(f"{name}: found {duration}, expected {least}ms to 1,000 years")
    return found


class Pane(NamedTuple):
    """A span of time in which all records belong to the same windows. These have the `starts` and `ends`, in order."""

    start: int
    end: int
    starts: Sequence[int]
    ends: Sequence[int]

    @property
    def windows(self) -> list[tuple[int, int]]:
        """Start and end of each window, the earliest first."""
        return list(zip(self.starts, self.ends, strict=True))


class FixedWindows(msgspec.Struct, frozen=True):
    """Windows of one size. One begins at `offset` after the epoch, and the others at multiples of `every` from it."""

    size: int
    every: int
    offset: int
    grace: int

    @property
    def overlap(self) -> bool:
        """Whether a time may be in several windows."""
        return self.every < self.size

    def pane(self, time: int) -> Pane:
        """The windows that contain a time."""
        latest = time - (time - self.offset) % self.every
        starts = range(latest, time - self.size, -self.every)[::-1]
        ends = range(starts[0] + self.size, latest + self.size + 1, self.every)
        return Pane(max(latest, ends[0] - self.every), min(latest + self.every, ends[0]), starts, ends)

    def next_start(self, start: int) -> int:
        """The start of the window after the window with this start."""
        return start + self.every


class CalendarWindows(msgspec.Struct, frozen=True):
    """Windows of a number of `months`, or else of a `size`, by the clocks of a time zone.

    Overlapping windows begin `every` so many ms, or `every_months`. Both are 0 if the windows follow each other.
    """

    size: int
    months: int
    tz: str
    offset: int
    grace: int
    every: int = 0
    every_months: int = 0

    @property
    def overlap(self) -> bool:
        """Whether a time may be in several windows."""
        return bool(self.every or self.every_months)

    def pane(self, time: int) -> Pane:
        """The windows that contain a time."""
        return _calendar_pane(self, self._last_ended(time) + 1, self._last_begun(time))

    def next_start(self, start: int) -> int:
        """The start of the window after the window with this start."""
        return self.bounds(self._last_begun(start) + 1)[0]

    def bounds(self, number: int) -> tuple[int, int]:
        """Start and end of a window. Number 0 begins at `offset` after the local 1970-01-01."""
        months = number * (self.every_months or self.months)
        shift = number * (self.every or self.size) + self.offset
        return _instant(self.tz, months, shift), _instant(self.tz, months + self.months, shift + self.size)

    def _last_begun(self, time: int) -> int:
        return self._last_reached(time, 0, self._estimate(time))

    def _last_ended(self, time: int) -> int:
        return self._last_reached(time, 1, self._estimate(time - self.size - self.months * _MEAN_MONTH))

    def _estimate(self, start: int) -> int:
        return (start - self.offset) // (self.every or self.size or (self.every_months or self.months) * _MEAN_MONTH)

    def _last_reached(self, time: int, bound: int, number: int) -> int:
        """The number of the last window whose start (0) or end (1) is not after a time. It is near `number`."""
        while time < self.bounds(number)[bound]:
            number -= 1
        while time >= self.bounds(number + 1)[bound]:
            number += 1
        return number


@lru_cache(maxsize=2 * OVERLAP_MAX)
def _instant(tz: str, months: int, shift: int) -> int:
    """The time at which the clocks of a zone show so many months and ms after 1970-01-01."""
    years, month = divmod(months, 12)
    local = datetime(_EPOCH.year + years, month + 1, 1, tzinfo=ZoneInfo(tz) if tz else UTC) + shift * _MS
    # All hours that clocks skip at once count as the first of them. Otherwise a later window could begin earlier.
    while _is_skipped(local) and _is_skipped(local - HOUR * _MS):
        local -= HOUR * _MS
    return (local - _EPOCH.replace(tzinfo=UTC)) // _MS


def _is_skipped(local: datetime) -> bool:
    """Returns whether clocks never show a time, because they are put forward."""
    return local.replace(fold=1).timestamp() < local.timestamp()


@lru_cache(maxsize=16)
def _calendar_pane(windows: CalendarWindows, first: int, last: int) -> Pane:
    """The pane that the windows from one number to another have in common."""
    # A window that would begin in the hour that clocks skip has the start of the next window, and gives way to it.
    ends = dict(map(windows.bounds, range(first, last + 1)))
    start = max(windows.bounds(last)[0], windows.bounds(first - 1)[1])
    end = min(windows.bounds(last + 1)[0], windows.bounds(first)[1])
    return Pane(start, end, tuple(ends), tuple(ends.values()))


class SessionWindows(msgspec.Struct, frozen=True):
    """Windows that last as long as a key's records are less than `gap` apart."""

    gap: int
    grace: int


Windows = FixedWindows | CalendarWindows | SessionWindows


def splits(later: Windows, earlier: Windows) -> bool:
    """Returns whether a boundary of the later windows lies inside a tumbling earlier window, in a sample year.

    The earlier window's result would then count for only one of the two later windows to which its records belong.
    """
    if isinstance(later, SessionWindows) or isinstance(earlier, SessionWindows) or earlier.overlap:
        return False
    panes = map(later.pane, _SAMPLE_TIMES)
    return any(earlier.pane(bound).start != bound for pane in panes for bound in (pane.start, pane.end))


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
    if months := options.pop("every_months", 0):
        options["every"] = f"{months}mo"
    return describe("window", **options)


def tumbling(size: Duration, *, grace: Duration = GRACE, tz: str | None = None, offset: Duration = "0") -> Windows:
    """Returns consecutive windows that do not overlap, so each record is in exactly one window.

        tumbling("1m", grace="10s")
        tumbling("8h", tz="Europe/Berlin", offset="6h")  # shifts from 6:00, 14:00 and 22:00

    Args:
        size: a duration, or months such as `"1mo"`. Weeks begin on Monday.
        grace: how long after its end, in event time, a window still accepts records.
        tz: an IANA time zone. The windows follow its local time, so a day may have 23 or 25 hours. Defaults to UTC.
        offset: moves the start of each window by this duration. Without it, windows start at midnight, or at the full
            minute or hour.

    Raises:
        InvalidApp: a duration or the time zone is invalid.
    """
    shift, wait = milliseconds("offset", offset), milliseconds("grace", grace)
    zone = _zone(tz)
    if months := _months(size):
        return CalendarWindows(0, months, zone, shift, wait)
    length = milliseconds("size", size, least=1)
    if length % (7 * DAY) == 0:
        shift += _FIRST_MONDAY
    if not zone:
        return FixedWindows(length, length, shift, wait)
    _check_whole_hours("size", size, length)
    return CalendarWindows(length, 0, zone, shift, wait)


def hopping(
    size: Duration, every: Duration, *, grace: Duration = GRACE, tz: str | None = None, offset: Duration = "0"
) -> Windows:
    """Returns overlapping windows: `hopping("10m", every="1m")` covers the last ten minutes, once a minute.

        hopping("7d", every="1d", tz="Europe/Berlin")  # the last seven local days, at each midnight
        hopping("12mo", every="1mo", tz="Europe/Berlin")
        hopping("24h", every="8h", offset="6h", tz="Europe/Berlin")  # the last three shifts

    `grace`, `tz` and `offset` are the same as for `tumbling`. Raises `InvalidApp` if `every` is longer than `size`.

    If `every` is whole weeks, pass `tz` to begin on Mondays. Without `tz`, windows begin on Thursdays, as 1970 did.
    """
    shift = milliseconds("offset", offset)
    wait = milliseconds("grace", grace)
    zone = _zone(tz)
    in_months = bool(_months(size))
    if in_months != bool(_months(every)):
        raise InvalidApp(f"found the size {size} and every={every}, expected months such as '3mo' for both or neither")
    length = _months(size) or milliseconds("size", size, least=1)
    hop = _months(every) or milliseconds("every", every, least=1)
    if not hop <= length <= hop * OVERLAP_MAX:
        raise InvalidApp(f"every: found {every}, expected at most the size ({size}) and at least 1/{OVERLAP_MAX} of it")
    if not zone and not in_months:
        return FixedWindows(length, hop, shift, wait)
    if hop == length:
        return tumbling(size, grace=grace, tz=tz, offset=offset)
    if in_months:
        return CalendarWindows(0, length, zone, shift, wait, every_months=hop)
    _check_whole_hours("size", size, length)
    _check_whole_hours("every", every, hop)
    if hop % (7 * DAY) == 0:
        shift += _FIRST_MONDAY
    return CalendarWindows(length, 0, zone, shift, wait, every=hop)


def _zone(tz: str | None) -> str:
    try:
        return "" if tz is None else ZoneInfo(str(tz)).key
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise InvalidApp(
            f"tz: found {tz!r}, expected a time zone such as 'Europe/Berlin'; on a machine without time zones, "
            "run `pip install tzdata`"
        ) from None


def _months(duration: Duration) -> int:
    """The number in a duration such as `"3mo"`; 0 for any other duration."""
    found = re.fullmatch(r"([1-9][0-9]?)mo", str(duration))
    return int(found[1]) if found else 0


def _check_whole_hours(name: str, duration: Duration, length: int) -> None:
    if length % HOUR:
        raise InvalidApp(f"{name}: found {duration}, expected whole hours, days, weeks or months for a window with tz=")


def session(gap: Duration, *, grace: Duration = GRACE) -> Windows:
    """Returns session windows, which group each key's records into periods of activity.

    With `session("30m")`, a session ends when its key has had no record for 30 minutes. A session starts at its first
    record, and ends `gap` after its last record. `grace` is the same as for `tumbling`.
    """
    return SessionWindows(milliseconds("gap", gap, least=1), milliseconds("grace", grace))


def reach_of(windows: Windows) -> int:
    """Returns the most ms from a record's time to the closing of a window that it opens."""
    if isinstance(windows, SessionWindows):
        return windows.gap + windows.grace
    if isinstance(windows, FixedWindows):
        return windows.size + windows.grace
    return windows.size + windows.months * 31 * DAY + _CLOCK_CHANGE_MAX + windows.grace


def interval_of(windows: FixedWindows | CalendarWindows) -> int:
    """Returns the ms between the starts of two sample windows."""
    start = windows.pane(0).starts[-1]
    return windows.next_start(start) - start
