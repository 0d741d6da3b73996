"""Measures clusters of zbroker, Kafka and NATS behind slow links, in network namespaces of their own. Needs root.

The exit status is 1 if a measurement fails, or if zbroker misses a goal. A short look at one case:

    python -m bench lan --systems zbroker --case "50 Mbit" --runs 1
"""

from __future__ import annotations

import argparse
import itertools
import os
import shutil
import signal
import tempfile
from collections.abc import Sequence
from pathlib import Path

from bench import peers
from bench.harness.command import recording
from bench.harness.results import Results, head
from bench.harness.worker import BenchError
from bench.lan import goals
from bench.lan.cases import CASES, SCENARIO, SECONDS, Case
from bench.lan.clusters import CLUSTERS
from bench.lan.network import Network
from bench.peers.base import Client
from bench.report.figures import number
from zbroker.testing import lan

CLIENT = Client("python", (), frozenset(), python=True)
MEMORY = "/dev/shm"
"""Holds the data folders. Nine nodes that share one disk would measure that disk."""


def main(argv: Sequence[str]) -> int:
    """Measures the chosen cases; returns 1 if anything failed or missed its goal."""
    args = arguments(argv)
    if reason := lan.why_not():
        raise SystemExit(reason)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # the namespaces and the data are to be removed
    found = Results()
    versions = {}
    for name in args.systems:
        system = peers.known()[name]
        if reason := system.why_not():
            print(f"skipped: {reason}", flush=True)
            found.skip(name, SCENARIO, "", reason)
        else:
            versions[name] = system.version()
    found.head = head(["python -m bench lan", *argv], versions, runs=args.runs, seconds=args.seconds)
    with recording(found, args.json):
        for case in args.cases:
            runs = range(args.runs)
            runs_by_cluster = [[run] for run in runs] if case.late_nodes else [list(runs)]
            systems = [name for name in versions if name in case.systems]
            for name, shared_runs in itertools.product(systems, runs_by_cluster):
                measure(case, name, shared_runs, args, found)
    missed = [row for row in found.rows if goals.is_missed(row)]
    for row in missed:
        print(f"MISSED: {row.case}: {row.metric} {row.values}, with a goal of {goals.limit_of(row):g}")
    return 1 if found.failed or missed else 0


def measure(case: Case, system: str, runs: Sequence[int], args: argparse.Namespace, found: Results) -> None:
    """Measures runs of a case on one new cluster, and adds the figures or the failure to `found`."""
    network = Network(case.nodes, case.mbit)
    with network, tempfile.TemporaryDirectory(prefix="zbroker-lan-", dir=MEMORY) as folder:
        try:
            with CLUSTERS[system](network, Path(folder), case.late_nodes).running() as cluster:
                for run in runs:
                    parts = case.measure(cluster, f"bulk{run}", args.seconds)
                    for title, figures in zip(case.titles, parts, strict=True):
                        for metric, value in figures.items():
                            found.add(SCENARIO, title, system, CLIENT, metric, value)
                        shown = "; ".join(f"{metric} {number(value)}" for metric, value in figures.items())
                        print(f"{system}, {title}: {shown} (load {os.getloadavg()[0]:.1f})", flush=True)
        except (BenchError, BrokenPipeError) as error:  # a client that has died breaks its pipe
            print(f"FAILED: {system}, {case.titles[0]}: {error}", flush=True)
            found.fail(system, SCENARIO, case.titles[0], str(error))
        if args.logs:
            args.logs.mkdir(parents=True, exist_ok=True)
            for log in Path(folder).glob("*.log"):
                shutil.copy(log, args.logs / f"{system}-{case.parts[0]}{runs[0]}-{case.nodes}x{case.mbit}-{log.name}")


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Returns what the command line says, with the chosen `cases` and `systems`."""
    titles = "; ".join(title for case in CASES for title in case.titles)
    parser = argparse.ArgumentParser(
        "python -m bench lan", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--systems", default=",".join(CLUSTERS), help="some of %(default)s")
    parser.add_argument("--case", default="", help=f"only cases whose name has this in it: {titles}")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="an import's size, in time at the links' limit")
    parser.add_argument("--json", type=Path, help="where every value goes")
    parser.add_argument("--logs", type=Path, help="a folder that gets the nodes' logs")
    args = parser.parse_args(argv)
    args.cases = [case for case in CASES if any(args.case in title for title in case.titles)]
    if not args.cases:
        parser.error(f"no case has {args.case!r} in its name; there are: {titles}")
    args.systems = args.systems.split(",")
    if unknown := [name for name in args.systems if name not in CLUSTERS]:
        parser.error(f"there is no system {', '.join(unknown)}; there are {', '.join(CLUSTERS)}")
    args.systems = [name for name in args.systems if any(name in case.systems for case in args.cases)]
    if not args.systems:
        parser.error(f"only {', '.join(args.cases[0].systems)} takes part in that case; add it to --systems")
    if args.runs < 1 or args.seconds <= 0:
        parser.error("--runs and --seconds must be above 0")
    return args
