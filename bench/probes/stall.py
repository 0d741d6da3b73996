"""The stall after a leader is killed: for the plain port's example client, for Python, and for NATS.

    python -m bench.probes.stall [--kills 9] [--without-nats]

Each kill has a new cluster of three nodes, with three replicas, and zbroker and NATS take turns. A client sends a
record every 2 ms, and its stall is the longest gap between two acknowledgements. Both clients of zbroker meet the same
kill. The killed node leads their topics, and is the one that the example talks to, which is the example's worst case.
zbroker has default settings. NATS's client is set up to notice quickly. Every acknowledged record is read back. The
status is 1 if the example's median is over 0.3 s above Python's.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import signal
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.harness.worker import BenchError, Worker
from bench.peers import zb
from bench.peers.base import Deployment, Servers, load_command
from bench.peers.nats import Nats
from bench.probes.web import report

BEFORE_S = 2.0
BEHIND_MAX_S = 0.3
EXAMPLE, PYTHON, NATS = "the plain port's example client", "Python", "NATS"


class Writer(NamedTuple):
    """A load generator, and the one that reads its records back."""

    command: Sequence[str]
    reader: Sequence[str]
    args: Mapping[str, str]


def measure(running: Servers, leader: int, writers: Mapping[str, Writer]) -> dict[str, float]:
    """Kills a node while some clients write, and returns their stalls in seconds."""
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(Worker(one.command, "failover", **one.args)) for one in writers.values()]
        for worker in workers:
            worker.ready()
        time.sleep(BEFORE_S)
        fault = time.monotonic_ns()
        running.signal(leader, signal.SIGKILL)
        for worker in workers:
            worker.go(fault)
        results = [worker.result(150) for worker in workers]
    others = ",".join(address for number, address in enumerate(running.addresses) if number != leader)
    for (name, writer), result in zip(writers.items(), results, strict=True):
        numbers = str(result["numbers"]).replace(" ", "")
        with Worker(writer.reader, "failover_read", topic=writer.args["topic"], servers=others, numbers=numbers) as one:
            there = one.result(90)
        if any(there.values()) or not result["acked"]:
            raise BenchError(f"{name}: of {result['acked']} acknowledged records: {there}")
    return {name: result["gap_ms"] / 1000 for name, result in zip(writers, results, strict=True)}


def kill_zbroker(folder: Path) -> dict[str, float]:
    """Returns the stalls of both clients of zbroker."""
    with zb.ZBrokerServers(folder, Deployment(3, "always"), wait=True, plain=True) as running:
        by_leader: dict[int, str] = {}
        for topic in map("t{}".format, itertools.count()):
            running.create(topic)
            if (other := by_leader.setdefault(leader := running.leader(topic), topic)) != topic:
                break
        ports = running.plain_addresses
        example = {"topic": other, "servers": ",".join(ports), "first": ports[leader]}
        writers = {
            EXAMPLE: Writer(load_command("plain_recipe", sys.executable), zb.LOAD, example),
            PYTHON: Writer(zb.LOAD, zb.LOAD, {"topic": topic, "servers": running.servers}),
        }
        return measure(running, leader, writers)


def kill_nats(folder: Path) -> dict[str, float]:
    """Returns the stall of nats-py."""
    [command] = [client.command for client in Nats.clients if client.python]
    with Nats().start(folder, Deployment(3, "never")) as running:
        running.create("t")
        writer = Writer(command, command, {"topic": "t", "servers": running.servers})
        return measure(running, running.leader("t"), {NATS: writer})


def main(argv: Sequence[str]) -> int:
    """Measures, and returns 1 if the target is missed."""
    parser = argparse.ArgumentParser(prog="python -m bench.probes.stall", description=__doc__)
    parser.add_argument("--kills", type=int, default=9)
    parser.add_argument("--without-nats", action="store_true")
    args = parser.parse_args(argv)
    if not args.without_nats and (reason := Nats().why_not()):
        raise SystemExit(reason)
    stalls = defaultdict(list)
    for kill in ([kill_zbroker] if args.without_nats else [kill_zbroker, kill_nats]) * args.kills:
        with tempfile.TemporaryDirectory() as folder:
            for name, seconds in kill(Path(folder)).items():
                stalls[name].append(seconds)
    medians = {name: statistics.median(found) for name, found in stalls.items()}
    for name, found in stalls.items():
        print(f"{name:40} {medians[name]:7.2f} s      from {min(found):.2f} to {max(found):.2f}")
    behind = round(medians[EXAMPLE] - medians[PYTHON], 2)
    return int(not report("the example behind Python", behind, BEHIND_MAX_S, "s"))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
