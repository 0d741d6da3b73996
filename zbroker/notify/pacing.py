"""Decides when a message is sent. Pure; times are monotonic seconds."""

from __future__ import annotations

from math import inf

BURST = 5
"""Messages that may follow each other at once. After these, there is one in each interval."""
RETRY_FIRST_S = 1.0
RETRY_MAX_S = 300.0


class Pacer:
    """Paces one kind of messages to one URL. Whatever has to wait joins the next message.

    Args:
        gather_s: how long news waits for more news with the same cause.
        interval_s: the time between messages in a lasting storm.
    """

    def __init__(self, gather_s: float, interval_s: float) -> None:
        self._gather_s = gather_s
        self._interval_s = interval_s
        self._waiting_since: float | None = None
        self._rested_at = -inf
        """When a whole burst is allowed again."""
        self._retry_at = -inf
        self._retry_s = 0.0

    @property
    def is_failing(self) -> bool:
        """Whether news waits because a delivery has failed."""
        return self._retry_s > 0

    def is_due(self, now: float, *, has_news: bool) -> bool:
        """Returns whether to send now."""
        if not has_news:
            self._reset()
            return False
        if self._waiting_since is None:
            self._waiting_since = now
        allowed_at = self._rested_at - (BURST - 1) * self._interval_s
        return now >= max(self._waiting_since + self._gather_s, allowed_at, self._retry_at)

    def on_delivered(self, now: float) -> None:
        """Notes a delivery."""
        self._reset()
        self._rested_at = max(self._rested_at, now) + self._interval_s

    def on_failed(self, now: float) -> float:
        """Notes a failed delivery, and returns the seconds until the next attempt."""
        self._retry_s = min(max(2 * self._retry_s, RETRY_FIRST_S), RETRY_MAX_S)
        self._retry_at = now + self._retry_s
        return self._retry_s

    def _reset(self) -> None:
        self._waiting_since = None
        self._retry_at = -inf
        self._retry_s = 0.0
