"""Interference: a producer alone, then beside a consumer that replays another topic and one that reads its own live.

Records of 100 B, one node, no fsync. `live` counts until the live consumer has everything.
"""

from __future__ import annotations

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import live_consumers, produce, produced, producers, run_workers
from bench.peers.base import Client, Deployment
from bench.scenarios.replay import filled

SIZE = 100


def measure(environment: Environment, client: Client) -> Figures:
    """Both."""
    old, stored = filled(environment, SIZE)
    with environment.topic() as topic:
        alone = produce(environment, client, topic, size=SIZE)
    with (
        environment.topic() as topic,
        live_consumers(environment, client, topic, 1, size=SIZE) as live,
        run_workers(
            [
                *producers(environment, client, topic, size=SIZE),
                environment.worker(
                    client, "consume", topic=old, size=SIZE, ring=environment.ring(SIZE), lanes=1,
                    counts=stored.counts[0],
                ),
            ]
        ) as (writer, reader),
    ):  # fmt: skip
        for worker in (writer, reader):
            worker.ready()
        reader.go()
        writer.go()
        sent = produced([writer.result()])
        end = live[0].go(sum(sent.counts)).result()["end"]
        read = reader.result()
    return {
        "alone records/s": alone.rate,
        "records/s": sent.rate,
        "replay records/s": read["records"] / (read["end"] - read["start"]) * 1e9,
        "live records/s": sum(sent.counts) / (end - sent.start) * 1e9,
    }


def cases(plan: Plan) -> list[Case]:
    """One."""
    paired = {"redis": "redis-py is bounded by itself here: see produce and fanout"}
    return [Case("interference", "100 B", Deployment(1, "never"), "live", measure, skipped=paired)]
