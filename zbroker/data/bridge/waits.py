"""Decides whether a bridge is waiting, and for how long it has been. Times are monotonic seconds.

A node that runs a bridge as a service asks for its longest wait, and so can report a bridge that is alive but stuck. A
bridge waits while work that is due makes no progress. Either the work stays unfinished, as in a call that hangs, or its
attempts keep failing. A bridge with nothing to do has no work that is due. A *subject*, such as "cluster", keeps
different causes apart.
"""

from __future__ import annotations

from typing import NamedTuple

from zbroker.base.service_reports import Wait
from zbroker.base.wait_reasons import UNKNOWN, Reason

PAUSE_MAX_S = 60.0
"""More than the longest pause between two attempts."""
STALL_S = 3.0
"""Work without progress for less than this is no wait."""


class _Work(NamedTuple):
    moved_at: float
    cause: str
    reason: Reason


class _Failures(NamedTuple):
    first_at: float
    last_at: float
    cause: str
    reason: Reason
    messages: int
    """The bridge's count of messages during these failures."""


class Waits:
    """The unfinished work and the series of failed attempts, by subject. Any thread may ask for the `longest` wait.

    A series ends with a success, with a message that moves, or when no further attempt fails: a bridge without
    messages has no other sign that its other side is back.
    """

    def __init__(self, timeout: float) -> None:
        self.gap_max = PAUSE_MAX_S + 2 * timeout
        """The longest time between two failures of one series."""
        self._series: dict[str, _Failures] = {}
        self._due: dict[str, _Work] = {}

    def on_due(self, subject: str, cause: str, now: float, reason: Reason = UNKNOWN) -> None:
        """Notes work that is due until `on_done`. For work that is due already, only the cause changes."""
        before = self._due.get(subject)
        self._due[subject] = _Work(now if before is None else before.moved_at, cause, reason)

    def on_progress(self, subject: str, moved_at: float) -> None:
        """Notes when unfinished work last moved."""
        work = self._due.get(subject)
        if work is not None and moved_at > work.moved_at:
            self._due[subject] = work._replace(moved_at=moved_at)

    def on_done(self, subject: str) -> None:
        """Notes that work is no longer due."""
        self._due.pop(subject, None)

    def on_failure(self, subject: str, cause: str, now: float, messages: int, reason: Reason = UNKNOWN) -> float:
        """Notes a failed attempt, and returns when its series began. The time for which its work has hung counts."""
        work = self._due.get(subject)
        stalled_at = now if work is None else work.moved_at
        first_at = self._first_at(subject, stalled_at, messages)
        self._series[subject] = _Failures(first_at, now, cause, reason, messages)
        return first_at

    def on_success(self, subject: str) -> None:
        """Ends a subject's series."""
        self._series.pop(subject, None)

    def longest(self, now: float, messages: int) -> Wait | None:
        """Returns the longest wait that goes on. A series is measured up to its last failure."""
        waits = [
            Wait(int(series.last_at - series.first_at), series.cause, series.reason)
            for series in self._series.copy().values()
            if self._goes_on(series, now, messages)
        ]
        waits += [
            Wait(int(now - self._first_at(subject, work.moved_at, messages)), work.cause, work.reason)
            for subject, work in self._due.copy().items()
            if now >= work.moved_at + STALL_S
        ]
        return max(waits, default=None)

    def _first_at(self, subject: str, stalled_at: float, messages: int) -> float:
        """Returns the start of the series that a stall continues, or else that of the stall."""
        series = self._series.get(subject)
        if series is not None and self._goes_on(series, stalled_at, messages):
            return series.first_at
        return stalled_at

    def _goes_on(self, series: _Failures, now: float, messages: int) -> bool:
        return messages == series.messages and now <= series.last_at + self.gap_max
