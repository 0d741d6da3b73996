"""Start-up: seconds from when an empty node's process is started until a topic's first record is acknowledged.

The client is up before, and tries until it has its answer; what it takes to make the topic counts. Two seconds
later, the idle node's resident memory is read.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from bench.harness.session import Case, Environment, Figures, Plan
from bench.peers.base import Client, Deployment, resident


def measure(environment: Environment, client: Client) -> Figures:
    """One start."""
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        running = environment.system.start(Path(folder), Deployment(1, "never"), wait=False)
        with environment.worker(client, "first", topic="first", servers=running.servers) as worker:
            worker.ready()
            start = time.monotonic_ns()
            with running:
                worker.go()
                end = worker.result(120)["end"]
                time.sleep(2)
                return {"s": (end - start) / 1e9, "MiB": sum(map(resident, running.pids))}


def cases(plan: Plan) -> list[Case]:
    """One node."""
    return [Case("startup", "one node", None, "first", measure, True)]
