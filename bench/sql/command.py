"""Measures Grafana's panels at `zbroker sql`, beside a PostgreSQL that zbroker's bridge has filled.

The exit status is 1 if a measurement fails, or if the port misses a goal. It needs Linux, PostgreSQL, and the extras
`query` and `sql`. A short look at one case:

    python -m bench sql --case warm --quick
"""

from __future__ import annotations

import argparse
import contextlib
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
from bench.sql import dashboard, goals, speed, workload
from bench.sql.site import FULL, QUICK, Site

WARM = "warm panels"
MEASUREMENTS: dict[str, Callable[[Site], Iterator[speed.Figure]]] = {
    goals.WRITES: dashboard.writes,  # first, because the bridge may run beside it, and beside nothing that is timed
    WARM: speed.warm,
    f"{goals.FIRST} and {goals.HISTORY}": speed.history,
    goals.BURNING: partial(dashboard.runaway, case=goals.BURNING, sql=workload.BURNS_CPU),
    goals.FILLING: partial(dashboard.runaway, case=goals.FILLING, sql=workload.FILLS_MEMORY),
    goals.WHERE: speed.where,
}


def main(argv: Sequence[str]) -> int:
    """Measures what it is told to; returns 1 if anything failed or missed its goal."""
    args = arguments(argv)
    size = QUICK if args.quick else FULL
    keys.choose(False)
    found = Results()
    versions = {goals.PORT: f"DuckDB {duckdb.__version__}"}
    found.head = head(["python -m bench sql", *argv], versions, quick=args.quick, **size._asdict())
    try:
        with tempfile.TemporaryDirectory(prefix="bench-sql-") as folder, Site(Path(folder), size) as site:
            if WARM in args.todo:
                with contextlib.suppress(Unsupported):  # its case reports that
                    site.bridged.done()  # starts the bridge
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
    """Adds a measurement's figures to the results, unless its rows are wrong."""
    began = time.monotonic()
    try:
        for case, metric, value, system in list(MEASUREMENTS[name](site)):
            client = Client(goals.SYSTEMS[system], (), frozenset(), python=True)
            found.add(goals.SCENARIO, case, system, client, metric, value)
    except Unsupported as reason:
        found.skip(goals.POSTGRES, goals.SCENARIO, name, str(reason))
    except (BenchError, psycopg.Error) as error:
        found.fail(goals.PORT, goals.SCENARIO, name, str(error))
    print(f"{name}: took {time.monotonic() - began:.0f} s", flush=True)


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Returns what the command line says, with the names of the chosen measurements as `todo`."""
    names = "; ".join(MEASUREMENTS)
    parser = argparse.ArgumentParser(
        "python -m bench sql", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--case", default="", help=f"only cases whose name has this in it: {names}")
    parser.add_argument("--quick", action="store_true", help="a hundredth of the readings, briefly; never published")
    parser.add_argument("--json", type=Path, help="where every value goes")
    args = parser.parse_args(argv)
    args.todo = [name for name in MEASUREMENTS if args.case in name]
    if not args.todo:
        parser.error(f"no case has {args.case!r} in its name; there are: {names}")
    return args
