"""A clock for leases."""

from __future__ import annotations

import time


def stopwatch() -> float:
    """Returns monotonic seconds that, on Linux, go on while the machine sleeps, as those of other machines do."""
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()
