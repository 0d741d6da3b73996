"""Simulates the workers of queues. Each runs the pure core of a real `QueueWorker`, with a simulated application.

A test's `Handler` says how long each job takes, and with which outcome. A worker can crash, freeze, or leave while it
has jobs *in hand*, which are those that its application has got and not finished. A worker checks nothing itself. It
reports each attempt through `on_attempt` and `on_outcome`, so that the test can check, for example, that no two workers
hold the same job.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from zbroker.client.worker.declaration import WorkerSettings
from zbroker.client.worker.job import Job, Outcome
from zbroker.client.worker.worker_loop import CLOSE_TIMEOUT, Demand, WorkerLoop
from zbroker.errors import ZBrokerError
from zbroker.protocol import frames as wire
from zbroker.protocol import messages
from zbroker.testing.simulator.clients import FallibleClient
from zbroker.testing.simulator.timeline import MS

if TYPE_CHECKING:
    from zbroker.testing.simulator.cluster import SimulatedCluster

PAUSE_MAX = 300 * MS
"""Most microseconds before an application asks again, after it has got no job."""


@dataclass(slots=True, eq=False)
class Attempt:
    """A job in an application's hand. Moments are microseconds of simulated time.

    Attributes:
        asked_at: when the request was sent that got it.
        outcome: the first one that it was given, None before. `delay`: that of a retry or a release, ms.
    """

    job: Job
    worker: SimulatedWorker
    asked_at: int
    outcome: Outcome | None = None
    delay: int | None = None
    ended_at: int = -1

    @property
    def is_leased(self) -> bool:
        """Whether its application is at work on it, and has no reason to think that another is."""
        return self.outcome is None and not self.worker.stopped and not self.job.lost

    def __str__(self) -> str:
        job, outcome = self.job, f" ({self.outcome})" if self.outcome else ""
        return f"attempt {job.attempt} of {job.topic}/{job.partition}/{job.offset} at {self.worker.name}{outcome}"


Handler = Callable[[Attempt], tuple[int, Outcome, int | None]]
"""Says how many microseconds a job takes, its outcome, and the delay of a retry or a release in ms."""


class SimulatedWorker(FallibleClient):
    """One worker, whose id is its name.

    Attributes:
        attempts: all that it has begun.
        raised: all errors that its calls have raised. `errors`: those that ended it, which no fault explains.
        on_attempt, on_outcome: are called when an attempt begins and ends.
    """

    def __init__(
        self,
        name: str,
        cluster: SimulatedCluster,
        queue: str,
        topics: tuple[str, ...] = (),
        handler: Handler = lambda _attempt: (0, "ack", None),
        *,
        hand: int = 1,
        by_hand: bool = False,
        until_empty: bool = False,
        job_timeout: float | None = None,
    ) -> None:
        """
        Args:
            hand: how many jobs it has at most.
            by_hand: it calls `take` with short timeouts, and again once all jobs are done. Otherwise it calls `run`.
            until_empty: its calls end when the queue is empty. It calls again soon.
        """
        super().__init__(name, cluster)
        self.attempts: list[Attempt] = []
        self.raised: list[ZBrokerError] = []
        self.errors: list[ZBrokerError] = []
        self.is_leaving = False
        self.on_attempt: Callable[[Attempt], None] = lambda _attempt: None
        self.on_outcome: Callable[[Attempt], None] = lambda _attempt: None
        self._handler, self._hand, self._by_hand, self._until_empty = handler, hand, by_hand, until_empty
        settings = WorkerSettings(queue=queue, topics=topics, job_timeout=job_timeout, client_id=name)
        self.loop = WorkerLoop(settings, self.network, self.metadata, self.rng.random, lambda: name, lambda: self.now)
        self.loop.wake = self.wake_soon
        self._in_hand: dict[Job, Attempt] = {}
        self._demand: Demand | None = None
        self._asked_at = 0
        self._greeted: set[str] = set()
        self._after_thaw: list[Callable[[], None]] = []
        self._later(0, self._ask)

    # What happens to it ---

    def leave(self, outcome: Outcome = "release") -> None:
        """Closes the worker, which counts the jobs in hand as failed, unless `outcome` settles them first."""
        self.cluster.trace.note(self.name, "leaves")
        self.is_leaving = True
        for attempt in list(self._in_hand.values()):
            if outcome != "retry":
                self.loop.settle(attempt.job, outcome)
            self._note_outcome(attempt, outcome, 0)
        self.loop.leave(lambda _error: self.stop(), self.now + CLOSE_TIMEOUT)
        self.wake_soon()

    def on_thaw(self, read_backlog: Callable[[], None]) -> None:
        """See `FallibleClient`."""
        actions, self._after_thaw = self._after_thaw, []
        for action in actions:
            self._later(self.rng.randrange(MS), action)
        read_backlog()

    # The client's thread ---

    def step(self) -> float | None:
        """See `SimulatedClient`."""
        return self.loop.step(self.now)

    def send(self, node: str, frames: list[bytes]) -> None:
        """See `SimulatedClient`."""
        if self.addresses[node] not in self.network.connected:
            self._say_hello(node)
        if b"worker_id" in frames[0]:
            self._asked_at = self.cluster.timeline.now
        super().send(node, frames)

    def connection_made(self, node: str) -> None:
        """See `cluster.Client`."""
        if node in self._greeted and not self.stopped:
            self._say_hello(node)
        super().connection_made(node)

    def _say_hello(self, node: str) -> None:
        """As a socket does when it connects: the core tells by the answer whether it has ever reached a node."""
        self._greeted.add(node)
        super().send(node, [wire.encode(messages.Hello())])

    # The application's threads ---

    def _later(self, delay: int, action: Callable[[], None]) -> None:
        def act() -> None:
            if self.is_frozen:
                self._after_thaw.append(action)
            elif not self.stopped and not self.is_leaving:
                action()

        self.cluster.timeline.after(delay, act)

    def _ask(self) -> None:
        if self._demand is None and not self._in_hand:
            timeout = self.rng.choice((0.0, 0.2, 1.0, 1.0)) if self._by_hand else inf
            demand = Demand(self._hand, self._on_jobs, self._on_end, timeout, self._by_hand, self._until_empty)
            self._demand = demand
            self.loop.ask(demand)
            if self._by_hand and self.rng.random() < 0.2:  # as a task does that is cancelled
                self._later(self.rng.randrange(PAUSE_MAX), partial(self._cancel, demand))
            self.wake_soon()

    def _cancel(self, demand: Demand) -> None:
        if demand is self._demand:
            self.loop.cancel(demand)
            self.wake_soon()

    def _on_end(self, error: ZBrokerError | None) -> None:
        self._demand = None
        if error is not None and not self.is_leaving:
            self.cluster.trace.note(self.name, f"is told: {error}")
            self.raised.append(error)
            if self.loop.failure is not None:
                self.errors.append(error)
                self.stop()
        self._later(self.rng.randrange(PAUSE_MAX), self._ask)

    def _on_jobs(self, jobs: list[Job]) -> None:
        for job in jobs:
            attempt = self._in_hand[job] = Attempt(job, self, self._asked_at)
            self.attempts.append(attempt)
            self.cluster.trace.note(self.name, f"begins {attempt}" + ", which is lost" * job.lost)
            self.on_attempt(attempt)
            job._interrupt = partial(self._note_outcome, attempt, "retry")
            takes, outcome, delay = self._handler(attempt)
            self._later(takes, partial(self._settle, attempt, outcome, delay))

    def _settle(self, attempt: Attempt, outcome: Outcome, delay: int | None) -> None:
        self.loop.settle(attempt.job, outcome, delay if outcome in ("retry", "release") else None, "it has failed")
        self._note_outcome(attempt, outcome, delay)
        del self._in_hand[attempt.job]
        if self._demand is not None:
            self._demand.busy.pop(attempt.job, None)
        self._ask()
        self.wake_soon()

    def _note_outcome(self, attempt: Attempt, outcome: Outcome, delay: int | None = None) -> None:
        if attempt.outcome is None:
            attempt.outcome, attempt.delay, attempt.ended_at = outcome, delay, self.cluster.timeline.now
            self.cluster.trace.note(self.name, f"ends {attempt}")
            self.on_outcome(attempt)
