"""Decides how often a line of a log may repeat. Pure: the caller has the clock, the sentence and the log.

A fault that recurs with each request would flood the log. `LogLimiter` is for single events, and lets one line through
in a period. `Trouble` is for a state that lasts, such as a lost connection.

Times are monotonic, and in any one unit.
"""

from __future__ import annotations

from collections.abc import Hashable
from math import inf

USUAL_GAP_S = 60.0
"""An outage that is over sooner, such as a restart or a gap in the WiFi, asks nothing of anybody."""


class LogLimiter:
    """Admits one line in a period for each subject, and counts the rest.

    >>> limiter = LogLimiter(60)
    >>> limiter.admits("oven", 0), limiter.admits("oven", 59), limiter.admits("pump", 59), limiter.admits("oven", 60)
    (True, False, True, True)
    >>> limiter.take_left_out()
    1

    Threads may share a limiter without a lock. A race may then admit a line twice.

    Args:
        period: by default, each subject gets one line ever, and the caller needs no clock.
        subjects_max: while so many subjects are within their periods, no other gets a line. This bounds both the
            memory and the lines in a period.
    """

    __slots__ = ("_first_expiry", "_left_out", "_period", "_quiet_until", "_subjects_max")

    def __init__(self, period: float = inf, subjects_max: int = 1000) -> None:
        self._period = period
        self._subjects_max = subjects_max
        self._quiet_until: dict[Hashable, float] = {}
        self._first_expiry = inf
        """No period ends before this time, so a flood of new subjects causes no search."""
        self._left_out = 0

    def admits(self, subject: Hashable = None, now: float = 0, period: float | None = None) -> bool:
        """Returns whether to log a line now, and otherwise counts it. `period` replaces the limiter's for this line."""
        if self.is_repeat(subject, now) or not self._has_room(now):
            self._left_out += 1
            return False
        expiry = now + (self._period if period is None else period)
        self._quiet_until[subject] = expiry
        self._first_expiry = min(self._first_expiry, expiry)
        return True

    def is_repeat(self, subject: Hashable = None, now: float = 0) -> bool:
        """Returns whether a subject is within the period of its last line. Counts nothing."""
        return now < self.due_at(subject)

    def due_at(self, subject: Hashable = None) -> float:
        """Returns when the period of a subject's last line ends."""
        return self._quiet_until.get(subject, -inf)

    def take_left_out(self) -> int:
        """Returns how many lines were not admitted since the last call."""
        count = self._left_out
        self._left_out = 0
        return count

    def _has_room(self, now: float) -> bool:
        if len(self._quiet_until) >= self._subjects_max and now >= self._first_expiry:
            kept = {subject: expiry for subject, expiry in self._quiet_until.copy().items() if now < expiry}
            self._first_expiry = min(kept.values(), default=inf)
            self._quiet_until = kept
        return len(self._quiet_until) < self._subjects_max


class Trouble:
    """Decides the lines of a trouble: one when it has lasted for a while, reminders, and one when it is over.

    >>> trouble = Trouble(grace=5, remind=60)
    >>> [now for now in range(100) if trouble.note(now)], trouble.end(100)
    ([5, 65], 100)

    Args:
        grace: a trouble that is over sooner gets no line. It may be changed at any time.
        remind: the time between two lines of one trouble. By default, there are no reminders.
        pause: the least time from the last line to the first line of the next trouble, for one that comes and goes.

    Attributes:
        is_logged: whether the present trouble has had a line.
    """

    __slots__ = ("_began_at", "_logged_at", "_pause", "_remind", "grace", "is_logged")

    def __init__(self, *, grace: float = 0, remind: float = inf, pause: float = 0) -> None:
        self.grace = grace
        self.is_logged = False
        self._remind = remind
        self._pause = pause
        self._began_at = inf
        self._logged_at = -inf

    @property
    def due_at(self) -> float:
        """When the next line is due if the trouble goes on; infinite without a trouble."""
        if self.is_logged:
            return self._logged_at + self._remind
        return max(self._began_at + self.grace, self._logged_at + self._pause)

    def note(self, now: float, since: float = inf) -> bool:
        """Notes that the trouble goes on, or began at `since` or now. Returns whether to log it now."""
        self._began_at = min(self._began_at, since, now)
        if now < self.due_at:
            return False
        self._logged_at = now
        self.is_logged = True
        return True

    def end(self, now: float) -> float | None:
        """Notes that there is no trouble. Returns for how long it has lasted, if it was logged."""
        lasted = now - self._began_at if self.is_logged else None
        self._began_at = inf
        self.is_logged = False
        return lasted
