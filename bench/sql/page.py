"""The part of docs/reference/benchmarks.md that is written from `bench/results/sql.json`."""

from __future__ import annotations

from bench.harness.results import Results
from bench.sql.goals import SYSTEMS
from bench.views import page as views_page


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    return {"it is of --quick": results.head["quick"]}


def conditions(results: Results) -> str:
    """Returns a sentence on what was run, where, and beside what."""
    return views_page.conditions(results, "sql")


def medians(results: Results) -> list[list[str]]:
    """Returns a table with its header: a column for each system, and a row for each figure."""
    return views_page.medians(results, SYSTEMS)
