"""Decides from a bridge's failed attempts whether it waits, and for how long it has. Times are monotonic seconds."""

from __future__ import annotations

from typing import NamedTuple

from zbroker._util.service_reports import Wait

PAUSE_MAX_S = 60.0
"""More than the longest pause between two attempts."""


class _Failures(NamedTuple):
    first_at: float
    last_at: float
    cause: str
    messages: int
    """The bridge's count of messages during these failures."""


class Waits:
    """The current series of failed attempts, by subject. For any thread.

    A series ends with a success, with a message that moves, or when no further attempt fails: a bridge without
    messages has no other sign that its other side is back.
    """

    def __init__(self, timeout: float) -> None:
        self._gap_max = PAUSE_MAX_S + 2 * timeout
        self._series: dict[str, _Failures] = {}

    def on_failure(self, subject: str, cause: str, now: float, messages: int) -> None:
        """Notes a failed attempt."""
        first_at = now
        before = self._series.get(subject)
        if before is not None and self._goes_on(before, now, messages):
            first_at = before.first_at
        self._series[subject] = _Failures(first_at, now, cause, messages)

    def on_success(self, subject: str) -> None:
        """Ends a subject's series."""
        self._series.pop(subject, None)

    def longest(self, now: float, messages: int) -> Wait | None:
        """Returns the longest series that goes on, measured up to its last failure."""
        current = [series for series in self._series.copy().values() if self._goes_on(series, now, messages)]
        return max((Wait(int(series.last_at - series.first_at), series.cause) for series in current), default=None)

    def _goes_on(self, series: _Failures, now: float, messages: int) -> bool:
        return messages == series.messages and now <= series.last_at + self._gap_max
