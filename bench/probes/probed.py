"""Sends lone records through real nodes, a producer and a consumer, with a probe inside each of these processes.

A probe is a function `probe(kind)`. Each process calls it at its start with `"node"`, `"producer"` or `"consumer"`. It
returns a function that the process calls at its end, for what the probe has noted. `bench.probes.stages` has one.
Linux only.
"""

from __future__ import annotations

import argparse
import atexit
import contextlib
import json
import pkgutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness import load
from bench.harness.worker import Worker
from bench.scenarios.wakes import used
from zbroker import Admin, Consumer, Producer
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import free_ports, wait_for

RATES = {1: 1000, 3: 400}
"""Records a second, by the number of nodes, at which each record is still alone on two cores."""
SKIP_S = 2
"""The first seconds of a run, which do not count."""


class Process(NamedTuple):
    """What is known of one process after a run. Times are CPU times in µs a record."""

    noted: Any
    python_us: float
    libzmq_us: float


class Run(NamedTuple):
    """One run, without its first seconds.

    Attributes:
        due, arrived: of each record, when it was due and when the consumer's application had it; monotonic ns.
        processes: by role: `producer`, `leader`, `follower` (the first of two, if there are any) and `consumer`.
    """

    due: list[int]
    arrived: list[int]
    processes: dict[str, Process]


def add_seconds_option(parser: argparse.ArgumentParser, default: int) -> None:
    """Adds `--seconds`, the length of each run."""

    def seconds(text: str) -> int:
        if int(text) <= SKIP_S:
            raise argparse.ArgumentTypeError(f"it is at least {SKIP_S + 1}, because the first {SKIP_S} do not count")
        return int(text)

    parser.add_argument("--seconds", type=seconds, default=default, help=f"of each run; more than {SKIP_S}")


def run(probe: str, *, nodes: int, rate: int, seconds: int, usual: bool = False) -> Run:
    """Sends `rate` records a second to a topic with a replica on each node.

    Args:
        probe: `module:function`, or empty.
        usual: the topic and the producer have default settings, and several nodes have a key. Otherwise no record
            waits for a flush or lingers.
    """
    settings: dict[str, Any] = {} if usual else {"fsync": "interval" if nodes == 1 else "never"}
    load_args = {"rate": rate, "seconds": seconds, "size": 100, "usual": int(usual)}
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, contextlib.ExitStack() as stack:

        def start(kind: str, name: str, **args: Any) -> Worker:
            command = [sys.executable, "-m", "bench.probes.probed"]
            return stack.enter_context(Worker(command, kind, probe=probe, out=f"{folder}/{name}.json", **args))

        key = f"{folder}/cluster.key" if usual and nodes > 1 else ""
        if key:
            cluster_key(Path(key)).write()
        addresses = {name: f"127.0.0.1:{free_ports()}" for name in "abc"[:nodes]}
        cluster = {"name": "bench", "nodes": addresses} | ({"key": key} if key else {})
        workers = {}
        for name in addresses:
            config = {"node": name, "data": f"{name}.data", "cluster": cluster}
            Path(folder, name).write_text(json.dumps(config), encoding="utf-8")
            workers[name] = start("node", name, config=Path(folder, name))
        servers = ",".join(addresses.values())
        with Admin(servers, timeout=60, key=key) as admin:
            wait_for(lambda: sum(node.alive for node in admin.cluster().nodes) == nodes, 60, "all nodes")
            topic = admin.create_topic("t", partitions=1, replicas=nodes, **settings)
        for name in ("consumer", "producer"):
            workers[name] = start(name, name, servers=servers, key=key, **load_args).ready().go()

        replicas = dict(zip(("leader", "follower"), topic.partitions[0].replicas, strict=False))
        names = {"producer": "producer", **replicas, "consumer": "consumer"}
        time.sleep(SKIP_S)
        pids = {role: workers[name].process.pid for role, name in names.items()}
        shares = _shares_of_a_core(pids, seconds - SKIP_S - 0.5)
        due, arrived = (workers[name].result()["times"][SKIP_S * rate :] for name in ("producer", "consumer"))
        for name in addresses:
            workers[name].process.terminate()
        processes = {}
        for role, name in names.items():
            workers[name].process.wait(120)
            noted = json.loads(Path(folder, f"{name}.json").read_bytes())
            processes[role] = Process(noted, *(share * 1e6 / rate for share in shares[role]))
    return Run(due, arrived, processes)


def _shares_of_a_core(pids: dict[str, int], seconds: float) -> dict[str, list[float]]:
    """What Python's threads and libzmq's threads of each process use of a core, in the next seconds."""
    began, before = time.monotonic_ns(), used(pids.values())
    time.sleep(seconds)
    took, shares = time.monotonic_ns() - began, {role: [0.0, 0.0] for role in pids}
    for role, pid in pids.items():
        for thread, now in used([pid]).items():
            if thread in before:
                shares[role][now.name.startswith("ZMQbg")] += (now.nanoseconds - before[thread].nanoseconds) / took
    return shares


# The processes ---


def node(args: load.LoadArgs) -> dict[str, Any]:
    """Runs a node, until a signal ends it."""
    from zbroker.cli import main

    sys.argv = ["zbroker", "run", args.config]
    main()
    return {}


def producer(args: load.LoadArgs) -> dict[str, Any]:
    """Sends at a pace, and says when each record was due."""
    values: list[bytes] = []

    def send(value: bytes) -> None:
        client.send("t", value)
        values.append(value)

    options: dict[str, Any] = {} if args.usual else {"linger_ms": 0}
    with Producer(args.servers, key=args.key, **options) as client:
        client.send("t", load.warm_value(args)).result(30)
        load.wait_for_start()
        load.paced(args, send, time.sleep)
    return {"times": [int.from_bytes(value[load.HEAD : load.STAMPED], "little") for value in values]}


def consumer(args: load.LoadArgs) -> dict[str, Any]:
    """Says when each record has arrived."""
    times: list[int] = []
    count = 1 + args.rate * args.seconds
    with Consumer(args.servers, "t", start="earliest", key=args.key) as client:
        client.poll(0.5)
        load.wait_for_start()
        while len(times) < count:
            times += len(client.poll(20)) * [time.monotonic_ns()]
    return {"times": times[1:]}  # the first one has only warmed the connection


def _install_probe(kind: str, args: load.LoadArgs) -> None:
    noted: Callable[[], Any] = pkgutil.resolve_name(args.probe)(kind) if args.probe else dict
    atexit.register(lambda: Path(args.out).write_text(json.dumps(noted()), encoding="utf-8"))


if __name__ == "__main__":
    _install_probe(sys.argv[1], load.LoadArgs(sys.argv[2:]))
    load.main({"node": node, "producer": producer, "consumer": consumer})
