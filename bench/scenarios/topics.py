"""A thousand topics: records a second of a producer that goes round them."""

from __future__ import annotations

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import RATE, produce, verify
from bench.peers.base import Client, Deployment

TOPICS, SIZE = 1000, 100


def measure(environment: Environment, client: Client) -> Figures:
    """Makes them, sends, reads everything back."""
    with environment.topic(topics=TOPICS) as topic:
        sent = produce(environment, client, topic, size=SIZE, lanes=TOPICS, topics=TOPICS)
        verify(environment, topic, sent, size=SIZE, lanes=TOPICS, topics=TOPICS)
    return {RATE: sent.rate}


def cases(plan: Plan) -> list[Case]:
    """One."""
    unless = {"rabbitmq": "a stream of RabbitMQ takes a producer object of its own each"}
    return [
        Case(
            "topics",
            f"{TOPICS:,} topics",
            Deployment(1, "never"),
            "produce_topics",
            measure,
            skipped=unless,
        )
    ]
