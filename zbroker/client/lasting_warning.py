"""Logs a lasting problem, such as an outage, without flooding the log: at first, then seldom, and when it is over.

A client that retries meets the same error many times a second, and calls `note` each time. During a *grace* period the
problem is logged only as information, since short gaps in a network are usual. Times are monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from zbroker.base.log_limits import USUAL_GAP_S, LogLimiter, Trouble
from zbroker.client.logger import log
from zbroker.errors import DiskFull, UnknownTopic, ZBrokerError

REMIND_S = 900.0
"""The time between two warnings of one trouble."""
PAUSE_S = 30.0
"""The least time between two warnings, if the trouble comes and goes."""


class LastingWarning:
    """The lines of one kind of trouble. They go to the clients' log, unless `inform` and `warn` are given."""

    def __init__(
        self,
        remind_s: float = REMIND_S,
        *,
        inform: Callable[[str], None] = log.info,
        warn: Callable[[str], None] = log.warning,
    ) -> None:
        self._inform = inform
        self._warn = warn
        self._notice = Trouble(pause=PAUSE_S)
        self._warning = Trouble(remind=remind_s, pause=PAUSE_S)

    def note(self, sentence: str, now: float, since: float = inf, *, grace_s: float = 0.0) -> bool:
        """Notes that the trouble goes on, which began at `since` or now. Returns whether it has warned.

        Args:
            grace_s: until the trouble has lasted so long, it is only information.
        """
        self._warning.grace = grace_s
        if self._warning.note(now, since):
            self._warn(sentence)
            return True
        if grace_s and not self._warning.is_logged and self._notice.note(now, since):
            self._inform(sentence)
        return False

    def end(self, sentence: str, now: float) -> None:
        """Logs that the trouble is over, and its length. Whoever has seen a warning has to see its end too."""
        noticed_s = self._notice.end(now)
        warned_s = self._warning.end(now)
        if warned_s is not None:
            self._warn(f"{sentence}, after {describe_wait(warned_s)}")
        elif noticed_s is not None:
            self._inform(f"{sentence}, after {describe_wait(noticed_s)}")


class RecurringWarning:
    """The lines of a mishap that any gap in the network causes once. It is a warning if it recurs within `REMIND_S`."""

    def __init__(self, *, inform: Callable[[str], None] = log.info, warn: Callable[[str], None] = log.warning) -> None:
        self._inform = inform
        self._warn = warn
        self._excuses = LogLimiter(REMIND_S)

    def note(self, sentence: str, now: float) -> None:
        """Logs the mishap."""
        tell = self._inform if self._excuses.admits(now=now) else self._warn
        tell(sentence)


def grace_for(error: ZBrokerError) -> float:
    """Returns for how many seconds an error is no warning, since it may pass by itself."""
    needs_person = not error.retriable or isinstance(error, UnknownTopic | DiskFull)
    return 0.0 if needs_person else USUAL_GAP_S


def describe_wait(seconds: float) -> str:
    """Returns a rounded duration.

    >>> describe_wait(7.4), describe_wait(610)
    ('7s', '10m')
    """
    return f"{seconds:.0f}s" if seconds < 120 else f"{seconds / 60:.0f}m"
