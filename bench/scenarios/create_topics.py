"""Creating topics: seconds from the first request until the system says that all of them have a leader.

Kafka takes all topics in one request, and makes their files afterwards. zbroker gets them in one call of
`Admin.create_topics`. NATS takes a request for each, 100 at a time.
"""

from __future__ import annotations

import time

from bench.harness.session import Case, Environment, Figures, Plan
from bench.peers.base import Client, Deployment

TOPICS = 1000


def measure(environment: Environment, client: Client) -> Figures:
    """The driver makes them, with the system's Python client."""
    with environment.topic():  # so that the client has started
        start = time.monotonic()
        with environment.topic(topics=TOPICS):
            return {"create s": time.monotonic() - start}


def cases(plan: Plan) -> list[Case]:
    """One."""
    skipped = {
        "rabbitmq": "creating and deleting so many streams would add minutes to the command",
        "redis": "a stream comes into being with its first record",
    }
    return [
        Case("create_topics", f"{TOPICS:,} topics", Deployment(1, "never"), "first", measure, True, skipped=skipped)
    ]
