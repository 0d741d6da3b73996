"""The part of docs/reference/benchmarks.md that is written from `bench/results/years.json`."""

from __future__ import annotations

from functools import partial

from bench.harness.results import Results
from bench.report.features import beside_postgres, by_system
from bench.years.goals import CHECKOUT, EARLIER_COMMIT, SYSTEMS


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    earlier = results.head["versions"].get(CHECKOUT, "")
    return {
        "it is of --quick": results.head["quick"],
        f"--against is no clean checkout of {EARLIER_COMMIT}": not earlier.startswith(EARLIER_COMMIT[:7]),
    }


conditions = partial(beside_postgres, "years")
medians = partial(by_system, SYSTEMS)
