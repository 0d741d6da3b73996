"""Measures zbroker's stream processing beside Quix Streams, Bytewax, Faust and Kafka Streams, doing the same work.

Each run measures every case once, on one engine after the other. The table gives medians. An engine fails a case if it
loses, doubles, changes or reorders a result.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path

from bench import peers
from bench.harness import results
from bench.harness.worker import BenchError
from bench.peers.base import Client, Deployment, RunningServers
from bench.peers.facts import missing
from bench.probes.profile import spy
from bench.report import table
from bench.streams.cases import CASES, Case
from bench.streams.trial import ENGINES, Engine, Trial
from bench.streams.workload import Workload

PEERS = [name for name in ENGINES if name != "zbroker"]
OTHER = "other commit"
FSYNC = {"zbroker": "always", "kafka": "never"}
"""As each broker ships."""


def main(argv: Sequence[str]) -> int:
    """Measures what it is told to; 1 if anything failed."""
    args, found = arguments(argv), results.Results()
    engines = {"zbroker": ENGINES["zbroker"]}
    if args.against:
        engines[OTHER] = ENGINES["zbroker"]._replace(version=lambda: commit_of(args.against), root=args.against)
    for name in args.peers:
        if why := missing("kafka") or missing(name):
            found.skip(name, "streams", "", why)
        else:
            engines[name] = ENGINES[name]
    versions = {name: engine.version() for name, engine in engines.items()}
    found.head = results.head(["python -m bench streams", *argv], versions, runs=args.runs, profiles={})
    try:
        with Bench(found, engines) as bench:
            for run in range(args.runs):
                for case in args.cases:
                    for name in engines:
                        if name in (OTHER, *CASES[case].engines) and not (run and CASES[case].long):
                            bench.measure(case, name)
            found.head["machine"]["load_after"] = round(os.getloadavg()[0], 1)
            for case in args.cases if args.profile else ():
                bench.measure(case, "zbroker", profiled=True)
    except KeyboardInterrupt:
        found.fail("", "", "", "interrupted")
    finally:
        if args.json:
            found.write(args.json)
    print("", *table.lines(found), "", sep="\n")
    return 1 if found.failed else 0


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """What the command line says."""
    parser = argparse.ArgumentParser(
        "python -m bench streams", description=__doc__, epilog=f"Cases: {'; '.join(CASES)}."
    )
    parser.add_argument("--peers", default="all", help=f"{','.join(PEERS)}, all or none")
    parser.add_argument(
        "--case", action="append", help="the case of this name, or those with this in it; `all` includes memory"
    )
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--profile", action="store_true", help="then run zbroker's cases under py-spy")
    parser.add_argument("--against", type=Path, metavar="CLONE", help="also run the apps with another commit's code")
    parser.add_argument("--json", type=Path, help="where every value goes")
    args = parser.parse_args(argv)
    args.peers = {"all": PEERS, "none": []}.get(args.peers, args.peers.split(","))
    if unknown := set(args.peers) - set(PEERS):
        parser.error(f"there is no peer {', '.join(sorted(unknown))}; there are {', '.join(PEERS)}")
    args.cases = [name for name, case in CASES.items() if not case.long]
    if args.case:
        parts = [word for word in args.case if word not in CASES]
        args.cases = [
            name for name in CASES if name in args.case or any(word == "all" or word in name for word in parts)
        ]
    if args.against:
        args.against = args.against.resolve()
        if not (args.against / "bench/streams/apps/zb.py").exists():
            parser.error(f"{args.against} is no clone of zbroker with bench/streams/apps/zb.py")
    if not args.cases:
        parser.error(f"there is no such case. {parser.epilog}")
    if args.profile:
        spy()
    return args


def commit_of(clone: Path) -> str:
    """The commit that a clone has checked out."""
    done = subprocess.run(
        ["git", "describe", "--always", "--dirty"], cwd=clone, capture_output=True, text=True, check=False
    )
    return done.stdout.strip() or "unknown"


@contextlib.contextmanager
def started(broker: str, nodes: int) -> Iterator[RunningServers]:
    """A broker on an empty folder."""
    with (
        tempfile.TemporaryDirectory(prefix="zbroker-bench-") as folder,
        peers.known()[broker].start(Path(folder), Deployment(nodes, FSYNC[broker])) as servers,
    ):
        yield servers


class Bench(contextlib.ExitStack):
    """Runs trials. One node of each broker stays up between them, so that it is warm and keeps its backlogs."""

    def __init__(self, found: results.Results, engines: dict[str, Engine]) -> None:
        super().__init__()
        self._found, self._engines = found, engines
        self._node = cache(lambda broker: self.enter_context(started(broker, 1)))

    def measure(self, case: str, name: str, *, profiled: bool = False) -> None:
        """Adds an engine's figures to the results, or its profile, or why it failed."""
        engine, start = self._engines[name], time.monotonic()
        try:
            figures, samples = self._run(CASES[case], engine, profiled)
        except BenchError as error:
            self._found.fail(name, "streams", case, str(error))
            print(f"{case}: {name} FAILED: {error}", flush=True)
            return
        if profiled:
            figures = {where: round(100 * n / samples.total()) for where, n in samples.most_common(8)}
            self._found.head["profiles"][case] = figures
        else:
            guarantee = "at least once" if CASES[case].variant == "at least once" else engine.guarantee
            client = Client(guarantee, (), frozenset(), python=name != "kafka-streams")
            for metric, value in figures.items():
                self._found.add("streams", case, name, client, metric, value)
        said = ", ".join(f"{results.significant(value):,.10g} {metric}" for metric, value in figures.items())
        print(f"{case}: {name}: {said} (took {time.monotonic() - start:.0f} s)", flush=True)

    def _run(self, case: Case, engine: Engine, profiled: bool) -> tuple[dict[str, float], Counter[str]]:
        work = Workload(case.job, case.records or engine.records[case.job], case.keys)
        broker = engine.broker
        cluster = started(broker, case.nodes) if case.nodes > 1 else contextlib.nullcontext(self._node(broker))
        with cluster as servers, Trial(engine, servers, work, case.variant, profiled) as trial:
            figures = case.measure(trial)
            trial.check()
        return figures, trial.samples
