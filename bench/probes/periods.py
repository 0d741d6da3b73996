"""What it costs to read one hour of a topic with `zbroker consume`, by the number of later hours, and to write them.

    python -m bench.probes.periods [--other PYTHON] [--records N] [--runs N]

The last record of each topic is a late upload of the first hour, and the reader has to find it. The first read makes
the time maps, and the second read has them. It needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import psutil

from zbroker import Producer
from zbroker.testing.nodes import NodeProcess, running_node

START_MS = 1_700_000_000_000
HOUR_MS = 3_600_000
LATER_HOURS = (10, 100)
VALUE = bytes(100)
BATCH_RECORDS = 1000

Figures = dict[str, float]


@contextmanager
def measuring(node: NodeProcess, figures: Figures, name: str) -> Iterator[None]:
    """Adds the node's CPU time and read bytes, the CPU time of ended commands, and the wall time."""
    process = psutil.Process(node.pid)

    def now() -> Figures:
        return {
            "node CPU s": sum(process.cpu_times()[:2]),
            "node read MB": process.io_counters().read_chars / 1e6,
            "command CPU s": sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]),
            "wall s": time.monotonic(),
        }

    before = now()
    yield
    figures |= {f"{name}: {what}": value - before[what] for what, value in now().items()}


def write(node: NodeProcess, topic: str, hours: int, records: int) -> None:
    """Writes so many hours of so many records, and then a late upload of the first hour."""
    with Producer(node.servers, key="") as producer:
        for first in range(0, hours * records, BATCH_RECORDS):
            times = [START_MS + number * HOUR_MS // records for number in range(first, first + BATCH_RECORDS)]
            producer.send_many(topic, [VALUE] * BATCH_RECORDS, timestamps=times).result(60)
        producer.send(topic, VALUE, timestamp=START_MS).result(60)


def read_first_hour(node: NodeProcess, topic: str) -> int:
    """Returns how many records the command prints."""
    since, until = (datetime.fromtimestamp(at / 1000, UTC).isoformat() for at in (START_MS, START_MS + HOUR_MS))
    options = ["--servers", node.servers, "--from", since, "--until", until, "--format", "."]
    return len(subprocess.check_output([sys.executable, "-m", "zbroker", "consume", topic, *options]))


def measure(records: int) -> Figures:
    """Returns the figures of one run with this Python's zbroker."""
    figures: Figures = {}
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, running_node(Path(folder), key="") as node:
        for later in LATER_HOURS:
            topic = f"hours{later}"
            node.admin.create_topic(topic, 1, fsync="never")
            with measuring(node, figures, f"{later} later hours, writing"):
                write(node, topic, 1 + later, records)
            for name in ("first read", "second read"):
                with measuring(node, figures, f"{later} later hours, {name}"):
                    count = read_first_hour(node, topic)
                if count != records + 1:
                    raise RuntimeError(f"the hour has {records + 1} records, and {count} were read")
    return figures


def main(arguments: Sequence[str] | None = None) -> None:
    """Prints the medians, with a column for each Python."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--other", metavar="PYTHON", help="a Python with another release, to measure in turn")
    parser.add_argument("--records", type=int, default=50_000, help=f"of each hour; a multiple of {BATCH_RECORDS}")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--one", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.records <= 0 or options.records % BATCH_RECORDS or options.runs < 1:
        parser.error(f"--records is a multiple of {BATCH_RECORDS}, and --runs is at least 1")
    if options.one:
        print(json.dumps(measure(options.records)))
        return
    pythons = {"this": sys.executable} | ({"other": options.other} if options.other else {})
    runs: dict[str, list[Figures]] = {name: [] for name in pythons}
    for _ in range(options.runs):
        for name, python in pythons.items():
            command = [python, __file__, "--one", "--records", str(options.records)]
            # Each Python has to import its own zbroker, not that of the working folder.
            runs[name].append(json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONSAFEPATH": "1"})))
    print(" " * 48, *(f"{name:>9}" for name in runs))
    for figure in runs["this"][0]:
        print(f"{figure:48}", *(f"{statistics.median(run[figure] for run in own):9.2f}" for own in runs.values()))


if __name__ == "__main__":
    main()
