"""The parts of the docs that are written from `bench/results/lan.json` and `lan-peers.json`.

The peers have a file of their own, so that zbroker can be measured again without them.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from bench.harness.results import Results, Row
from bench.lan import cases, goals
from bench.lan.clusters import CLUSTERS
from bench.report import further
from bench.report.figures import TITLES, number, with_spread

FILES = ("lan.json", "lan-peers.json")
SUMMARY = (cases.RATE, cases.P99)


def publishable(folder: Path) -> Results:
    """Returns the rows of both files; ends the program unless they were measured by the method."""
    own, peers = (further.read(folder / name) for name in FILES)
    titles = {title for case in cases.CASES for title in case.titles}
    faults = {
        f"--seconds is not {cases.SECONDS:g}": {own.head["seconds"], peers.head["seconds"]} != {cases.SECONDS},
        "their --systems are not zbroker, and kafka,nats": [*own.head["versions"], *peers.head["versions"]]
        != [*CLUSTERS],
        "a case of zbroker is missing": titles - {row.case for row in own.rows},
    }
    if reasons := [reason for reason, applies in faults.items() if applies]:
        raise SystemExit(f"{' and '.join(FILES)} cannot be published: {'; '.join(reasons)}.")
    return Results(own.head | {"peers": peers.head}, own.rows + peers.rows)


def conditions(results: Results) -> str:
    """Returns two sentences on what was run, where, and beside what."""
    own = results.head
    peers = own["peers"]
    versions = " and ".join(f"{TITLES[name]} ({text})" for name, text in peers["versions"].items())
    own_place, peers_place = (
        f"on {head['date'].split()[0]}: {head['machine']['cores']} cores ({head['machine']['cpu']}), "
        f"with a load average of {head['machine']['load_before']:g} at the start"
        for head in (own, peers)
    )
    return (
        f"`python -m bench lan` measured commit `{own['commit']}` {own_place}. It measured {versions} {peers_place}.\n"
    )


def summary(results: Results) -> list[list[str]]:
    """Returns a table with its header, of the median rates and waits."""
    own = [row for row in results.rows if row.system == "zbroker" and row.metric in SUMMARY]
    return [_header(), *(_line(results, row, lambda each: number(each.median)) for row in own)]


def details(results: Results) -> list[list[str]]:
    """Returns a table with its header, of all figures with their spread, and of zbroker's goals."""
    own = [row for row in results.rows if row.system == "zbroker"]
    return [[*_header(), "zbroker's goal"], *([*_line(results, row, with_spread), goals.describe(row)] for row in own)]


def _header() -> list[str]:
    return ["case", *(TITLES[name] for name in CLUSTERS)]


def _line(results: Results, own: Row, cell: Callable[[Row], str]) -> list[str]:
    cells = {row.system: cell(row) for row in results.of(own.scenario, own.case, own.metric)}
    return [f"{own.case}: {own.metric}", *(cells.get(name, "") for name in CLUSTERS)]
