"""A monotonic clock for leases. On Linux it counts while the machine sleeps, since a lease expires then too."""

from __future__ import annotations

import time


def stopwatch() -> float:
    """Returns monotonic seconds that, on Linux, go on while the machine sleeps, as those of other machines do."""
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()
