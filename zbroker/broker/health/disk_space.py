"""Room on this node's disk, and when there will be none at the present rate.

Owns the estimate. How far ahead a rate is believed goes by how long it has held: one of the last minute says something
of the next twenty, and nothing of the next week. So a burst is no alarm on a large disk, and one on a small disk is.
The node's disk monitor supplies the measurements.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

EXTRAPOLATION_MAX = 20
"""A rate is believed for so many times as long as it has held, which makes 40 hours at most."""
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
        self.full_in = min(
            (left for look in (*self._fine, *self._coarse) if (left := _time_to_full(look, present))), default=None
        )
        for looks, apart in ((self._fine, FINE_MS), (self._coarse, COARSE_MS)):
            if not looks or now - looks[-1].at >= apart:
                looks.append(present)


def _time_to_full(before: FreeSpace, now: FreeSpace) -> int | None:
    """When the disk is full at the rate since a look, ms from now; None where that is not said.

    >>> _time_to_full(FreeSpace(0, 100), FreeSpace(1000, 90)), _time_to_full(FreeSpace(0, 9), FreeSpace(1000, 9))
    (9000, None)
    """
    taken, passed = before.free - now.free, now.at - before.at
    if taken <= 0 or passed <= 0:
        return None
    left = now.free * passed // taken
    return max(left, 1) if left <= EXTRAPOLATION_MAX * passed else None
