"""Forecasts when this node's disk will be full, from the measurements of its free space in the last two hours.

The finding `disk_filling` should warn of a flood in time, and must not raise false alarms. So the present measurement
is compared with each earlier one, a *look*, and the soonest forecast counts that passes these tests:

- The disk has kept filling since that look, and still does. So a file that is copied once is no alarm.
- The forecast reaches only 10 or 20 times as far ahead as the rate has held. The last minute says something about the
  next ten minutes, and nothing about the next week.
- Growth that is mostly not the node's own records may be an installation. It counts only once it has lasted for
  `OTHER_FILES_MS`, or if the disk would be full within `URGENT_MS`.

For example, records have steadily taken 1 GB in the last 10 minutes. With 5 GB left, the disk is full in 50 minutes.
With 50 GB left there is no forecast yet, since 500 minutes are more than 20 times 10.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

EXTRAPOLATION_MAX = 20
"""A rate is believed for so many times as long as it has held, which makes 40 hours at most."""
BURST_MS = 300_000
BURST_EXTRAPOLATION_MAX = 10
"""The factor in place of `EXTRAPOLATION_MAX` for a rate that has held for less than `BURST_MS`."""
OTHER_FILES_MS = 90 * 60_000
"""For how long other files must have grown to be a trend. An installation of half an hour fits into a third of it."""
URGENT_MS = 15 * 60_000
"""A disk that is full so soon is reported whatever fills it."""
SLOWEST_THIRD = 4
"""Growth is sustained if no third of its time is more than so many times slower than the whole."""
FINE_MS, COARSE_MS = 2000, 60_000
"""How far apart looks are kept: those of the last minute, and those of the last two hours."""


class FreeSpace(NamedTuple):
    """What a disk had free at a moment, and what the records took, in bytes; ms, monotonic."""

    at: int
    free: int
    records: int = 0


class DiskSpace:
    """What is known of a disk's room.

    Args:
        records_size: returns the bytes of the node's records. It looks at every log, so it is called once a minute.

    Attributes:
        free: bytes that are free, None before the first look.
        full_in: ms until the disk is full at the present rate; None where nothing says so.
    """

    def __init__(self, records_size: Callable[[], int]) -> None:
        self._records_size = records_size
        self.free: int | None = None
        self.full_in: int | None = None
        self._fine: deque[FreeSpace] = deque(maxlen=30)
        self._coarse: deque[FreeSpace] = deque(maxlen=120)

    def record(self, free: int, now: int) -> None:
        """Takes a measurement."""
        self.free = free
        is_size_due = not self._coarse or now - self._coarse[-1].at >= COARSE_MS
        present = FreeSpace(now, free, self._records_size() if is_size_due else self._coarse[-1].records)
        known = sorted({*self._fine, *self._coarse, present})
        estimates = sorted((left, first) for first, look in enumerate(known) if (left := _time_to_full(look, present)))
        self.full_in = next((left for left, first in estimates if _is_trend(known[first:])), None)
        for looks, apart in ((self._fine, FINE_MS), (self._coarse, COARSE_MS)):
            if not looks or now - looks[-1].at >= apart:
                looks.append(present)


def _time_to_full(before: FreeSpace, now: FreeSpace) -> int | None:
    """Returns in how many ms the disk is full at the rate since a look; None if the rate has not held long enough.

    >>> _time_to_full(FreeSpace(0, 100), FreeSpace(1000, 90)), _time_to_full(FreeSpace(0, 9), FreeSpace(1000, 9))
    (9000, None)
    """
    taken, passed = before.free - now.free, now.at - before.at
    if taken <= 0 or passed <= 0:
        return None
    left = now.free * passed // taken
    reach = (EXTRAPOLATION_MAX if passed >= BURST_MS else BURST_EXTRAPOLATION_MAX) * passed
    is_mostly_records = 2 * (now.records - before.records) >= taken
    if not is_mostly_records and passed < OTHER_FILES_MS:
        reach = min(reach, URGENT_MS)
    return max(left, 1) if left <= reach else None


def _is_trend(looks: list[FreeSpace]) -> bool:
    """Returns whether the disk has kept filling throughout the looks, and still does."""
    return _is_sustained(looks) and not _has_turned(looks)


def _has_turned(looks: list[FreeSpace]) -> bool:
    """Returns whether free space has stayed above its lowest point for over twice the longest pause in its fall.

    Retention frees a segment now and then. That is no change of the trend while each round ends lower than the last.
    """
    lows = [looks[0]]
    for look in looks:
        if look.free < lows[-1].free:
            lows.append(look)
    pauses = [after.at - before.at for before, after in pairwise(lows[1:])]  # the first look may lie before the fall
    present, lowest = looks[-1], lows[-1]
    return present.free > lowest.free and present.at - lowest.at > 2 * max([COARSE_MS, *pauses])


def _is_sustained(looks: list[FreeSpace]) -> bool:
    """Returns whether the disk has filled in each third of the looks' time, at a fair part of the average rate."""
    first, *between, last = looks
    if not between:
        return False
    passed = last.at - first.at
    borders = [_nearest(between, first.at + passed * third // 3) for third in (1, 2)]
    return all(
        (before.free - after.free) * passed * SLOWEST_THIRD >= (first.free - last.free) * (after.at - before.at)
        for before, after in pairwise([first, *borders, last])
    )


def _nearest(looks: list[FreeSpace], at: int) -> FreeSpace:
    index = bisect_left(looks, at, key=lambda look: look.at)
    return min(looks[max(0, index - 1) : index + 1], key=lambda look: abs(look.at - at))
