"""The part of docs/reference/benchmarks.md that is written from `bench/results/views.json`."""

from __future__ import annotations

from collections.abc import Mapping

from bench.harness.results import Results
from bench.report.figures import number, with_spread
from bench.views.goals import POSTGRES, SECONDS, SYSTEMS, VIEW


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    return {
        "it has another --scale than 1": results.head["scale"] != 1,
        f"it has a shorter --seconds than {SECONDS:g}": results.head["seconds"] < SECONDS,
    }


def conditions(results: Results, command: str = "views") -> str:
    """Returns a sentence on what was run, where, and beside what."""
    head, machine, versions = results.head, results.head["machine"], results.head["versions"]
    return (
        f"`python -m bench {command}` measured commit `{head['commit']}` on {head['date'].split()[0]}: "
        f"{machine['cores']} cores ({machine['cpu']}), Python {machine['python']}, "
        f"{versions[VIEW]}, beside PostgreSQL {versions[POSTGRES]}.\n"
    )


def medians(results: Results, systems: Mapping[str, str] = SYSTEMS) -> list[list[str]]:
    """Returns a table with its header: a column for each system, and a row for each figure."""
    cells: dict[str, dict[str, str]] = {}
    for row in results.rows:
        cell = with_spread(row) if len(row.values) > 1 else f"**{number(row.median)}**"
        cells.setdefault(f"{row.case}: {row.metric}", {})[row.system] = cell
    body = [[title, *(found.get(system, "") for system in systems)] for title, found in cells.items()]
    return [["case", *systems.values()], *body]
