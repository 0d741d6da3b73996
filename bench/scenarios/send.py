"""The manual's usual `send`: a dict as JSON, a text key and a timestamp, in records a second.

The peer is confluent-kafka against Kafka, with the same serializer. The producer's CPU time includes all its threads.
Afterwards, the last readings must be at their offsets, so a lost or doubled record fails the measurement.
"""

from __future__ import annotations

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import RATE, produced, warm_up
from bench.harness.worker import start_together
from bench.peers.base import Client, Deployment

ACTION = "send_readings"
CPU = "producer's CPU µs"
DEFAULT = "JSON, fsync always"
"""The case with zbroker's default settings."""


def case(name: str, fsync: str, call: str) -> Case:
    """Returns a case whose `call` is `plain`, `on_delivery` or `asyncio`."""

    def measure(environment: Environment, client: Client) -> Figures:
        seconds_ms = int(environment.plan.seconds * 1000)
        with (
            environment.topic() as topic,
            environment.worker(client, ACTION, topic=topic, call=call, seconds_ms=seconds_ms) as worker,
        ):
            warm_up(environment, client, [worker])
            (lap,) = start_together([worker])
        return {RATE: produced([lap]).rate, CPU: lap["cpu_ns"] / lap["records"] / 1000}

    return Case("send", name, Deployment(1, fsync), ACTION, measure, quick=name == DEFAULT)


def cases(plan: Plan) -> list[Case]:
    """Returns the three ways to call `send` without fsync, as is Kafka's default, and the plain call with fsync."""
    return [
        case("JSON, fsync never", "never", "plain"),
        case("JSON, `on_delivery`, fsync never", "never", "on_delivery"),
        case("JSON, asyncio, fsync never", "never", "asyncio"),
        case(DEFAULT, "always", "plain"),
    ]
