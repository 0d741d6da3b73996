"""Purges of a simulated queue: a client whose requests also arrive as late copies, and the rule `queue-purge`.

A purge may take only jobs that were sent before it returned, and that were neither leased nor dead all the while. It
must take each job that was readable before it began, and that no worker can have been given until it returned.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import ListJobs, PurgeQueue, Reply
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.timeline import MS

if TYPE_CHECKING:
    from simulation.queue_invariants import Place, QueueObserver, SentJob

    from zbroker.testing.simulator.cluster import SimulatedCluster

PATIENCE = 3.0
COPY_DELAYS = (MS, 30 * MS, 500 * MS, 3000 * MS)
"""Microseconds after which a request arrives again."""


class Purges:
    """What the purges of one queue may have taken, and what they must have taken.

    Attributes:
        has_begun: whether there was any purge.
        is_running: whether a purge has neither returned nor failed.
        due: the jobs that a purge must have taken unless they were leased, each with the moment at which it returned.
    """

    def __init__(self) -> None:
        self.has_begun = False
        self.is_running = False
        self.due: dict[SentJob, int] = {}
        self._exposed: dict[SentJob, int] = {}
        """The jobs that a purge may have taken, each with the moment at which it returned."""
        self._failed_at = -1

    def on_begun(self) -> None:
        """A client calls."""
        self.has_begun = True
        self.is_running = True

    def on_failed(self, now: int) -> None:
        """The client gives up. Its request may still arrive, and take any job that was sent until now."""
        self.is_running = False
        self._failed_at = now

    def on_returned(self, now: int, exposed: list[SentJob], due: list[SentJob]) -> None:
        """The client is told that the purge is complete."""
        self.is_running = False
        self._exposed.update(dict.fromkeys(exposed, now))
        self.due = {**dict.fromkeys(due, now), **self.due}

    def on_leased(self, job: SentJob, asked_at: int) -> None:
        """A job has outlived the purges that returned before a worker asked for it."""
        if self._exposed.get(job, asked_at) < asked_at:
            del self._exposed[job]

    def may_have_taken(self, job: SentJob) -> bool:
        """Returns whether a job may be gone because of a purge."""
        return self.is_running or job in self._exposed or job.sent_at <= self._failed_at


class Purger:
    """Purges a queue as `Admin.purge_queue` does, and sends each request once more, later."""

    def __init__(self, cluster: SimulatedCluster, observer: QueueObserver, rng: random.Random) -> None:
        self._cluster, self._observer, self._rng = cluster, observer, rng
        self._admin = SimulatedAdmin("purger", cluster)
        self.is_busy = False

    def purge(self) -> None:
        """Lists the dead jobs, which have to stay, and then purges."""
        if not self.is_busy:
            self.is_busy = True
            self._admin.request(ListJobs(queue=self._observer.name), self._begin, patience=PATIENCE)

    def _begin(self, listed: Reply | ZBrokerError) -> None:
        dead: set[Place] = {(job.topic, job.partition, job.offset) for job in getattr(listed, "jobs", ())}
        self._observer.purges.on_begun()
        held_back = self._observer.held_back()
        self._send(0, partial(self._observer.on_purged, self._cluster.timeline.now, dead, held_back))

    def _send(self, ticket: int, on_returned: Callable[[], None]) -> None:
        request = PurgeQueue(queue=self._observer.name, ticket=ticket)
        self._cluster.trace.note("purger", f"asks {request!r}")
        self._admin.request(request, partial(self._on_answer, on_returned), patience=PATIENCE)
        copy = PurgeQueue(queue=request.queue, ticket=ticket)
        send_copy = partial(self._admin.request, copy, lambda _answer: None, patience=PATIENCE)
        self._cluster.timeline.after(self._rng.choice(COPY_DELAYS), send_copy)

    def _on_answer(self, on_returned: Callable[[], None], answer: Reply | ZBrokerError) -> None:
        self._cluster.trace.note("purger", f"is told {answer!r}")
        if isinstance(answer, ZBrokerError):
            self.is_busy = False
            self._observer.purges.on_failed(self._cluster.timeline.now)
        elif answer.ticket:
            self._send(answer.ticket, on_returned)
        else:
            self.is_busy = False
            on_returned()
