"""Latency: from when a record was due to be sent until a live consumer in another process has it.

The producer sends at a fixed rate, and each record says when it was due, so that one which is held up makes all that
wait behind it late (no coordinated omission). The first two seconds do not count, and a JVM warms up before. Producer
and consumer are two processes of the same client.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from typing import Any

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import run_workers
from bench.harness.worker import Worker
from bench.peers.base import Client, Deployment

SIZE = 100
FIGURES = ("p50", "p90", "p99", "p99.9", "worst")
ARENAS = {
    "one node, fsync never": Deployment(1, "never"),
    "three nodes, fsync never": Deployment(3, "never"),
}


def told_of(topic: str, rate: int, plan: Plan) -> dict[str, Any]:
    """What producer and consumer are told."""
    skip = 1 if plan.quick else 2
    return {
        "topic": topic, "size": SIZE, "rate": rate, "seconds": skip + math.ceil(plan.seconds),
        "skip": skip, "linger": 0 if rate <= 1000 else 1,
    }  # fmt: skip


@contextlib.contextmanager
def running(
    environment: Environment, client: Client, args: dict[str, Any], action: str = "latency_consume"
) -> Iterator[tuple[Worker, Worker]]:
    """Runs a producer, and the consumer of an action."""
    reader = environment.worker(client, action, **args)
    writer = environment.worker(client, "latency_produce", **args)
    with run_workers((reader, writer)):
        reader.ready().go()
        writer.ready().go()
        yield reader, writer


def case(where: str, rate: int, plan: Plan) -> Case:
    """One rate on one kind of cluster."""

    def measure(environment: Environment, client: Client, **otherwise: int) -> Figures:
        with environment.topic() as topic:
            args = told_of(topic, rate, plan) | otherwise
            with running(environment, client, args) as (reader, writer):
                writer.result()
                found = reader.result(30)
        return {f"{name} ms": found[name] for name in FIGURES}

    def trial(environment: Environment, client: Client) -> Figures:
        return {"p50 ms": measure(environment, client, seconds=2 if plan.quick else 3, skip=1)["p50 ms"]}

    name, skipped = f"{rate:,}/s, {where}", {"limit": "the relay makes no batches"} if rate > 1000 else {}
    return Case("latency", name, ARENAS[where], "latency_consume", measure, rate == 1000, skipped=skipped, trial=trial)


def cases(plan: Plan) -> list[Case]:
    """100, 1,000 and 10,000 records a second."""
    return [case(where, rate, plan) for where in ARENAS for rate in (100, 1000, 10_000)]
