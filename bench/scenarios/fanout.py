"""Fan-out: records delivered a second, to all live consumers together, from the first `send` until the last has all.

A producer sends records of 100 B as quickly as it can. Consumers of a client in Python are spread over up to eight
processes, those of others are threads of one. Each has to have every record once and in order.
"""

from __future__ import annotations

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import live_consumers, produced, producers, run_workers, try_producer
from bench.peers.base import Client, Deployment

SIZE = 100
CONSUMERS = (1, 4, 8, 64)


def case(consumers: int) -> Case:
    """So many consumers."""

    def measure(environment: Environment, client: Client) -> Figures:
        seconds = max(0.05, environment.plan.seconds * 2 / (1 + consumers))
        source = environment.client(client.pair) if client.pair else client
        try_producer(environment, source, size=SIZE)  # warms the servers
        processes = 8 if client.python else 1
        with (
            environment.topic() as topic,
            live_consumers(
                environment,
                client,
                topic,
                consumers,
                size=SIZE,
                processes=processes,
                numbered=not client.pair,
            ) as readers,
            run_workers(producers(environment, source, topic, size=SIZE, seconds=seconds)) as writers,
        ):
            sent = produced([writers[0].ready().go().result()])
            count = sum(sent.counts)
            found = [reader.go(count).result(180) for reader in readers]
        took = max(f["end"] for f in found) - sent.start
        return {"delivered/s": consumers * count / took * 1e9}

    plural = "s" if consumers > 1 else ""
    return Case(
        "fanout",
        f"{consumers} consumer{plural}",
        Deployment(1, "never"),
        "live",
        measure,
        consumers == 4,
    )


def cases(plan: Plan) -> list[Case]:
    """Few and many."""
    return [case(consumers) for consumers in CONSUMERS]
