"""Logs a trouble that lasts: once, then seldom, and when it is over. Times are monotonic seconds."""

from __future__ import annotations

from math import inf

from zbroker.client.logger import log

REMIND_S = 900.0
"""The time between two warnings of one trouble."""
REST_S = 30.0
"""The least time between two warnings, if the trouble comes and goes."""


class LastingWarning:
    """The warnings of one kind of trouble."""

    def __init__(self, remind_s: float = REMIND_S) -> None:
        self._remind_s = remind_s
        self._began_at: float | None = None
        """When the present trouble began; None unless it was logged."""
        self._said_at = -inf

    def note(self, sentence: str, now: float, since: float = inf) -> bool:
        """Notes that the trouble goes on, which began at `since` or now. Returns whether the sentence was logged."""
        if now < self._said_at + (REST_S if self._began_at is None else self._remind_s):
            return False
        self._said_at = now
        if self._began_at is None:
            self._began_at = min(since, now)
        log.warning("%s", sentence)
        return True

    def end(self, sentence: str, now: float) -> None:
        """Logs that the trouble is over, and for how long it has lasted, if it was logged."""
        if self._began_at is not None:
            log.warning("%s, after %s", sentence, describe_wait(now - self._began_at))
            self._began_at = None


def describe_wait(seconds: float) -> str:
    """Returns a rounded duration.

    >>> describe_wait(7.4), describe_wait(610)
    ('7s', '10m')
    """
    return f"{seconds:.0f}s" if seconds < 120 else f"{seconds / 60:.0f}m"
