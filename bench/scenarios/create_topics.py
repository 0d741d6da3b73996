"""Creating topics: seconds from the first request until the system says that all of them have a leader.

Kafka takes all topics in one request, and makes their files afterwards. zbroker gets them in one call of
`Admin.create_topics`. NATS takes a request for each, 100 at a time.

A system may leave work to a topic's first record, so that is timed too. A connected client sends one record to each of
some new topics, and waits for each acknowledgement. The median includes the client's look-up of the topic.
"""

from __future__ import annotations

import statistics
import time

from bench.harness.session import Case, Environment, Figures, Plan
from bench.peers.base import Client, Deployment

TOPICS = 1000
FIRST_RECORDS = 50
"""How many of the topics get a record."""


def measure(environment: Environment, client: Client) -> Figures:
    """The driver makes them, with the system's Python client."""
    with environment.topic() as warm:  # so that the client has started
        start = time.monotonic()
        with environment.topic(topics=TOPICS) as topic:
            took = time.monotonic() - start
            args = {"topic": topic, "topics": FIRST_RECORDS, "warm_topic": warm}
            with environment.worker(client, "first_records", **args) as worker:
                times = worker.result(120)["times"]
    return {"create s": took, "first record ms": statistics.median(times) / 1e6}


def cases(plan: Plan) -> list[Case]:
    """One."""
    skipped = {
        "rabbitmq": "creating and deleting so many streams would add minutes to the command",
        "redis": "a stream comes into being with its first record",
    }
    return [
        Case("create_topics", f"{TOPICS:,} topics", Deployment(1, "never"), "first", measure, True, skipped=skipped)
    ]
