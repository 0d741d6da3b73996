"""Decides how long a live `pub:` bridge waits for room in a subscriber's queue. Pure; times are monotonic seconds.

The bridge sends records in bursts, so without a wait a burst would overflow the queue of every subscriber. But each
wait delays all subscribers, and ZeroMQ does not say whose queue is full. So waits are paid from a budget, as in a token
bucket: each second adds 0.1 s, and the budget holds at most 0.3 s. A subscriber that has no room after the wait misses
messages.
"""

from __future__ import annotations

from collections import deque
from math import inf

QUEUED_MAX_S = 0.2
"""A subscriber is slow if the oldest message in its full queue is this old."""
SAVED_MAX_S = 0.3
WAITING_SHARE = 0.1
"""The bridge saves this share of its time for waits, up to `SAVED_MAX_S`. So no subscriber sets the pace."""


class Patience:
    """The decision for one socket, whose queues hold `hwm` messages."""

    def __init__(self, hwm: int) -> None:
        self._hwm = hwm
        self._bursts: deque[tuple[float, int]] = deque()
        """The bursts with the last `hwm` messages: when each was sent, and the count of messages at its end."""
        self._count = 0
        self._spent_until = -inf
        """The time at which nothing was saved."""

    def on_sent(self, count: int, now: float) -> None:
        """Notes that messages were queued."""
        self._count += count
        self._bursts.append((now, self._count))
        while self._bursts[0][1] <= self._count - self._hwm:
            self._bursts.popleft()

    def seconds(self, now: float) -> float:
        """Returns for how long to wait for a full queue."""
        queued_at = self._bursts[0][0] if self._bursts else -inf
        return max(0.0, min(queued_at + QUEUED_MAX_S - now, self._saved(now)))

    def on_waited(self, seconds: float, now: float) -> None:
        """Notes a wait that has just ended."""
        self._spent_until = now - max(0.0, self._saved(now) - seconds) / WAITING_SHARE

    def _saved(self, now: float) -> float:
        return min((now - self._spent_until) * WAITING_SHARE, SAVED_MAX_S)
