"""What is measured. Each function takes a trial, and returns figures by their metric."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from bench.harness.worker import BenchError
from bench.peers.base import cpu_seconds, resident
from bench.streams.trial import ENGINES, Trial
from bench.streams.workload import KEYS

RATE, CPU = "records/s", "µs a record"


def rate(trial: Trial, partitions: int = 1, workers: int = 1) -> dict[str, float]:
    """Works off a backlog. Counts from when the warm-up's results are written and all workers have their tasks."""
    work = trial.work

    def shared() -> bool:
        members = trial.admin.describe_group(trial.name).members
        return [len(member.assignment) for member in members] == [partitions // workers] * workers

    def clocks() -> tuple[float, float]:
        return time.monotonic(), sum(map(cpu_seconds, trial.workers.pids))

    trial.use_backlog(partitions)
    for _ in range(workers):
        trial.start_worker()
    trial.wait_for(work._replace(records=min(trial.engine.warm, work.records // 2)).results)
    trial.wait_until(lambda: workers == 1 or shared())
    with trial.measuring():
        records, (start, cpu_start) = work.records * (1 - trial.written() / work.results), clocks()
        trial.wait_for(work.results)
        end, cpu_end = clocks()
    if records < work.records / 4:
        raise BenchError("most of the backlog was gone before the measurement began")
    return {RATE: records / (end - start), CPU: (cpu_end - cpu_start) / records * 1e6}


def latency(trial: Trial) -> dict[str, float]:
    """From when an order is due until a consumer has its result, at 1,000 a second. The first third does not count."""
    work, producer = trial.work, trial.new_client(linger_ms=0)
    trial.servers.create(trial.source)
    producer.ask("send", topic=trial.source, work=work, first=0, end=2)
    trial.start_worker()
    trial.wait_for(1)
    zero = time.monotonic()
    with trial.measuring(), ThreadPoolExecutor() as pool:
        sent = pool.submit(producer.ask, "send", topic=trial.source, work=work, first=2, end=work.records, zero=zero)
        found = trial.client.ask("latencies", topic=trial.name, work=work, first=work.records // 3, zero=zero)
        sent.result()
    return {"p50 ms": found["p50"], "p99 ms": found["p99"]}


def recovery(trial: Trial, empty_disk: bool) -> dict[str, float]:
    """From when the group drops a killed worker until the next one's first result. More orders check the state."""
    keys = trial.work.keys

    def members() -> set[str]:
        return {member.id for member in trial.admin.describe_group(trial.name).members}

    trial.servers.create(trial.source)
    trial.send(0, keys)
    trial.start_worker()
    trial.wait_for(keys)
    killed = members()
    trial.workers.kill()
    trial.workers.processes.clear()
    trial.send(keys, keys + 1)
    trial.start_worker(empty_disk=empty_disk)
    trial.wait_until(lambda: not killed & members())
    with trial.measuring():
        start = time.monotonic()
        trial.wait_for(keys + 1)
        seconds = time.monotonic() - start
    trial.send(keys + 1, trial.work.records)
    return {"s": seconds}


def memory(trial: Trial) -> dict[str, float]:
    """The worker's highest resident memory so far, while each record brings a new key."""
    sizes, found = [], {}

    def passed(keys: int) -> bool:
        sizes.append(resident(trial.workers.pids[0]))
        return trial.written() >= keys

    trial.use_backlog(1)
    trial.start_worker()
    with trial.measuring():
        for millions in range(1, 11):
            trial.wait_until(partial(passed, millions * 1_000_000))
            if millions in (2, 5, 10):
                found[f"MiB by {millions} M keys"] = max(sizes)
    return found


class Case(NamedTuple):
    """A measurement, and who takes part. Without `records`, each engine gets as many as suit its speed."""

    measure: Callable[[Trial], dict[str, float]]
    job: str
    engines: tuple[str, ...] = ("zbroker",)
    variant: str = "plain"
    records: int = 0
    keys: int = KEYS
    nodes: int = 1
    long: bool = False
    """It is measured only if it is asked for, and only once."""


CASES = {
    "filter and map, at least once": Case(rate, "filter", variant="at least once"),
    "filter and map": Case(rate, "filter", tuple(ENGINES)),
    "window": Case(rate, "window", tuple(ENGINES)),
    "window through .key(), 10,000 keys": Case(rate, "window", variant="key"),
    "window through .key(), 100 keys": Case(rate, "window", variant="key", keys=100),
    **{f"workers: {n}": Case(partial(rate, partitions=4, workers=n), "window", records=3_000_000) for n in (1, 2, 4)},
    "latency, one node": Case(latency, "filter", ("zbroker", "kafka-streams"), "defaults", records=9000),
    "latency, three nodes": Case(latency, "filter", records=9000, nodes=3),
    "recovery, same disk": Case(partial(recovery, empty_disk=False), "count", records=1_100_000, keys=1_000_000),
    "recovery, empty disk": Case(partial(recovery, empty_disk=True), "count", records=1_100_000, keys=1_000_000),
    "memory": Case(memory, "window", records=10_000_000, keys=10_000_000, long=True),
}
