"""A simulated cluster with a queue, for tests by script."""

from __future__ import annotations

from typing import Any

from simulation.queue_invariants import QueueObserver, SentJob
from simulation.queue_workload import JobProducer
from simulation.scenario import Scenario

from zbroker.protocol import messages
from zbroker.shared.queue_settings import QueueSettings
from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.queue_workers import SimulatedWorker

QUEUE = "q"


class QueueScenario(Scenario):
    """A `Scenario` whose topic `t` has the queue `q`, under a `QueueObserver`."""

    def __init__(self, settings: dict[str, int | str] | None = None, **more: Any) -> None:
        super().__init__(**more)
        self.prober.probing = False
        given = settings or {}
        self.observer = QueueObserver(self.cluster, self.invariants, QUEUE, QueueSettings().changed(given))
        self.invariants.queue = self.observer
        self.jobs = JobProducer(self.cluster, self.observer)
        self.admin.call(messages.DeclareQueue(queue=QUEUE, topics=["t"], settings=given))

    def put(self, count: int = 1, topic: str = "t", **facts: Any) -> list[SentJob]:
        """Sends jobs with these fields of `SentJob`, and waits until they are committed."""
        sent = [self.jobs.send_job(topic, 0, **facts) for _ in range(count)]
        self.cluster.run_until(lambda: all(job.stored_at >= 0 for job in sent), 20, "the jobs are stored")
        return sent

    def worker(self, *args: Any, **options: Any) -> SimulatedWorker:
        """Starts a worker; see `SimulatedWorker`."""
        worker = SimulatedWorker(f"w{len(self.cluster.clients)}", self.cluster, QUEUE, *args, **options)
        worker.on_attempt, worker.on_outcome = self.observer.on_attempt, self.observer.on_outcome
        return worker

    def done(self, jobs: list[SentJob], seconds: float = 20.0) -> None:
        """Waits until the jobs' acks are committed."""
        self.cluster.run_until(lambda: all(job.is_confirmed for job in jobs), seconds, "the jobs are done")

    def describe(self) -> messages.DescribeQueueReply:
        return self.admin.call(messages.DescribeQueue(queue=QUEUE))

    @property
    def coordinator(self) -> Machine:
        return self.cluster.machines[self.describe().coordinator]
