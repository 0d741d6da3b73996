"""Holds the jobs that a worker has leased in advance for its handlers, and decides how many more it may lease.

Prefetching saves a round trip for each short job. But the coordinator does not know which jobs have started, so each
leased job uses an attempt if the worker dies. A job that never started must not become dead that way. So a job may wait
here only if it is in the first half of its attempts, and is no suspect.

For example, with 5 attempts, a job may wait in attempts 1 and 2. If a reply has more jobs than free handlers, and one
of them is in attempt 3, all are released. They are then leased again without prefetching. Does no I/O.
"""

from __future__ import annotations

from math import inf

from zbroker.client.worker.job import Job


class Prefetch:
    """The waiting jobs of one `run`. Any thread may call `claim`; the client's thread makes the other calls.

    Args:
        limit: how many jobs may wait for a handler.
    """

    def __init__(self, limit: int = 0) -> None:
        self.limit = limit
        self._waiting: dict[Job, bool] = {}
        self._expires_at = inf
        self._paused_for = 0
        """How many jobs are still to be leased without prefetching."""

    @property
    def room(self) -> int:
        """How many jobs a request may ask for beyond those that can start at once."""
        return 0 if self._paused_for else self.limit

    @property
    def expires_at(self) -> float:
        """When the waiting jobs are to be released."""
        return self._expires_at if self._waiting else inf

    def admit(self, jobs: list[Job], free: int, attempts: int, expires_at: float) -> bool:
        """Returns whether the jobs of a reply may be kept. If so, all but the first `free` wait until they are claimed.

        If not, none may start: its handler could kill the worker before the others are released.

        Args:
            attempts: the queue's setting.
        """
        if not self.limit:
            return True
        is_at_risk = any(job._is_suspect or job.attempt > attempts // 2 for job in jobs)
        if is_at_risk and len(jobs) > free:
            self._paused_for = len(jobs)  # the same jobs come next
            return False
        self._paused_for = max(self._paused_for - len(jobs), 1 if is_at_risk else 0)
        for job in jobs[free:]:
            job._is_prefetched = True
            self._waiting[job] = True
        self._expires_at = expires_at
        return True

    def claim(self, job: Job) -> bool:
        """Returns True to only one caller, who then either starts or releases the waiting job. Takes no lock."""
        return self._waiting.pop(job, False)

    def claim_all(self) -> list[Job]:
        """Returns the waiting jobs, which no handler can start any more."""
        return [job for job in list(self._waiting) if self.claim(job)]
