"""Measures what a long history costs queries, views and the SQL port, beside PostgreSQL and zbroker 0.25.1.

The exit status is 1 if a measurement fails, or if a goal is missed. It needs Linux, PostgreSQL, and the extras `query`
and `sql`. A short look at one case:

    python -m bench years --case refresh --quick
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import duckdb
import psycopg

from bench.harness import keys
from bench.harness.results import Results, head
from bench.harness.worker import BenchError
from bench.peers.base import Client, Unsupported
from bench.report import table
from bench.sql.speed import Figure
from bench.years import cases, goals
from bench.years.site import FULL, QUICK, Site

_AGAIN: dict[str, cases.Cost] = {
    goals.QUERY: cases.query,
    goals.VIEW: partial(cases.view_restart, is_daily=False),
    goals.DAILY: partial(cases.view_restart, is_daily=True),
    goals.PORT: cases.port_restart,
}
MEASUREMENTS: dict[str, Callable[[Site], Iterator[Figure]]] = {
    **{case: partial(cases.by_history, case=case, cost=cost, is_repeated=True) for case, cost in _AGAIN.items()},
    **{
        case: partial(cases.by_history, case=case, cost=partial(cases.few_rows, case=case), is_repeated=False)
        for case in goals.FEW
    },
    goals.CONVERSION: cases.conversion,
    "warm panels": cases.warm_panels,
    **{case: partial(cases.refreshes, case=case) for case in goals.REFRESHES},  # after all that count the readings
    **{case: partial(cases.view_topic, case=case) for case in goals.VIEW_TOPICS},
    "means beside PostgreSQL": cases.scans,
}


def main(argv: Sequence[str]) -> int:
    """Measures what it is told to; returns 1 if anything failed or missed its goal."""
    args = arguments(argv)
    size = QUICK if args.quick else FULL
    keys.choose(False)
    found = Results()
    versions = {goals.OWN: f"DuckDB {duckdb.__version__}"}
    found.head = head(["python -m bench years", *argv], versions, quick=args.quick, **size._asdict())
    against = args.against and args.against.absolute()
    try:
        with tempfile.TemporaryDirectory(prefix="bench-years-") as folder, Site(Path(folder), size, against) as site:
            for name in args.todo:
                measure(site, name, found)
            found.head["versions"] |= site.versions
    except KeyboardInterrupt:
        found.fail("", "", "", "interrupted")
    if args.json:
        found.write(args.json)
    print("", *table.medians(found), *table.omissions(found), sep="\n")
    return goals.GOALS.judge(found)


def measure(site: Site, name: str, found: Results) -> None:
    """Adds a measurement's figures to the results, unless an answer is wrong."""
    began = time.monotonic()
    try:
        for case, metric, value, system in list(MEASUREMENTS[name](site)):
            client = Client(goals.SYSTEMS[system], (), frozenset(), python=True)
            found.add(goals.SCENARIO, case, system, client, metric, value)
    except Unsupported as reason:
        found.skip(goals.OWN, goals.SCENARIO, name, str(reason))
    except (BenchError, psycopg.Error) as error:
        found.fail(goals.OWN, goals.SCENARIO, name, str(error))
    print(f"{name}: took {time.monotonic() - began:.0f} s", flush=True)


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Returns what the command line says, with the names of the chosen measurements as `todo`."""
    names = "; ".join(MEASUREMENTS)
    parser = argparse.ArgumentParser(
        "python -m bench years", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--case", default="", help=f"only cases whose name has this in it: {names}")
    parser.add_argument(
        "--against", type=Path, metavar="CHECKOUT", help=f"of 0.25.1, the commit {goals.EARLIER_COMMIT}"
    )
    parser.add_argument("--quick", action="store_true", help="few readings, once; never published")
    parser.add_argument("--json", type=Path, help="where every value goes")
    args = parser.parse_args(argv)
    args.todo = [name for name in MEASUREMENTS if args.case in name]
    if not args.todo:
        parser.error(f"no case has {args.case!r} in its name; there are: {names}")
    return args
