"""Keeps jobs that may be what kills their workers apart from each other, across all workers of a process.

A coordinator gives a worker only one such *suspect* at a time, so that the job that is to blame takes no other with it
to its death. But it does not know which workers, perhaps of other queues, share a process and so die together.

A job is a suspect if it has used half of its attempts and its last attempt ended with an expired lease or a broken
pool. A process runs one at a time.
"""

from __future__ import annotations

import threading

from zbroker.base.system.forks import after_fork_in_child
from zbroker.client.worker.job import Job


class Suspects:
    """The one suspect that some workers have between them. Any thread may use it."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forgets the suspect, which a forked process does not have."""
        self._lock = threading.Lock()
        self._job: Job | None = None

    def admit(self, job: Job) -> bool:
        """Returns whether a suspect may run now. If so, no other may until it has an outcome or has lost its lease."""
        with self._lock:
            if self._job is not None and not (self._job._is_settled or self._job._is_revoked):
                return False
            self._job = job
            return True


of_this_process = Suspects()
after_fork_in_child(of_this_process.reset)
