"""Room on this node's disk, and when there will be none at the present rate.

Owns the estimate. A rate counts only if the disk has kept filling, so a file that is copied once is no alarm. How far
ahead the rate is believed goes by how long it has held: that of the last minute says something of the next ten minutes,
and nothing of the next week. The node's disk monitor supplies the measurements.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from itertools import pairwise
from typing import NamedTuple

EXTRAPOLATION_MAX = 20
"""A rate is believed for so many times as long as it has held, which makes 40 hours at most."""
BURST_MS = 300_000
BURST_EXTRAPOLATION_MAX = 10
"""The same for a rate that has held for less than `BURST_MS`, which an installation may take."""
SLOWEST_THIRD = 4
"""Growth is sustained if no third of its time is more than so many times slower than the whole."""
FINE_MS, COARSE_MS = 2000, 60_000
"""How far apart looks are kept: those of the last minute, and those of the last two hours."""


class FreeSpace(NamedTuple):
    """What a disk had free at a moment, in bytes; ms, monotonic."""

    at: int
    free: int


class DiskSpace:
    """What is known of a disk's room.

    Attributes:
        free: bytes that are free, None before the first look.
        full_in: ms until the disk is full at the present rate; None where nothing says so.
    """

    def __init__(self) -> None:
        self.free: int | None = None
        self.full_in: int | None = None
        self._fine: deque[FreeSpace] = deque(maxlen=30)
        self._coarse: deque[FreeSpace] = deque(maxlen=120)

    def record(self, free: int, now: int) -> None:
        """Takes a measurement."""
        self.free = free
        present = FreeSpace(now, free)
        known = sorted({*self._fine, *self._coarse, present})
        estimates = sorted((left, first) for first, look in enumerate(known) if (left := _time_to_full(look, present)))
        self.full_in = next((left for left, first in estimates if _is_sustained(known[first:])), None)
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
    return max(left, 1) if left <= reach else None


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
