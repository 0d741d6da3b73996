"""The part of docs/reference/benchmarks.md that is written from `bench/results/celery.json`."""

from __future__ import annotations

from bench.harness.results import Results
from bench.queues.celery.goals import FLUSHED, OWN, SYSTEMS
from bench.views import page as views_page


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    return {"it is of --quick": results.head["quick"]}


def conditions(results: Results) -> str:
    """Returns a sentence on what was run, where, and beside what."""
    head, machine, versions = results.head, results.head["machine"], results.head["versions"]
    return (
        f"`python -m bench queues celery` measured commit `{head['commit']}` on {head['date'].split()[0]}: "
        f"{machine['cores']} cores ({machine['cpu']}) with a load of {machine['load_before']:g} before the run, "
        f"Python {machine['python']}, {versions[OWN]}. The peer: Redis {versions[FLUSHED]}.\n"
    )


def medians(results: Results) -> list[list[str]]:
    """Returns a table with its header: a column for each system, and a row for each figure."""
    return views_page.medians(results, SYSTEMS)
