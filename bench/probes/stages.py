"""Where the time of a record goes that travels alone: from when it was due until the consumer's application has it.

    python -m bench.probes.stages [--nodes 1 3] [--usual] [--runs 3] [--seconds 6] [--json FILE]

Nodes, a producer and a consumer are processes in which a few calls are wrapped so that they note the monotonic clock,
which all processes share. A stage is the time from one mark to the next one of the kind that follows; to note a mark
costs about a microsecond. This looks inside zbroker, as its users do not: the marks are this version's. Latencies as
users meet them are the scenario `latency`'s. `--usual` takes the way of `python -m bench usual`: default settings, so
that each record waits for a flush, and keys on three nodes.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.harness import interpreter, load
from bench.harness.results import head
from bench.probes import probed
from bench.usual.cases import LONE_RATE
from zbroker import Producer, __version__

TO_THE_LEADER = (
    ("producer called", "the application's timer wakes it"),
    ("producer handed", "`send` encodes its batch"),
    ("leader received", "libzmq and TCP carry it, the leader wakes up and reads it"),
)
TO_THE_CONSUMER = (
    ("consumer pushed", "libzmq and TCP carry it, the consumer's thread wakes up and reads it"),
    ("consumer ready", "the client checks it and puts it in its place"),
    ("consumer arrived", "the application's thread wakes up, and has the `Record`"),
)
TO_THE_FOLLOWER = (
    *TO_THE_LEADER,
    ("leader replicating", "the leader checks the batch and gives it its offset"),
    ("follower replicated", "libzmq and TCP carry it, the first follower wakes up and reads it"),
)
FROM_THE_FOLLOWERS = (("leader published", "both answers travel, the leader reads them and commits"), *TO_THE_CONSUMER)
STAGES = {
    1: (
        *TO_THE_LEADER,
        ("leader writing", "the leader checks the batch and gives it its offset"),
        ("leader published", "the leader writes it"),
        *TO_THE_CONSUMER,
    ),
    3: (
        *TO_THE_FOLLOWER,
        ("follower answering", "that follower checks it, writes it and answers"),
        *FROM_THE_FOLLOWERS,
    ),
}
"""By the number of nodes: the process and mark that end a stage, and the stage in words."""


def _to_the_disk(role: str) -> tuple[tuple[str, str], ...]:
    return (
        (f"{role} submitting", "the log notes the batch, and makes a request for the disk"),
        (f"{role} executing", "a storage thread wakes up"),
        (f"{role} flushing", "that thread writes the batch"),
        (f"{role} flushed", "the flush"),
        (f"{role} completing", "the reactor wakes up"),
    )


USUAL_STAGES = {
    1: (
        *TO_THE_LEADER,
        ("leader appending", "the leader checks the batch and gives it its offset"),
        *_to_the_disk("leader"),
        ("leader published", "the leader commits the batch"),
        *TO_THE_CONSUMER,
    ),
    3: (
        *TO_THE_FOLLOWER,
        *_to_the_disk("follower"),
        ("follower answering", "that follower answers"),
        *FROM_THE_FOLLOWERS,
    ),
}


def probe(kind: str) -> Callable[[], Any]:
    """Notes the marks of one process; see `bench.probes.probed`."""
    marks: dict[str, list[int]] = defaultdict(list)

    def note(mark: str, owner: Any, name: str, when: Callable[..., Any]) -> None:
        real, times = getattr(owner, name), marks[mark]

        def noted(*args: Any) -> Any:
            if when(*args):
                times.append(time.monotonic_ns())
            return real(*args)

        setattr(owner, name, noted)

    if kind == "node":
        from zbroker.core.broker.broker import Broker
        from zbroker.core.broker.cluster.peer_connections import PeerConnections
        from zbroker.core.broker.partitions.intake import Intake
        from zbroker.core.broker.requests.request_handler import RequestHandler
        from zbroker.node.disk import storage
        from zbroker.node.disk.files import RealFiles
        from zbroker.node.listeners.zeromq import ZmqListener

        note("received", RequestHandler, "_handle_produce", lambda *_: True)
        note("writing", RealFiles, "write", lambda _, path, *__: path.endswith(".log"))
        note("appending", Intake, "end", lambda _: True)
        note("submitting", storage.ThreadedStorage, "submit", lambda _, request: request.lane == "write")
        note("executing", storage, "execute", lambda _, request: request.lane == "write")
        note("flushing", RealFiles, "flush", lambda _, path: path.endswith(".log"))
        note("flushed", storage.ThreadedStorage, "_complete", lambda _, done: done[0].request.lane == "write")
        note("completing", storage.ThreadedStorage, "completions", lambda _: True)
        note("replicating", PeerConnections, "send", lambda _, __, ___, batches=(), *____: batches)
        note("replicated", Broker, "on_peer_message", lambda _, frames, *__: len(frames) > 2)
        note("answering", PeerConnections, "send", lambda _, __, message, *___: hasattr(message, "written"))
        note("published", ZmqListener, "publish", lambda _, __, ___, batch=None: batch)
    elif kind == "producer":
        from zbroker.client.network import sockets

        note("called", Producer, "send", lambda *_: True)
        note("handed", sockets, "_send", lambda _, __, body: body)
    else:
        from zbroker.client.consumer.consumer_loop import ConsumerLoop
        from zbroker.client.consumer.fetcher import Fetcher

        note("pushed", Fetcher, "on_push", lambda _, __, ___, body, ____: body)
        note("ready", ConsumerLoop, "after_step", lambda handler: handler.fetcher.ready)
    return lambda: marks


def way_and_rate(nodes: int, *, usual: bool) -> tuple[tuple[tuple[str, str], ...], int]:
    """Returns the stages of a run, and its records a second."""
    return (USUAL_STAGES[nodes], LONE_RATE) if usual else (STAGES[nodes], probed.RATES[nodes])


def measure(nodes: int, seconds: int, *, usual: bool = False) -> dict[str, list[int]]:
    """One run: the nanoseconds that each record took for each stage, by its mark, and for the whole way."""
    way, rate = way_and_rate(nodes, usual=usual)
    run = probed.run("bench.probes.stages:probe", nodes=nodes, rate=rate, seconds=seconds, usual=usual)
    marks = {f"{role} {name}": times for role, each in run.processes.items() for name, times in each.noted.items()}
    marks["consumer arrived"] = run.arrived
    names = [name for name, _ in way]
    found: dict[str, list[int]] = defaultdict(list)
    for due, arrived in zip(run.due, run.arrived, strict=True):
        found["whole"].append(arrived - due)
        for name, (before, after) in zip(names, pairwise(_way(due, [marks[each] for each in names])), strict=False):
            found[name].append(after - before)
    return found


def _way(due: int, marks: list[list[int]]) -> Iterator[int]:
    """When a record was due, and then the next mark of each kind."""
    yield (at := due)
    for times in marks:
        if (place := bisect_left(times, at)) == len(times):
            return
        yield (at := times[place])


def main() -> int:
    """Measures, prints a table, and keeps it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", choices=STAGES, default=list(STAGES))
    parser.add_argument("--usual", action="store_true", help="default settings, and keys on three nodes")
    parser.add_argument("--runs", type=int, default=3)
    probed.add_seconds_option(parser, 6)
    parser.add_argument("--json", type=Path)
    args = parser.parse_args()
    begins = head(["python", "-m", "bench.probes.stages", *sys.argv[1:]], {"zbroker": __version__}, runs=args.runs)
    rows = []
    for nodes in args.nodes:
        way, rate = way_and_rate(nodes, usual=args.usual)
        runs = [measure(nodes, args.seconds, usual=args.usual) for _ in range(args.runs)]
        print(f"\n     p50      p90     nodes: {nodes}, records a second: {rate}")
        for name, what in (*way, ("whole", "whole")):
            p50, p90 = (
                round(statistics.median(load.percentiles(run[name])[share] for run in runs) * 1000)
                for share in ("p50", "p90")
            )
            rows.append({"nodes": nodes, "rate": rate, "stage": what, "p50_us": p50, "p90_us": p90})
            print(f"{p50:8} {p90:8} µs  {what}")
    if args.json:
        text = json.dumps({"head": begins, "rows": rows}, indent=1, ensure_ascii=False)
        args.json.write_text(text + "\n", encoding="utf-8")
    return 0


if __name__ == "__main__":
    interpreter.switch()
    sys.exit(main())
