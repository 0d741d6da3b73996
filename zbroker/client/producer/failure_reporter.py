"""Logs records that were not delivered and whose outcome nobody has asked for.

Limits how often. An application may send its log to a topic, and then each line may be the next record that fails.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from zbroker.base.log_limits import LogLimiter
from zbroker.client.logger import log
from zbroker.errors import ZBrokerError

REPORT_INTERVAL = 5.0
REPORT_INTERVAL_MAX = 60.0
"""Least seconds between two reports: at first, and after several in a row."""


class FailureReporter:
    """The failures of one producer that the next report will have."""

    def __init__(self, wake: Callable[[float], None]) -> None:
        self._wake = wake
        self._failures: deque[tuple[str, int, ZBrokerError]] = deque()
        self._limiter = LogLimiter()
        self._pause = REPORT_INTERVAL
        self._ended = False

    def add(self, topic: str, count: int, error: ZBrokerError) -> None:
        """Notes failed records. May be called from any thread."""
        self._failures.append((topic, count, error))
        if self._ended:
            log.call_later(self._report)  # several failures may share one report
        else:
            self._wake(0.0)

    def step(self, now: float) -> float | None:
        """Reports failures if the last report is old enough; returns when to call again."""
        if not self._failures:
            return None
        due_at = self._limiter.due_at()
        is_in_a_row = now < due_at + self._pause
        pause = min(2 * self._pause, REPORT_INTERVAL_MAX) if is_in_a_row else REPORT_INTERVAL
        if not self._limiter.admits(now=now, period=pause):
            return due_at
        self._pause = pause
        self._report()
        return None

    def end(self) -> None:
        """Reports at once from now on, because the client's thread ends."""
        self._ended = True
        log.call_later(self._report)

    def _report(self) -> None:
        topics: dict[str, tuple[int, ZBrokerError]] = {}
        while self._failures:
            topic, count, error = self._failures.popleft()
            before, first = topics.get(topic, (0, error))
            topics[topic] = (before + count, first)
        for topic, (count, error) in topics.items():
            log.error(
                "%d record%s sent to %r %s not delivered, and nobody has asked for the outcome: %s",
                count, "" if count == 1 else "s", topic, "was" if count == 1 else "were", error,
            )  # fmt: skip
