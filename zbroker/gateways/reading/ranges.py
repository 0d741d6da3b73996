"""Recognizes mistakes in the `from` and `until` of a gateway's read request. Pure.

These are a time in the future, an offset beyond all records, and a timestamp that would be taken for an offset.
"""

from __future__ import annotations

from collections.abc import Collection

from zbroker.formats.times import Start
from zbroker.protocol.timestamps import LIKELY_SECONDS

CLOCK_SKEW_MS = 60_000
"""How far a time may lie in the future, since the client's clock is not the server's."""


def is_in_future(place: Start, now_ms: int) -> bool:
    """Returns whether a place is a time that has not come on anybody's clock."""
    return isinstance(place, tuple) and place[1] > now_ms + CLOCK_SKEW_MS


def describe_missing_offset(start: object, until: object, starts: Collection[int], ends: Collection[int]) -> str:
    """Returns why an offset is a mistake, given where the partitions' ranges begin and end. Empty if none is.

    >>> describe_missing_offset(9, None, [3, 7], [])
    'from: found the offset 9, but the records end at 7; a time is written as 2024-05-31T12:00:00Z'
    """
    advice = "a time is written as 2024-05-31T12:00:00Z"
    if isinstance(start, int) and starts and max(starts) < start:
        return f"from: found the offset {start}, but the records end at {max(starts)}; {advice}"
    if isinstance(until, int) and _looks_like_time(until) and all(end < until for end in ends):
        return f"until: found the offset {until}, which no partition has; {advice}"
    return ""


def _looks_like_time(number: int) -> bool:
    """Returns whether a number is a time of these years in seconds, or in milli-, micro- or nanoseconds."""
    return any(number // 1000**power in LIKELY_SECONDS for power in range(4))
