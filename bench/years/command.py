"""Measures what a long history costs queries, views and the SQL port, beside PostgreSQL and zbroker 0.25.1.

The exit status is 1 if a measurement fails, or if a goal is missed. It needs Linux, PostgreSQL, and the extras `query`
and `sql`. A short look at one case:

    python -m bench years --case refresh --quick
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import duckdb

from bench.harness import keys
from bench.harness.command import new_parser, parse_cases, recording
from bench.harness.results import Results, head
from bench.report import table
from bench.sql.speed import Figure, measure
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
    with (
        recording(found, args.json),
        tempfile.TemporaryDirectory(prefix="bench-years-") as folder,
        Site(Path(folder), size, against) as site,
    ):
        for name in args.todo:
            measure(name, partial(MEASUREMENTS[name], site), goals, found, skipped=goals.OWN)
        found.head["versions"] |= site.versions
    print("", *table.medians(found), *table.omissions(found), sep="\n")
    return goals.GOALS.judge(found)


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Returns what the command line says, with the names of the chosen measurements as `todo`."""
    parser = new_parser("years", __doc__, quick="few readings, once")
    parser.add_argument(
        "--against", type=Path, metavar="CHECKOUT", help=f"of 0.25.1, the commit {goals.EARLIER_COMMIT}"
    )
    return parse_cases(parser, argv, MEASUREMENTS)
