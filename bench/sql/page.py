"""The part of docs/reference/benchmarks.md that is written from `bench/results/sql.json`."""

from __future__ import annotations

from functools import partial

from bench.harness.results import Results
from bench.report.features import beside_postgres, by_system
from bench.sql.goals import SYSTEMS


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    return {"it is of --quick": results.head["quick"]}


conditions = partial(beside_postgres, "sql")
medians = partial(by_system, SYSTEMS)
