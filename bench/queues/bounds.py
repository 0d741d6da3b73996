"""The figures of zbroker alone: a million delayed jobs, a job that becomes due, and a coordinator that is killed."""

from __future__ import annotations

import contextlib
import itertools
import signal
import sys
import time
from collections.abc import Iterator

from bench.harness.worker import BenchError, Worker
from bench.peers.base import resident, wait_until_quiet
from bench.queues.workers import PATIENCE_S, SIZE, check, values
from bench.streams.command import started
from zbroker import Admin, Producer, QueueWorker, job_headers

MEMORY, SCAN, LOAD = "delayed jobs: memory", "delayed jobs: longest turn", "delayed jobs: longest turn, restart"
DUE, FAILOVER = "a due job reaches its worker", "the coordinator is killed"
DUE_JOBS = 20


def delayed(scale: float) -> dict[str, float]:
    """A new node gets a million jobs for tomorrow, then some that are due soon. Then it is killed and started again."""
    count = round(1_000_000 * scale)
    with started("zbroker", 1) as node, Admin(node.servers) as admin, Producer(node.servers) as producer:

        def do_one_behind_the_others() -> None:
            producer.send("jobs", b"now").result()
            with QueueWorker(node.servers, queue="jobs") as worker:
                jobs = worker.take(PATIENCE_S, max_jobs=10)
                if [job.value for job in jobs] != [b"now"]:
                    raise BenchError(f"expected the one job without a delay, got {jobs}")
                jobs[0].ack()
            if (queue := admin.describe_queue("jobs")).delayed != count:
                raise BenchError(f"expected {count:,} delayed jobs: {queue}")

        node.create("jobs")
        admin.declare_queue("jobs", "jobs")
        producer.send_many("jobs", [bytes(SIZE)] * count, headers=job_headers(delay=86_400)).result()
        wait_until_quiet(node.pids)
        before, figures = resident(node.pids[0]), {}
        with _longest_turn(node.servers, figures, SCAN):
            do_one_behind_the_others()
        figures[MEMORY] = resident(node.pids[0]) - before
        figures[DUE] = _latest(node.servers, producer)
        node.kill()
        with _longest_turn(node.servers, figures, LOAD):
            node.start_again()
            do_one_behind_the_others()
    return figures


@contextlib.contextmanager
def _longest_turn(servers: str, figures: dict[str, float], case: str) -> Iterator[None]:
    with Worker((sys.executable, "-m", "bench.queues.workers"), "ping", servers=servers).ready() as pinger:
        yield
        figures[case] = pinger.go().result()["ms"]


def _latest(servers: str, producer: Producer) -> float:
    """Milliseconds by which the latest of some delayed jobs is late, counted from before its `send`."""
    due, late = [], []
    with QueueWorker(servers, queue="jobs") as worker:
        for number, value in enumerate(values(DUE_JOBS)):
            delay = 0.5 + 0.047 * number  # out of step with the node's ticks
            due.append(time.monotonic() + delay)
            producer.send("jobs", value, headers=job_headers(delay=delay)).result()
        while len(late) < DUE_JOBS and (jobs := worker.take(PATIENCE_S)):
            late.append((jobs[0].value, time.monotonic() - due[int(jobs[0].value)]))
            jobs[0].ack()
    check([value for value, _ in late], DUE_JOBS)
    return 1000 * max(seconds for _, seconds in late)


def failover(scale: float) -> dict[str, float]:
    """The longest gap between two jobs of a worker, whose handler kills the coordinator among three nodes halfway."""
    count, done, times = max(20, round(400 * scale)), [], []
    with started("zbroker", 3) as nodes:
        nodes.create("jobs")
        with Admin(nodes.servers) as admin, Producer(nodes.servers) as producer:
            admin.declare_queue("jobs", "jobs")
            producer.send_many("jobs", values(count)).result()
            coordinator = sorted(node.name for node in admin.cluster().nodes).index(
                admin.describe_queue("jobs").coordinator
            )
        with QueueWorker(nodes.servers, queue="jobs") as worker:
            while len(done) < count and (jobs := worker.take(PATIENCE_S)):
                done.append(jobs[0].value)
                times.append(time.monotonic())
                if len(done) == count // 2:
                    nodes.signal(coordinator, signal.SIGKILL)
                jobs[0].ack()
            worker.flush()
    check(done, count)
    return {FAILOVER: 1000 * max(after - before for before, after in itertools.pairwise(times[count // 2 - 1 :]))}
