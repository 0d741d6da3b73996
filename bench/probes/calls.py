"""How many Python functions each process calls for a lone record, and for a batch.

    python -m bench.probes.calls [--json FILE] [--check FILE] [--show PROCESS]

Real nodes, a producer and a consumer run under `sys.setprofile`. One record or batch is under way at a time. Of all
rounds the lowest decile counts, so that ticks and heartbeats are left out. Unlike times, these counts hardly depend on
the machine: `--check` fails where one has grown by more than a tenth. `--show` lists the calls of a process in order.
"""

from __future__ import annotations

import argparse
import atexit
import contextlib
import json
import subprocess
import sys
import tempfile
import threading
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import msgspec

from bench.harness.results import head
from bench.harness.worker import ROOT, die_with_parent
from zbroker import Admin, Consumer, Producer, __version__
from zbroker.testing.nodes import free_ports

BATCH_RECORDS = 1000
LOADS = {"record": (1, 0), "batch": (BATCH_RECORDS, 10_000)}
"""The records of a round, and the producer's `linger_ms`."""
ROUNDS = 40
PAUSE_S = 0.004
"""The time between two rounds, in which all threads go back to sleep."""
GROWTH_MAX = 1.1
INLINED = ("<listcomp>", "<dictcomp>", "<setcomp>")
"""Calls before Python 3.12 only."""

Trace = list[tuple[int, str]]
"""Calls in order: monotonic ns, and `module:function`."""
Calls = dict[str, dict[str, list[str]]]
"""The calls of a round, by process and load."""


class Round(msgspec.Struct):
    """Monotonic ns. A batch `leaves` long after its first `send`, and nodes exchange heartbeats meanwhile."""

    begins: int
    leaves: int
    ends: int


class Tracer:
    """Notes the Python calls of all threads of this process, by the thread's name."""

    def __init__(self) -> None:
        self._calls: dict[str, list[tuple[int, CodeType]]] = defaultdict(list)

    def on_event(self, frame: FrameType, event: str, _: object) -> None:
        """The function for `sys.setprofile`."""
        if event == "call":
            self._calls[threading.current_thread().name].append((time.monotonic_ns(), frame.f_code))

    def trace(self, thread: str = "") -> Trace:
        """The calls of the threads whose names begin so."""
        return sorted(
            (at, f"{code.co_filename.rpartition('/')[2].removesuffix('.py')}:{code.co_qualname}")
            for name, calls in list(self._calls.items())
            for at, code in calls.copy()
            if name.startswith(thread) and code.co_name not in INLINED and code.co_filename != __file__
        )


def run_node(config: str) -> None:
    """Runs a node, and leaves the trace beside its file."""
    from zbroker.cli import main
    from zbroker.node.reactor import Reactor

    tracer, run = Tracer(), Reactor.run

    def run_traced(reactor: Reactor, **options: Any) -> None:
        sys.setprofile(tracer.on_event)
        run(reactor, **options)
        sys.setprofile(None)

    Reactor.run = run_traced
    threading.setprofile(tracer.on_event)
    atexit.register(lambda: Path(f"{config}.json").write_text(json.dumps(tracer.trace()), encoding="utf-8"))
    sys.argv = ["zbroker", "run", config]
    main()


@contextlib.contextmanager
def traced_cluster(folder: Path) -> Iterator[tuple[str, dict[str, str]]]:
    """Three nodes with the topics `alone` and `replicated`; yields the servers, and the node that has each role."""
    addresses = {name: f"127.0.0.1:{free_ports()}" for name in "abc"}
    servers = ",".join(addresses.values())
    with contextlib.ExitStack() as stack:
        for name in addresses:
            config = {"node": name, "data": f"{name}.data", "cluster": {"name": "bench", "nodes": addresses}}
            (folder / name).write_text(json.dumps(config), encoding="utf-8")
            command = [sys.executable, "-m", "bench.probes.calls", "--node", str(folder / name)]
            process = subprocess.Popen(command, cwd=ROOT, stderr=subprocess.DEVNULL, preexec_fn=die_with_parent)
            stack.enter_context(process)
            stack.callback(process.terminate)
        with Admin(servers, timeout=60, key="") as admin:
            while sum(node.alive for node in admin.cluster().nodes) < len(addresses):
                time.sleep(0.05)
            (alone,) = admin.create_topic("alone", partitions=1, replicas=1, fsync="never").partitions
            (replicated,) = admin.create_topic("replicated", partitions=1, replicas=3, fsync="never").partitions
        leader, follower, _ = replicated.replicas
        yield servers, {"only replica": alone.replicas[0], "leader of 3": leader, "follower": follower}


def send_rounds(servers: str, topic: str, records: int, linger_ms: int) -> tuple[list[Round], Tracer]:
    """Sends and reads all rounds. Returns their times, and the clients' calls."""
    tracer, rounds, has_read = Tracer(), [], threading.Lock()
    has_read.acquire()

    def consume() -> None:
        for _ in range(ROUNDS):
            left = records
            while left:
                left -= len(consumer.poll(60))
            has_read.release()

    def produce() -> None:
        for _ in range(ROUNDS):
            begins = leaves = time.monotonic_ns()
            for _ in range(records):
                producer.send(topic, bytes(100))
            if linger_ms:
                leaves = time.monotonic_ns()
                producer.flush()
            if not has_read.acquire(timeout=60):
                raise TimeoutError("the consumer has not read the records")
            time.sleep(PAUSE_S)
            rounds.append(Round(begins, leaves, time.monotonic_ns()))

    threading.setprofile(tracer.on_event)
    with (
        Consumer(servers, topic, client_id="consumer", key="") as consumer,
        Producer(servers, linger_ms=linger_ms, client_id="producer", key="") as producer,
    ):
        consumer.poll(0)
        threading.Thread(target=consume, name="consumer's application", daemon=True).start()
        sending = threading.Thread(target=produce, name="producer's application")
        sending.start()
        sending.join()
    threading.setprofile(None)
    assert len(rounds) == ROUNDS
    return rounds, tracer


def typical_round(trace: Trace, spans: list[tuple[int, int]]) -> list[str]:
    """The calls in the span of time that is at the lowest decile."""
    times = [at for at, _ in trace]
    rounds = sorted((trace[bisect_left(times, a) : bisect_left(times, b)] for a, b in spans), key=len)
    return [name for _, name in rounds[len(rounds) // 10]]


def measure() -> Calls:
    """Traces all loads on both topics."""
    found: Calls = defaultdict(dict)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        with traced_cluster(Path(folder)) as (servers, roles):
            runs = {(t, load): send_rounds(servers, t, *LOADS[load]) for t in ("alone", "replicated") for load in LOADS}
        for load in LOADS:
            rounds, tracer = runs["alone", load]
            for client in ("producer", "consumer"):
                found[client][load] = typical_round(tracer.trace(client), [(r.begins, r.ends) for r in rounds])
            for role, node in roles.items():
                rounds, _ = runs["alone" if role == "only replica" else "replicated", load]
                trace = json.loads(Path(folder, f"{node}.json").read_bytes())
                found[role][load] = typical_round(trace, [(r.leaves, r.ends) for r in rounds])
    return found


def grown(rows: list[dict[str, Any]], before: list[dict[str, Any]]) -> list[str]:
    """A sentence for each count that has grown too much."""
    return [
        f"{row['process']}: {row[load]} calls a {load}, {old[load]} before"
        for row, old in zip(rows, before, strict=True)
        for load in LOADS
        if row[load] > old[load] * GROWTH_MAX
    ]


def main() -> int:
    """Counts, prints a table, and keeps or checks it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, help="where the counts go")
    parser.add_argument("--check", type=Path, help="earlier counts")
    parser.add_argument("--show", metavar="PROCESS", help="the beginning of its name in the table")
    parser.add_argument("--node", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.node:
        run_node(args.node)
    begins = head(["python", "-m", "bench.probes.calls", *sys.argv[1:]], {"zbroker": __version__}, runs=1)
    rows = []
    for process, calls in measure().items():
        rows.append({"process": process, **{load: len(calls[load]) for load in LOADS}, "calls": calls["record"]})
        print(f"{process:14}{len(calls['record']):5} a lone record {len(calls['batch']):5} a batch of {BATCH_RECORDS}")
        if args.show is not None and process.startswith(args.show):
            print(*(f"    {name}" for name in calls["record"]), sep="\n")
    if args.json:
        args.json.write_text(json.dumps({"head": begins, "rows": rows}, indent=1) + "\n", encoding="utf-8")
    problems = grown(rows, json.loads(args.check.read_bytes())["rows"]) if args.check else []
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
