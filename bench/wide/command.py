"""Measures each feature at a small size and at ten times that size, beside a peer or a floor.

The exit status is 1 if a measurement fails, if a cost grows faster than its job, or if a gap exceeds its limit. It
needs Linux, the extra `dev`, and `bench/peers/install mosquitto`. A short look at one feature:

    python -m bench wide --case tables --quick
"""

from __future__ import annotations

import argparse
import gc
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from math import inf
from pathlib import Path

import duckdb

from bench.harness.command import new_parser, recording
from bench.harness.results import Results, head
from bench.peers.base import Client, Unsupported
from bench.report import table
from bench.wide import page
from bench.wide.jobs import FEATURES, Job, Work
from bench.wide.site import Site

RUNS, CALLS = 3, 50
RUNS_OF_A_SUSPECT = 9
QUICK_SHARE = 10


def main(argv: Sequence[str]) -> int:
    """Measures what it is told to; returns 1 if anything failed, or has missed a goal."""
    args = arguments(argv)
    runs, calls = (1, CALLS // QUICK_SHARE) if args.quick else (RUNS, CALLS)
    found = Results()
    versions = {page.OWN: f"DuckDB {duckdb.__version__}"}
    jobs = {
        case: {"size": job.size, "unit": job.unit, "growth": job.growth, "gap_max": job.gap_max}
        for cases in args.todo.values()
        for case, job in cases.items()
    }
    found.head = head(["python -m bench wide", *argv], versions, quick=args.quick, case=args.case, runs=runs, jobs=jobs)
    with recording(found, args.json), tempfile.TemporaryDirectory(prefix="bench-wide-") as inputs:
        for feature, cases in args.todo.items():
            with (
                tempfile.TemporaryDirectory(dir=inputs) as folder,
                Site(Path(folder), FEATURES[feature][0], calls) as site,
            ):
                for case, job in cases.items():
                    measure(site, case, job, runs, found)
    print(*table.aligned(page.medians(found)), *table.omissions(found), sep="\n")
    is_met = all(goal.is_met(growth) for goal, growth in page.goals(found).measured(found))
    return page.gap_goals(found).judge(found) or int(not is_met)


def measure(site: Site, case: str, job: Job, runs: int, found: Results) -> None:
    """Adds a job's figures to the results, unless an answer is wrong. A job that misses its goal gets more runs."""
    began, goal = time.monotonic(), page.goal(case, job.growth)

    def cost_ms(work: Work, size: int) -> float:
        # A full collection would otherwise walk through the benchmark's own readings, at the job's expense.
        gc.freeze()
        work(site, size)
        return 1000 * site.cpu_s

    def turn() -> tuple[float, float, float, float]:
        small, large = cost_ms(job.work, job.size), cost_ms(job.work, 10 * job.size)
        return small, large, large / small, cost_ms(job.floor.work, 10 * job.size)

    try:
        job.work(site, job.size)
        turns = [turn() for _ in range(runs)]
        _, large, growth, floor_ms = map(statistics.median, zip(*turns, strict=True))
        if not goal.is_met(growth) or large > (job.gap_max or inf) * floor_ms:
            turns += [turn() for _ in range(RUNS_OF_A_SUSPECT - runs)]
    except Unsupported as reason:
        found.skip(page.OWN, page.SCENARIO, case, str(reason))
    except Exception as error:  # of any of the clients; the other jobs go on
        found.fail(page.OWN, page.SCENARIO, case, repr(error))
    else:
        own, floor = (Client(name, (), frozenset(), python=True) for name in (page.OWN, job.floor.name))
        for *figures, floor_ms in turns:
            for metric, value in zip((page.SMALL, page.LARGE, page.GROWTH), figures, strict=True):
                found.add(page.SCENARIO, case, page.OWN, own, metric, value)
            found.add(page.SCENARIO, case, page.FLOOR, floor, page.LARGE, floor_ms)
    print(f"{case}: took {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)


def arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Returns what the command line says. `todo` has the chosen jobs, by feature and by the name of their case."""
    features = "; ".join(FEATURES)
    parser = new_parser("wide", __doc__, quick="a tenth of the sizes, once")
    parser.add_argument("--case", default="", help=f"only jobs whose name has this in it. Names begin with: {features}")
    args = parser.parse_args(argv)
    args.todo = {}
    for feature, (_, jobs) in FEATURES.items():
        for job in jobs:
            if args.case in (case := f"{feature}: {job.name}"):
                size = max(1, job.size // QUICK_SHARE) if args.quick else job.size
                args.todo.setdefault(feature, {})[case] = job._replace(size=size)
    if not args.todo:
        parser.error(f"no job has {args.case!r} in its name; names begin with: {features}")
    return args
