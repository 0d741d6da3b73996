"""The part of docs/reference/benchmarks.md that is written from `bench/results/years.json`."""

from __future__ import annotations

from bench.harness.results import Results
from bench.views import page as views_page
from bench.years.goals import CHECKOUT, EARLIER_COMMIT, SYSTEMS


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    earlier = results.head["versions"].get(CHECKOUT, "")
    return {
        "it is of --quick": results.head["quick"],
        f"--against is no clean checkout of {EARLIER_COMMIT}": not earlier.startswith(EARLIER_COMMIT[:7]),
    }


def conditions(results: Results) -> str:
    """Returns a sentence on what was run, where, and beside what."""
    return views_page.conditions(results, "years")


def medians(results: Results) -> list[list[str]]:
    """Returns a table with its header: a column for each system, and a row for each figure."""
    return views_page.medians(results, SYSTEMS)
