"""The administrators' reserve: the part of each limit of the whole cluster that other users cannot take.

Without it, one device that puts a serial number into its names could keep everybody from creating anything.
"""

from __future__ import annotations

RESERVE_PERCENT = 10
RESERVE_ADVICE = "the rest is reserved for administrators, to whom `zbroker cluster status` shows who has the most"


def users_share(limit: int) -> int:
    """Returns how much of a limit may be in use before users who are no administrators are refused.

    >>> users_share(1000)
    900
    """
    return limit - limit * RESERVE_PERCENT // 100
