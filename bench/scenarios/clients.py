"""A thousand idle clients: what each takes of the server's memory, and how quick a producer is beside them.

They are consumers of a topic to which nobody writes, and the producer writes to another.
"""

from __future__ import annotations

from bench.harness.session import Case, Environment, Figures, Plan
from bench.harness.steps import RATE, produce, run_workers
from bench.peers.base import Client, Deployment, resident

CLIENTS, PROCESSES, SIZE = 1000, 4, 100


def measure(environment: Environment, client: Client) -> Figures:
    """Connects them, looks at the server, and produces."""
    pids = environment.servers.pids
    with environment.topic() as quiet, environment.topic() as topic:
        before = sum(map(resident, pids))
        crowd = [
            environment.worker(client, "crowd", topic=quiet, consumers=CLIENTS // PROCESSES) for _ in range(PROCESSES)
        ]
        with run_workers(crowd):
            for worker in crowd:
                worker.ready(180)
            grown = sum(map(resident, pids)) - before
            sent = produce(environment, client, topic, size=SIZE)
    return {"KiB a client": grown * 1024 / CLIENTS, RATE: sent.rate}


def cases(plan: Plan) -> list[Case]:
    """One."""
    return [Case("clients", f"{CLIENTS:,} idle clients", Deployment(1, "never"), "crowd", measure)]
