"""Decides when `zbroker notify` may send the next message to a URL. Pure; times are monotonic seconds.

A storm of problems must not flood people, or run into a service's rate limit. So *news*, whatever has yet to be sent,
first waits briefly for related news. `BURST` messages may then follow each other at once, and after them one in each
interval, as with a token bucket. After a failed delivery, the pause doubles up to `RETRY_MAX_S`. Nothing is dropped:
whatever has to wait joins the next message.

A *copy* is one of several processes of the command that run at once.
"""

from __future__ import annotations

from math import inf

BURST = 5
"""Messages that may follow each other at once. After these, there is one in each interval."""
RETRY_FIRST_S = 1.0
RETRY_MAX_S = 300.0
OUTAGE_RETRY_MIN_S = 30.0
"""A copy that reaches neither cluster nor URL is probably cut off. Once back, it should see the cluster first."""
HAND_OVER_AFTER_S = 15.0
"""For how long deliveries fail before another copy gets the records. A service's rate limit usually ends sooner."""
STAND_ASIDE_S = 45.0
"""For how long a copy then stays out of the group."""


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
        self._refilled_at = -inf
        """When a whole burst is allowed again."""
        self._retry_at = -inf
        self._retry_s = 0.0
        self._failing_since = inf

    @property
    def is_failing(self) -> bool:
        """Whether news waits because a delivery has failed."""
        return self._retry_s > 0

    def is_due(self, now: float, *, has_news: bool, may_borrow: bool = False) -> bool:
        """Returns whether to send now. News that `may_borrow` has a second burst, which later messages pay back."""
        if not has_news:
            self._reset()
            return False
        if self._waiting_since is None:
            self._waiting_since = now
        burst = 2 * BURST if may_borrow else BURST
        allowed_at = self._refilled_at - (burst - 1) * self._interval_s
        return now >= max(self._waiting_since + self._gather_s, allowed_at, self._retry_at)

    def should_hand_over(self, now: float) -> bool:
        """Returns whether deliveries have failed for so long that another copy should try."""
        return now - self._failing_since >= HAND_OVER_AFTER_S

    def on_delivered(self, now: float, *, is_complete: bool = True) -> None:
        """Notes a delivery. The parts of a split message follow each other at once, and count as one message."""
        self._reset()
        if is_complete:
            self._refilled_at = max(self._refilled_at, now) + self._interval_s
        else:
            self._waiting_since = -inf

    def on_failed(self, now: float, *, is_outage: bool = False) -> float:
        """Notes a failed delivery, and returns the seconds until the next attempt."""
        self._failing_since = min(self._failing_since, now)
        shortest_s = OUTAGE_RETRY_MIN_S if is_outage else RETRY_FIRST_S
        self._retry_s = min(max(2 * self._retry_s, shortest_s), RETRY_MAX_S)
        self._retry_at = now + self._retry_s
        return self._retry_s

    def retry_now(self) -> None:
        """Ends the pause after a failure, because the URL has taken another message."""
        self._retry_at = -inf

    def _reset(self) -> None:
        self._failing_since = inf
        self._waiting_since = None
        self._retry_at = -inf
        self._retry_s = 0.0
