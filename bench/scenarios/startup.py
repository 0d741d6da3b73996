"""Start-up: seconds from when an empty node's process is started until a topic's first record is acknowledged.

The client is up before, and tries until it has its answer; what it takes to make the topic counts. Two seconds
later, the idle node's resident memory is read.

The second case is the time of `zbroker --help`, from the start of its process to its end.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.harness.session import Case, Environment, Figures, Plan
from bench.peers.base import Client, Deployment, resident

HELP = "zbroker --help"
HELP_CALLS = 9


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


def measure_help(environment: Environment, client: Client) -> Figures:
    """Returns the median time of the help, with compiled modules as in an installation."""
    variables = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(environment.folder / "pyc")}
    variables |= client.env

    def call() -> float:
        start = time.monotonic()
        subprocess.run([sys.executable, "-m", *HELP.split()], env=variables, stdout=subprocess.DEVNULL, check=True)
        return time.monotonic() - start

    call()  # compiles the modules
    return {"ms": 1000 * statistics.median(call() for _ in range(HELP_CALLS))}


def cases(plan: Plan) -> list[Case]:
    """Returns the start of one node, and of the command line."""
    return [
        Case("startup", "one node", None, "first", measure, True),
        Case("startup", HELP, None, "help", measure_help, True),
    ]
