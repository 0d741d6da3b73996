"""The part of docs/reference/benchmarks.md that is written from `bench/results/views.json`."""

from __future__ import annotations

from functools import partial

from bench.harness.results import Results
from bench.report.features import beside_postgres, by_system
from bench.views.goals import SECONDS, SYSTEMS


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    return {
        "it has another --scale than 1": results.head["scale"] != 1,
        f"it has a shorter --seconds than {SECONDS:g}": results.head["seconds"] < SECONDS,
    }


conditions = partial(beside_postgres, "views")
medians = partial(by_system, SYSTEMS)
