"""The plain port's example client under load; see `bench.harness.load` for the words."""

from __future__ import annotations

import runpy
import time
from pathlib import Path
from typing import Any

from bench.harness import load
from bench.harness.load import LoadArgs

EXAMPLE = Path(__file__).parents[3] / "examples" / "plain" / "client.py"


def failover(args: LoadArgs) -> dict[str, Any]:
    """Sends a record every 2 ms, one at a time, whatever becomes of the leader."""
    example = runpy.run_path(str(EXAMPLE))
    ask, nodes = example["ask"], [example["connect"](server) for server in args.servers.split(",")]
    (ticket,) = ask(nodes, "ticket", args.topic)
    while nodes[0][0] != args.first:  # the example stays with the node whose port has started first
        nodes.append(nodes.pop(0))
    acked = load.AcknowledgementTimes()
    number, due = 0, time.monotonic()
    while not acked.over():
        ticket = ask(nodes, "produce", ticket, b"", load.numbered(number))[0]
        acked.take(number)
        number += 1
        due = max(due + load.PERIOD, time.monotonic() - load.PERIOD)
        time.sleep(max(0.0, due - time.monotonic()))
    return acked.result()


if __name__ == "__main__":
    load.main({"failover": failover})
