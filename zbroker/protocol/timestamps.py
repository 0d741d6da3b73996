"""Refuses timestamps that are in another unit than milliseconds since the epoch, and says which ones to trust.

Such mistakes are easy: `time.time()` returns seconds, and sensors and databases often use micro- or nanoseconds. A
single record of the year 58,000 would mislead every later search by time. Machines with a wrong clock, however, must be
able to send records. So only timestamps that no clock in milliseconds shows are refused:

================ ========================== ============= =======================================================
unit             of which dates             refused by    why there
================ ========================== ============= =======================================================
seconds          2015 to 2049, which would  clients       only a client knows if its own clock was never set, and
                 be 17 to 29 January 1970                 really shows such a date after running for two weeks
micro- and       from 1973 on, which would  clients and   there is no such clock
nanoseconds      be the year 5138 or later  nodes
================ ========================== ============= =======================================================

0 and the first days of 1970 are valid.

A valid timestamp may still come from a wrong clock. It is *believable* if it lies between 2015 and a minute from now.
Code that looks for the newest record, for example, uses that range; no record is refused for lying outside it.
"""

from __future__ import annotations

from zbroker.errors import InvalidTimestamp

TIMESTAMP_MAX = 10**14 - 1
"""The latest time that a record may have, in the year 5138."""
LIKELY_SECONDS = range(1_420_000_000, 2_520_000_000)
"""Timestamps that are probably in seconds."""
CLOCK_SET_MS = 978_307_200_000
"""The year 2001. Earlier timestamps say nothing, since most clocks that were never set begin in 1970, 1980 or 2000."""
CLOCK_DIFFERENCE_MAX_MS = 60_000
"""Two clocks that differ by more are worth a warning."""

_YEAR_2015_MS = 1_420_000_000_000
_CLOCK_AHEAD_MS = 60_000


def believable_times(now: int) -> range:
    """Returns the timestamps that give no reason to doubt their clock: from 2015 to a minute after `now`."""
    return range(_YEAR_2015_MS, now + _CLOCK_AHEAD_MS)


def check_timestamp_max(timestamp: int) -> None:
    """Raises `InvalidTimestamp` for micro- and nanoseconds."""
    if timestamp > TIMESTAMP_MAX:
        unit, factor = ("microseconds", 1000) if timestamp < 10**17 else ("nanoseconds", 1_000_000)
        raise InvalidTimestamp(
            f"found the timestamp {timestamp}, expected milliseconds since the epoch: it looks like {unit}, and "
            f"{timestamp // factor} would be the same in milliseconds",
            timestamp=timestamp,
        )


def check_timestamp(timestamp: int, now: int) -> None:
    """Refuses an application's timestamp that is in another unit.

    Args:
        now: this machine's time, ms since the epoch. If its clock was never set, early timestamps are no mistake.

    Raises:
        InvalidTimestamp: the sentence has the same time in milliseconds.
    """
    check_timestamp_max(timestamp)
    if int(timestamp) in LIKELY_SECONDS and now not in LIKELY_SECONDS:  # a range is searched for a subclass of int
        raise InvalidTimestamp(
            f"found the timestamp {timestamp}, expected milliseconds since the epoch: it looks like seconds, and "
            f"{timestamp * 1000} would be the same in milliseconds",
            timestamp=timestamp,
        )


def describe_clock_lead(lead_ms: int) -> str:
    """Returns how a clock differs from another, as the words between their names.

    >>> describe_clock_lead(61_000), describe_clock_lead(-10_800_000)
    ('61 seconds ahead of', '3 hours behind')
    """
    units = (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000))
    unit, size = next((pair for pair in units if abs(lead_ms) >= 2 * pair[1]), ("seconds", 1000))
    return f"{round(abs(lead_ms) / size):,} {unit} {'ahead of' if lead_ms > 0 else 'behind'}"
