"""Measures Grafana's panels at `zbroker sql`, beside a PostgreSQL that zbroker's bridge has filled.

The exit status is 1 if a measurement fails, or if the port misses a goal. It needs Linux, PostgreSQL, and the extras
`query` and `sql`. A short look at one case:

    python -m bench sql --case warm --quick
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import duckdb

from bench.harness import keys
from bench.harness.command import new_parser, parse_cases, recording
from bench.harness.results import Results, head
from bench.peers.base import Unsupported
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
    args = parse_cases(new_parser("sql", __doc__, quick="a hundredth of the readings, briefly"), argv, MEASUREMENTS)
    size = QUICK if args.quick else FULL
    keys.choose(False)
    found = Results()
    versions = {goals.PORT: f"DuckDB {duckdb.__version__}"}
    found.head = head(["python -m bench sql", *argv], versions, quick=args.quick, **size._asdict())
    with (
        recording(found, args.json),
        tempfile.TemporaryDirectory(prefix="bench-sql-") as folder,
        Site(Path(folder), size) as site,
    ):
        if WARM in args.todo:
            with contextlib.suppress(Unsupported):  # its case reports that
                site.bridged.done()  # starts the bridge
        for name in args.todo:
            speed.measure(name, partial(MEASUREMENTS[name], site), goals, found, skipped=goals.POSTGRES)
        found.head["versions"] |= site.versions
    print("", *table.medians(found), *table.omissions(found), sep="\n")
    return goals.GOALS.judge(found)
