"""Provides a monotonic clock for timing leases. On Linux, it goes on while the machine is suspended.

Another machine ends a lease by its own clock. With `time.monotonic`, which stands still during a suspension on Linux, a
process would wake up and take its expired lease for valid.
"""

from __future__ import annotations

import time


def stopwatch() -> float:
    """Returns monotonic seconds that, on Linux, go on while the machine sleeps, as those of other machines do."""
    if hasattr(time, "CLOCK_BOOTTIME"):
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()
