"""Decides whether the worker that runs views hangs. Pure.

The worker's thread calls `on_progress` as it works, and another thread calls `on_second`. If too many seconds pass
without progress, the process stops sending its signs of life, so the nodes report its views as failing.
"""

from __future__ import annotations

STUCK_S = 140
"""Longer than a run of the SQL, and than a wait for a transaction. A request's timeout is added to it."""


class Watchdog:
    """Counts the seconds without progress in ticks, so that a process which was suspended does not blame itself.

    Args:
        timeout: for how long one request may wait for the cluster.
    """

    def __init__(self, timeout: float) -> None:
        self.limit_s = STUCK_S + timeout
        self._still_s = 0

    @property
    def is_stuck(self) -> bool:
        """Whether the worker has made no progress for too long."""
        return self._still_s > self.limit_s

    def on_progress(self) -> None:
        """Restarts the count, after a step of the worker's thread or a part of a long copy or write."""
        self._still_s = 0

    def on_second(self) -> None:
        """Counts a second, in a thread other than the worker's."""
        self._still_s += 1
