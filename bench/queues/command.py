"""Measures zbroker's work queues beside nats-py on NATS JetStream and Dramatiq on Redis, doing the same work.

Each run measures every worker once, in turn. The table gives medians; CPU µs are those of server and worker together
for each job. The exit status is 1 if a job was lost or repeated, or if zbroker misses a target.
For Celery on zbroker and on Redis, see `python -m bench queues celery --help`.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

from bench import peers
from bench.harness import keys, results
from bench.harness.worker import BenchError, Worker
from bench.peers.base import Client, Deployment, RunningServers, wait_until_quiet
from bench.peers.facts import debian_version, missing, package
from bench.peers.installer import python_of
from bench.queues import bounds
from bench.queues.celery import command as celery
from bench.report import table
from zbroker import ZBrokerError

SCENARIO, CPU = "queues", "CPU µs"
FSYNC = {"zbroker": "always", "redis": "always", "nats": "never"}
"""NATS runs as it ships, which is cheaper for it."""
MEMORY_FOLDER = Path("/dev/shm")
"""A file system in memory, where a flush does nothing. No setting gives both systems the same durability: zbroker
always flushes leases and outcomes before it answers."""


class Contender(NamedTuple):
    """A worker on a system's server. `action` is its function in `bench.queues.workers`, which is told `args`."""

    system: str
    client: str
    action: str
    jobs: int
    args: dict[str, int]


ONE_AT_A_TIME = (
    Contender("zbroker", "run(concurrency=1)", "zbroker", 3_000, {"concurrency": 1}),
    Contender("nats", "fetch(1), ack_sync", "nats", 4_000, {"batch": 1}),
)
PREFETCHING = (  # both lease nine jobs together, and run one at a time
    Contender("zbroker", "run(prefetch=8)", "zbroker", 18_000, {"prefetch": 8}),
    Contender("nats", "fetch(9), ack", "nats", 18_000, {"batch": 9}),
)
IN_MEMORY = {"one job at a time, same durability": ONE_AT_A_TIME, "prefetch of 8, same durability": PREFETCHING}
"""The races whose servers have their data in `MEMORY_FOLDER`."""
RACES = {
    "100 jobs at a time": (
        Contender("zbroker", "take(max_jobs=100)", "zbroker", 150_000, {"batch": 100}),
        Contender("nats", "fetch(100), ack", "nats", 50_000, {"batch": 100}),
    ),
    "8 threads": (
        Contender("zbroker", "run(concurrency=8)", "zbroker", 15_000, {"concurrency": 8}),
        Contender("redis", "Dramatiq", "dramatiq", 5_000, {"concurrency": 8}),
        Contender("zbroker", "Dramatiq", "dramatiq", 5_000, {"concurrency": 8}),
    ),
    "one job at a time": ONE_AT_A_TIME,
    "prefetch of 8": PREFETCHING,
    **IN_MEMORY,
}
AT_LEAST = {"100 jobs at a time": 2, "8 threads": 1.5, "one job at a time": 0.6}
"""zbroker's jobs for each CPU second, divided by the peer's. The other races have no target."""
ALONE = {"delayed jobs": bounds.delayed, "fail-over": bounds.failover}
AT_MOST = {
    bounds.MEMORY: (40, "MiB"),
    bounds.SCAN: (30, "ms"),
    bounds.LOAD: (30, "ms"),
    bounds.DUE: (500, "ms"),
    bounds.FAILOVER: (1000, "ms"),
}


def main(argv: Sequence[str]) -> int:
    """Measures what it is told to; 1 if anything failed or missed its target."""
    if argv and argv[0] == "celery":
        return celery.main(argv[1:])
    args, found = arguments(argv), results.Results()
    keys.choose(False)
    versions = {"zbroker": peers.known()["zbroker"].version()}
    if args.peers != "none":
        versions |= peer_versions(found)
    command = ["python -m bench queues", *argv]
    found.head = results.head(command, versions, runs=args.runs, scale=args.scale)
    try:
        with Bench(found, args.scale) as bench:
            for _ in range(args.runs):
                for case in args.cases:
                    for contender in RACES.get(case, ()):
                        if contender.system in versions:
                            bench.race(case, contender)
                    if case in ALONE:
                        bench.alone(case)
    except KeyboardInterrupt:
        found.fail("", "", "", "interrupted")
    finally:
        if args.json:
            found.write(args.json)
    judged = list(verdicts(found))
    print("", *table.lines(found), "", *(f"{line}{'' if met else ': MISSED'}" for line, met in judged), sep="\n")
    return 1 if found.failed or not all(met for _, met in judged) else 0


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """What the command line says."""
    cases = [*RACES, *ALONE]
    parser = argparse.ArgumentParser(
        "python -m bench queues", description=__doc__, epilog=f"Cases: {'; '.join(cases)}."
    )
    parser.add_argument("--peers", choices=["all", "none"], default="all")
    parser.add_argument("--case", default="", help="only cases whose name has this in it")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="of the numbers of jobs; only 1 is published")
    parser.add_argument("--json", type=Path, help="where every value goes")
    args = parser.parse_args(argv)
    args.cases = [case for case in cases if args.case in case]
    if not args.cases:
        parser.error(f"there is no such case. {parser.epilog}")
    return args


def peer_versions(found: results.Results) -> dict[str, str]:
    """Those of the peers that are installed. The others are noted as skipped."""
    versions = {}
    if why := missing("nats"):
        found.skip("nats", SCENARIO, "", why)
    else:
        versions["nats"] = peers.known()["nats"].version()
    if why := missing("redis") or missing("dramatiq"):
        found.skip("redis", SCENARIO, "", why)
    else:
        libraries = ", ".join(package("dramatiq", name) for name in ("dramatiq", "redis", "hiredis"))
        versions["redis"] = f"{debian_version('redis-server')}; {libraries}"
    return versions


def verdicts(found: results.Results) -> Iterator[tuple[str, bool]]:
    """A sentence for each target that was measured, and whether it is met."""
    for case, (own, peer, *_) in RACES.items():
        mine, other = (found.find(SCENARIO, case, each.system, each.client, CPU) for each in (own, peer))
        if mine and other and case in AT_LEAST:
            times = other.median / mine.median
            yield (
                f"{case}: {times:.2f} x the peer's jobs for each CPU second, at least {AT_LEAST[case]}",
                times >= AT_LEAST[case],
            )
    for case, (limit, unit) in AT_MOST.items():
        for row in found.of(SCENARIO, case, unit):
            yield f"{case}: {row.median:.4g} {unit}, at most {limit}", row.median <= limit


class Bench(contextlib.ExitStack):
    """Runs measurements. One server of each system stays up between the races, so that it is warm."""

    def __init__(self, found: results.Results, scale: float) -> None:
        super().__init__()
        self._found, self._scale = found, scale
        self._server = cache(self._start)

    def _start(self, system: str, parent: Path | None) -> RunningServers:
        folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="zbroker-bench-", dir=parent)))
        return self.enter_context(peers.known()[system].start(folder, Deployment(1, FSYNC[system])))

    def race(self, case: str, contender: Contender) -> None:
        """Measures a worker on a new topic."""
        system, client, action, jobs, args = contender
        if (system, action) == ("zbroker", "dramatiq") and not importlib.util.find_spec("dramatiq"):
            self._found.skip(system, SCENARIO, case, "Dramatiq on zbroker needs the extra `dramatiq`")
            return
        parent = MEMORY_FOLDER if case in IN_MEMORY else None
        if parent is not None and not parent.is_dir():
            self._found.skip(system, SCENARIO, case, f"it needs {parent}, which this system does not have")
            return
        python = sys.executable if system == "zbroker" else str(python_of(action))
        with self._measuring(system, case, client) as figures:
            server, topic = self._server(system, parent), f"jobs{time.monotonic_ns()}"
            server.create(topic)
            wait_until_quiet(server.pids)
            where = {"system": system, "servers": server.servers, "pid": server.pids[0], "topic": topic}
            count = max(50, round(jobs * self._scale))
            with Worker((python, "-m", "bench.queues.workers"), action, count=count, **where, **args) as worker:
                figures += [(case, metric, value) for metric, value in worker.result().items()]
            server.delete(topic)

    def alone(self, case: str) -> None:
        """Measures zbroker on nodes of its own."""
        with self._measuring("zbroker", case, "QueueWorker") as figures:
            figures += [(name, AT_MOST[name][1], value) for name, value in ALONE[case](self._scale).items()]

    @contextlib.contextmanager
    def _measuring(self, system: str, case: str, client: str) -> Iterator[list[tuple[str, str, float]]]:
        """Adds the figures that are put into the list to the results, or why there are none."""
        figures: list[tuple[str, str, float]] = []
        start = time.monotonic()
        try:
            yield figures
        except (BenchError, ZBrokerError) as error:
            self._found.fail(system, SCENARIO, case, str(error))
            print(f"{case}: {system} {client} FAILED: {error}", flush=True)
            return
        for name, metric, value in figures:
            self._found.add(SCENARIO, name, system, Client(client, (), frozenset(), python=True), metric, value)
        said = ", ".join(f"{results.significant(value):,.10g} {metric}" for _, metric, value in figures)
        print(f"{case}: {system} {client}: {said} (took {time.monotonic() - start:.0f} s)", flush=True)
