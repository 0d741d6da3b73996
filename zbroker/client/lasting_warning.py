"""Logs a trouble that lasts: once, then seldom, and when it is over. Times are monotonic seconds."""

from __future__ import annotations

from math import inf

from zbroker._util.log_limits import Trouble
from zbroker.client.logger import log

REMIND_S = 900.0
"""The time between two warnings of one trouble."""
REST_S = 30.0
"""The least time between two warnings, if the trouble comes and goes."""


class LastingWarning:
    """The warnings of one kind of trouble."""

    def __init__(self, remind_s: float = REMIND_S) -> None:
        self._trouble = Trouble(remind=remind_s, rest=REST_S)

    def note(self, sentence: str, now: float, since: float = inf) -> bool:
        """Notes that the trouble goes on, which began at `since` or now. Returns whether the sentence was logged."""
        if not self._trouble.note(now, since):
            return False
        log.warning("%s", sentence)
        return True

    def end(self, sentence: str, now: float) -> None:
        """Logs that the trouble is over, and for how long it has lasted, if it was logged."""
        if (lasted := self._trouble.end(now)) is not None:
            log.warning("%s, after %s", sentence, describe_wait(lasted))


def describe_wait(seconds: float) -> str:
    """Returns a rounded duration.

    >>> describe_wait(7.4), describe_wait(610)
    ('7s', '10m')
    """
    return f"{seconds:.0f}s" if seconds < 120 else f"{seconds / 60:.0f}m"
