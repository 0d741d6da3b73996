"""Three nodes and eight workers do jobs while workers, leaders and the coordinator are killed and frozen.

Each job ends acknowledged or dead, and none is repeated unless its attempt or its worker failed. So the faults of nodes
repeat nothing. The workers' journals are the evidence.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import NamedTuple

import pytest
from support.patience import PATIENCE
from system import journaling_worker
from system.journaling_worker import ATTEMPTS, HAND, LEASE, outcome_of
from system.recorded_workload import SEGMENT_SIZE

from zbroker import Producer, QueueDescription, ZBrokerError, job_headers
from zbroker.testing.nodes import ClusterProcesses, wait_for

QUEUE = TOPIC = "jobs"
PARTITIONS = 3
WORKERS = 8


class Worker:
    """One process of `journaling_worker`."""

    def __init__(self, servers: str, journal: Path, style: str) -> None:
        journal.touch()
        self.journal = journal
        self.was_killed = False
        self.freezes = 0
        self.thaw_at: float | None = None
        command = [sys.executable, journaling_worker.__file__, servers, QUEUE, str(journal), style]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE)

    def lines(self) -> list[list[str]]:
        return [line.split() for line in self.journal.read_text().split("\n")[:-1]]

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()


class Run(NamedTuple):
    """One attempt at a job, as its worker wrote it down."""

    attempt: int
    began: float
    worker: Worker


class Plant:
    """The cluster, its workers, and the faults. Each fault comes while jobs flow."""

    def __init__(self, cluster: ClusterProcesses, producer: Producer, folder: Path) -> None:
        self.cluster, self.producer, self.folder = cluster, producer, folder
        self.workers: list[Worker] = []
        self.sent = 0
        self.coordinator_kills: list[float] = []

    def start_worker(self) -> None:
        number = len(self.workers)
        style = ("run", "take")[number % 2]
        self.workers.append(Worker(self.cluster.servers, self.folder / f"{number}.journal", style))

    def send(self, count: int) -> None:
        for number in range(self.sent, self.sent + count):
            headers = job_headers(delay=0.5) if number % 40 == 0 else []
            self.producer.send(TOPIC, b"%d" % number, partition=number % PARTITIONS, headers=headers)
        self.sent += count

    def wait(self, condition: Callable[[], object], what: str):
        """Waits, and thaws the workers whose time has come."""

        def look():
            for worker in self.workers:
                assert worker.was_killed or worker.process.poll() is None, f"{worker.journal.stem} has ended"
                if worker.thaw_at is not None and worker.thaw_at <= time.monotonic():
                    worker.thaw_at = None
                    worker.process.send_signal(signal.SIGCONT)
            return condition()

        return wait_for(look, PATIENCE, what)

    def describe(self) -> QueueDescription | None:
        with contextlib.suppress(ZBrokerError):
            return self.cluster.admin.describe_queue(QUEUE)
        return None

    def flows(self, count: int) -> None:
        """Sends jobs, and waits until some are begun."""
        written = sum(worker.journal.stat().st_size for worker in self.workers)
        self.send(count)
        self.wait(lambda: sum(worker.journal.stat().st_size for worker in self.workers) > written, "work goes on")

    def is_empty(self) -> bool:
        """The journals are asked too: `waiting` leaves out a partition whose leader is just changing."""
        queue = self.describe()
        if queue is None or queue.waiting or queue.delayed or queue.leased:
            return False
        acknowledged = {line[2] for worker in self.workers for line in worker.lines() if line[0] == "ack"}
        return len(acknowledged) + queue.dead >= self.sent

    # Faults ---

    def _busy_worker(self) -> Worker:
        """The worker that wrote last."""
        running = [worker for worker in self.workers if not worker.was_killed and worker.thaw_at is None]
        return max(running, key=lambda worker: worker.journal.stat().st_mtime_ns)

    def kill_worker(self, _count: int) -> None:
        worker = self._busy_worker()
        worker.was_killed = True
        worker.end()
        self.start_worker()

    def freeze_worker(self, _count: int) -> None:
        worker = self._busy_worker()
        worker.freezes += 1
        worker.process.send_signal(signal.SIGSTOP)
        worker.thaw_at = time.monotonic() + LEASE + 1

    def _coordinator(self) -> str:
        return self.wait(lambda: (queue := self.describe()) and queue.coordinator, "a coordinator")

    def _leader(self) -> str:
        """A partition's leader, if possible not the coordinator."""
        coordinator = self._coordinator()
        leaders = [self.cluster.leader_of(TOPIC, number) for number in range(PARTITIONS)]
        return next((name for name in leaders if name not in (None, coordinator)), coordinator)

    def _is_replaced(self, name: str) -> bool:
        """Whether the other nodes have taken over, and have handed out the jobs that were sent meanwhile."""
        queue = self.describe()
        return queue is not None and queue.coordinator != name and not queue.waiting

    def _kill(self, name: str, count: int) -> None:
        self.cluster.kill(name)
        self.send(count)
        self.producer.flush(PATIENCE)
        self.wait(lambda: self._is_replaced(name), f"work goes on without {name}")
        self.cluster.restart(name, PATIENCE)
        self.cluster.wait_until_healed(PATIENCE)

    def _freeze(self, name: str, count: int) -> None:
        self.cluster.freeze(name)
        self.send(count)
        self.producer.flush(PATIENCE)
        self.wait(lambda: self._is_replaced(name), f"work goes on without {name}")
        self.cluster.thaw(name)
        self.cluster.wait_until_healed(PATIENCE)

    def kill_coordinator(self, count: int) -> None:
        name = self._coordinator()
        self.coordinator_kills.append(time.monotonic())
        self._kill(name, count)

    def freeze_coordinator(self, count: int) -> None:
        self._freeze(self._coordinator(), count)

    def kill_leader(self, count: int) -> None:
        self._kill(self._leader(), count)

    def freeze_leader(self, count: int) -> None:
        self._freeze(self._leader(), count)


@pytest.fixture
def plant(tmp_path: Path) -> Iterator[Plant]:
    with ClusterProcesses(tmp_path / "nodes") as cluster, Producer(cluster.servers) as producer:
        cluster.admin.create_topic(TOPIC, partitions=PARTITIONS, segment_size=SEGMENT_SIZE)
        cluster.admin.declare_queue(QUEUE, TOPIC, attempts=ATTEMPTS, backoff="50ms", lease=f"{LEASE:.0f}s")
        plant = Plant(cluster, producer, tmp_path)
        try:
            for _ in range(WORKERS):
                plant.start_worker()
            plant.wait(lambda: (queue := plant.describe()) and queue.workers == WORKERS, "all workers ask")
            yield plant
        finally:
            for worker in plant.workers:
                if not worker.was_killed:
                    worker.end()


def check(plant: Plant) -> None:
    """Compares the journals with what the queue says at the end."""
    runs: defaultdict[int, list[Run]] = defaultdict(list)
    said: defaultdict[str, dict[tuple[int, int], float]] = defaultdict(dict)
    failures: Counter[Worker] = Counter()
    for worker in plant.workers:
        lines = worker.lines()
        failures[worker] = worker.was_killed + max(worker.freezes, sum(line[0] == "stalled" for line in lines))
        for kind, at, *words in lines:
            if kind == "began":
                runs[int(words[0])].append(Run(int(words[1]), float(at), worker))
            elif kind not in ("stalled", "unconfirmed"):
                said[kind][int(words[0]), int(words[1])] = float(at)

    repeats: Counter[Worker] = Counter()
    for number, attempts in runs.items():
        for run, again in pairwise(sorted(attempts, key=lambda run: run.attempt)):
            assert run.attempt < again.attempt <= ATTEMPTS, f"job {number} had the attempts {attempts}"
            if (number, run.attempt) not in said["retry"]:
                repeats[run.worker] += 1
            if (number, run.attempt) in said["ack"]:
                # A worker that thaws has its late ack confirmed too, if another one has repeated the job by then.
                confirmed = said["confirmed"].get((number, run.attempt), inf)
                assert again.began < confirmed, f"job {number} came after its ack, confirmed at {confirmed}: {attempts}"
    for worker, count in repeats.items():
        # A failure costs the jobs in hand, and those whose outcomes were on their way.
        assert count <= 3 * HAND * failures[worker], (
            f"{count} jobs of worker {worker.journal.stem} were repeated, and it failed {failures[worker]} times"
        )

    listed = plant.cluster.admin.jobs(QUEUE, state="dead", limit=1000)
    dead = {job.offset * PARTITIONS + job.partition for job in listed}
    acknowledged = {number for number, _ in said["ack"]}
    hopeless = {number for number in range(plant.sent) if outcome_of(number, ATTEMPTS) != "ack"}
    assert acknowledged | dead == set(range(plant.sent))
    assert hopeless <= dead
    assert len(dead - hopeless) <= failures.total(), "jobs are dead that had no reason to fail"
    queue = plant.wait(plant.describe, "a description")
    assert (queue.dead, queue.lost) == (len(dead), 0)

    print(f"{plant.sent} jobs, {len(dead)} dead; {repeats.total()} repeated by {failures.total()} failures of workers")
    begins = sorted(run.began for attempts in runs.values() for run in attempts)
    pauses = ", ".join(f"{pause_after(killed, begins):.2f}" for killed in plant.coordinator_kills)
    print(f"work went on {pauses} s after the coordinator's SIGKILL")


def pause_after(killed: float, begins: list[float]) -> float:
    """Seconds until the first job that cannot have been in a worker's hand, or on its way there, at the kill."""
    later = [killed, *(at for at in begins if at > killed)][: WORKERS * HAND + 2]
    _, resumed = max(pairwise(later), key=lambda pair: pair[1] - pair[0])
    return resumed - killed


def work_through(plant: Plant, faults: list[Callable[[int], None]], jobs: int) -> None:
    part = jobs // (2 * len(faults) + 1)
    for fault in faults:
        plant.flows(part)
        fault(part)
    plant.send(jobs - plant.sent)
    plant.producer.flush(PATIENCE)
    plant.wait(lambda: all(worker.thaw_at is None for worker in plant.workers), "all workers are thawed")
    plant.wait(plant.is_empty, "the queue is empty")
    check(plant)


@pytest.mark.long
def test_only_the_failures_of_workers_repeat_jobs(plant: Plant) -> None:
    work_through(plant, [plant.freeze_worker, plant.kill_worker, plant.kill_coordinator, plant.freeze_leader], 1500)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_hundred_thousand_jobs_under_every_fault(plant: Plant) -> None:
    of_workers = [plant.kill_worker, plant.freeze_worker]
    of_nodes = [plant.kill_coordinator, plant.freeze_leader, plant.freeze_coordinator, plant.kill_leader]
    work_through(plant, [*of_workers, *of_nodes[:2], *of_workers, *of_nodes[2:]] * 4, 100_000)
