"""Leases jobs from one work queue for one of Celery's channels, and holds them until Celery takes them.

A channel may consume several queues, and asks each for as many jobs as Celery has room for. If several answer at once,
some jobs are surplus, and should go back to other workers after `SURPLUS_SECONDS`. At most one request for jobs is open
at a time.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from math import inf
from time import monotonic

from zbroker.client.worker.job import Job
from zbroker.client.worker.worker import QueueWorker
from zbroker.client.worker.worker_loop import Demand
from zbroker.errors import UnknownQueue, UnknownTopic, ZBrokerError, clone_error

SURPLUS_SECONDS = 1.0
"""How long a job may wait for room in Celery, if several queues have answered at once."""

log = logging.getLogger("zbroker.celery")


class Source:
    """One queue's jobs for one channel.

    Celery's loop calls the methods. The client's thread brings the jobs, and calls `wake`.
    """

    def __init__(self, queue: str, open_worker: Callable[[], QueueWorker[bytes]], wake: Callable[[], None]) -> None:
        self._queue = queue
        self._open_worker = open_worker
        self._wake = wake
        self._worker = open_worker()
        self._lock = threading.Lock()
        self._jobs: deque[Job[bytes]] = deque()
        self._arrived_at = 0.0
        self._demand: Demand | None = None
        self._is_wanted = False
        self._error: ZBrokerError | None = None

    def __len__(self) -> int:
        return len(self._jobs)

    @property
    def surplus_at(self) -> float:
        """When the jobs that wait here should go to other workers."""
        return self._arrived_at + SURPLUS_SECONDS if self._jobs else inf

    def ask(self, room: int) -> None:
        """Asks for up to `room` jobs, unless some are here.

        Raises:
            ZBrokerError: the worker cannot go on, for example because it lacks a right.
        """
        demand = self._demand
        if demand is not None:
            demand.limit = max(demand.limit, room)
            return
        if self._error is not None:
            self._recover(self._error)
        if room and not self._jobs:
            self._is_wanted = True
            demand = self._demand = Demand(room, self._on_jobs, self._on_end)
            try:
                self._worker._ask(demand)
            except ZBrokerError as error:
                self._on_end(error)

    def take(self) -> Job[bytes] | None:
        """Returns the next job that has arrived and is still leased."""
        while self._jobs:
            job = self._jobs.popleft()
            if not job.lost:
                return job
            job.release()
        return None

    def fetch(self) -> Job[bytes] | None:
        """Returns a job if the queue has one now."""
        return self.take() or next(iter(self._worker.take(0)), None)

    def give_back(self) -> None:
        """Stops asking, and releases the jobs that Celery has not seen. The others keep their leases."""
        with self._lock:
            self._is_wanted = False
            while self._jobs:
                self._jobs.popleft().release()
        if (demand := self._demand) is not None:
            self._worker._post(self._worker._loop.end, demand)

    def close(self) -> None:
        """Commits the outcomes, and leaves the queue."""
        self.give_back()
        self._worker.close()

    def _recover(self, error: ZBrokerError) -> None:
        if isinstance(error, UnknownQueue):
            raise UnknownQueue(
                f"queue {self._queue!r} was deleted. A worker that starts makes it again, and runs all tasks in its "
                "topics, also the finished ones; to prevent that, delete the topics first"
            )
        if not isinstance(error, UnknownTopic):
            raise clone_error(error)
        log.warning("a topic of queue %r was deleted with its tasks (%s); making it again", self._queue, error)
        self.close()
        self._worker = self._open_worker()
        self._error = None

    def _on_jobs(self, jobs: list[Job[bytes]]) -> None:
        with self._lock:
            if self._is_wanted:
                self._arrived_at = monotonic()
                self._jobs.extend(jobs)
                return
        for job in jobs:
            job.release()

    def _on_end(self, error: ZBrokerError | None) -> None:
        self._error = error
        self._demand = None
        self._wake()
