"""What the pages of single features share: the sentence on a run, and the table of its figures."""

from __future__ import annotations

from collections.abc import Mapping

from bench.harness.results import Results
from bench.report.figures import number, with_spread


def describe_run(command: str, results: Results, load: str = "") -> str:
    """Returns the beginning of the sentence on what was run, and where. `load` follows the CPU's name."""
    head, machine = results.head, results.head["machine"]
    return (
        f"`python -m bench {command}` measured commit `{head['commit']}` on {head['date'].split()[0]}: "
        f"{machine['cores']} cores ({machine['cpu']}){load}, Python {machine['python']}"
    )


def beside_postgres(command: str, results: Results) -> str:
    """Returns the whole sentence for a run beside PostgreSQL."""
    versions = results.head["versions"]
    return f"{describe_run(command, results)}, {versions['zbroker']}, beside PostgreSQL {versions['postgres']}.\n"


def by_system(systems: Mapping[str, str], results: Results) -> list[list[str]]:
    """Returns a table with its header: a column for each system, and a row for each figure."""
    cells: dict[str, dict[str, str]] = {}
    for row in results.rows:
        cell = with_spread(row) if len(row.values) > 1 else f"**{number(row.median)}**"
        cells.setdefault(f"{row.case}: {row.metric}", {})[row.system] = cell
    body = [[title, *(found.get(system, "") for system in systems)] for title, found in cells.items()]
    return [["case", *systems.values()], *body]
