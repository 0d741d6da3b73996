"""Measures views beside the bridge into PostgreSQL with REFRESH MATERIALIZED VIEW in a loop, and beside stream apps.

Every result is compared with DuckDB's over the readings that were sent. The exit status is 1 if a measurement fails,
or if a view misses a goal. It needs Linux, PostgreSQL, and the extras `query` and `sql`. A short look at one figure:

    python -m bench views --case 'latency of a count' --scale 0.1 --runs 1
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import duckdb

from bench.harness import keys
from bench.harness.command import new_parser, parse_cases, recording
from bench.harness.results import Results, head
from bench.harness.worker import BenchError
from bench.peers.base import Client, Unsupported
from bench.report import table
from bench.views import cases, goals, latency, workload
from bench.views.site import Site, Size

QUERIES = {
    goals.COUNT: ("counts", workload.COUNT),
    goals.JOIN: ("halls", workload.JOIN),
    goals.MINUTES: ("minutes", workload.MINUTES),
}


class Measurement(NamedTuple):
    """One system in one case."""

    case: str
    system: str
    runs: Callable[[Site], cases.Runs]


def measurements() -> Iterator[Measurement]:
    """Yields all measurements. `restart` ends the worker that it shares with the two cases before it."""
    yield Measurement(goals.MEMORY, goals.VIEW, cases.memory)
    yield Measurement(goals.HISTORY, goals.VIEW, cases.history)
    yield Measurement(goals.IDLE, goals.VIEW, cases.idle)
    yield Measurement(goals.RESTART, goals.VIEW, cases.restart)
    for case, (name, query) in QUERIES.items():
        for system in latency.SYSTEMS:
            if system != goals.APP or query.app:
                yield Measurement(case, system, partial(latency.measure, query=query, name=name, system=system))


def main(argv: Sequence[str]) -> int:
    """Measures what it is told to; returns 1 if anything failed or missed its goal."""
    args = arguments(argv)
    size = Size(args.scale, args.runs, args.seconds)
    keys.choose(False)
    found = Results()
    versions = {goals.VIEW: f"DuckDB {duckdb.__version__}"}
    found.head = head(["python -m bench views", *argv], versions, **size._asdict())
    with (
        recording(found, args.json),
        tempfile.TemporaryDirectory(prefix="bench-views-") as folder,
        Site(Path(folder), size) as site,
    ):
        if any(one.case in (goals.HISTORY, goals.IDLE, goals.RESTART) for one in args.todo):
            site.hours.program.check()  # starts the worker, which can load the week while memory is measured
        for measurement in args.todo:
            measure(site, measurement, found)
        found.head["versions"] |= site.versions
    print("", *table.medians(found), *table.omissions(found), sep="\n")
    return goals.GOALS.judge(found)


def measure(site: Site, measurement: Measurement, found: Results) -> None:
    """Adds a measurement's figures to the results, unless its rows are wrong."""
    case, system, runs = measurement
    client = Client(goals.SYSTEMS[system], (), frozenset(), python=True)
    began = time.monotonic()
    try:
        for figures in list(runs(site)):
            for metric, value in figures.items():
                found.add(goals.SCENARIO, case, system, client, metric, value)
    except Unsupported as reason:
        found.skip(system, goals.SCENARIO, case, str(reason))
    except BenchError as error:
        found.fail(system, goals.SCENARIO, case, str(error))
    print(f"{case}, {client.name}: took {time.monotonic() - began:.0f} s", flush=True)


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Returns what the command line says, with the chosen measurements as `todo`."""
    parser = new_parser("views", __doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the numbers of records and rows")
    parser.add_argument("--runs", type=int, default=3, help="3; memory is measured once")
    parser.add_argument("--seconds", type=float, default=goals.SECONDS, help="of a run: %(default)g")
    args = parse_cases(parser, argv, (one.case for one in measurements()))
    args.todo = [one for one in measurements() if one.case in args.todo]
    if args.runs < 1 or args.seconds <= 0 or args.scale <= 0:
        parser.error("--scale, --runs and --seconds must be above 0")
    return args
