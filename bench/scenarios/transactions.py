"""Transactions of 100 records of 100 B: one producer writes one partition, and commits each before it begins the next.

Kafka flushes the records and the marker (`flush.messages=1`), but not its coordinator's log. zbroker flushes all three.
"""

from __future__ import annotations

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import produce, read_back
from bench.peers.base import Client, Deployment

RECORDS, SIZE = 100, 100
JVM_WARM_S = 60
"""Kafka compiles what it has called thousands of times, and commits only hundreds of transactions a second."""


def measure(environment: Environment, client: Client) -> Figures:
    """Commits for the plan's time, and reads everything back."""
    if environment.system.name == "kafka" and not environment.plan.quick and not environment.shared.get("transactions"):
        with environment.topic() as topic:
            produce(environment, client, topic, size=SIZE, action="transact", records=RECORDS, seconds=JVM_WARM_S)
        environment.shared["transactions"] = True
    with environment.topic() as topic:
        sent = produce(environment, client, topic, size=SIZE, action="transact", records=RECORDS)
        read_back(environment, environment.checking_consumer, topic, sent, size=SIZE)
    return {"commits/s": sent.rate / RECORDS}


def cases(plan: Plan) -> list[Case]:
    """On one node and on three."""
    skipped = dict.fromkeys(("limit", "nats", "rabbitmq", "redis"), "only Kafka has transactions of this kind")
    return [
        Case(
            "transactions", name, Deployment(nodes, "always"), "transact", measure, nodes == 1, skipped=skipped,
            at_once=frozenset({"kafka"} if nodes > 1 else ()),
        )
        for nodes, name in ((1, "one node"), (3, "three nodes"))
    ]  # fmt: skip
