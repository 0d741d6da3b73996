"""Shows a worker's memory over many refreshes of one view, whose input expires.

    python -m bench.views.refreshes [--refreshes N]

The worker runs in this process and never rests, so that the refreshes of hours take minutes.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import tempfile
from pathlib import Path

from bench.harness.worker import BenchError
from bench.peers.base import resident
from zbroker import Producer
from zbroker.data.views import schedule
from zbroker.data.views.definition import Definition
from zbroker.data.views.view import Messages
from zbroker.data.views.worker import Settings, Worker
from zbroker.testing.nodes import NodeProcess

VIEW = Definition("select _key as oven, max(seq) as seq from readings group by all", start="-30s")
OVENS = 50
REFRESHES_A_LINE = 1000


def main() -> None:
    """Prints the resident memory after each thousand refreshes."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--refreshes", type=int, default=30_000, help="%(default)s")
    refreshes = parser.parse_args().refreshes
    schedule.CPU_SHARE = 1
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        os.environ["ZBROKER_STATE_DIR"] = str(folder / "state")
        node = stack.enter_context(contextlib.closing(NodeProcess(folder / "node", key="", topics={"fsync": "never"})))
        node.start(60).admin.create_topic("readings")
        producer = stack.enter_context(Producer(node.servers, key="", linger_ms=0))
        settings = Settings(node.servers, key="", timeout=60)
        worker = Worker({"newest": VIEW}, settings, lambda _name: Messages(print, print))
        stack.callback(worker.close)
        for number in range(1, refreshes + 1):
            producer.send("readings", json.dumps({"seq": number}), f"oven-{number % OVENS}").result()
            worker._feeds.expect_news("readings")
            worker.step()
            if worker.errors:
                raise BenchError(f"the view has failed: {worker.errors}")
            if number % REFRESHES_A_LINE == 0:
                print(f"{number:7,} refreshes: {resident(os.getpid()):.1f} MiB", flush=True)


if __name__ == "__main__":
    main()
