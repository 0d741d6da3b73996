"""The parts of the docs that are written from `bench/results/lan.json`, `lan-peers.json` and `lan-growth.json`.

The peers and the growing cluster have files of their own, so that each part can be measured again alone.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.harness.results import Results, Row
from bench.lan import cases, goals
from bench.lan.clusters import CLUSTERS
from bench.report import further
from bench.report.figures import TITLES, number, with_spread

FILES = ("lan.json", "lan-peers.json")
GROWTH_FILE = "lan-growth.json"
SUMMARY = (cases.RATE, cases.P99)


def publishable(folder: Path) -> Results:
    """Returns the rows of both files; ends the program unless they were measured by the method."""
    own, peers = (further.read(folder / name) for name in FILES)
    titles = {title for case in cases.COMPARISONS for title in case.titles}
    rows = [row for row in own.rows + peers.rows if row.case in titles]
    faults = {
        f"--seconds is not {cases.SECONDS:g}": {own.head["seconds"], peers.head["seconds"]} != {cases.SECONDS},
        "their --systems are not zbroker, and kafka,nats": [*own.head["versions"], *peers.head["versions"]]
        != [*CLUSTERS],
        "a case is missing": set(itertools.product(CLUSTERS, titles)) - {(row.system, row.case) for row in rows},
    }
    if reasons := [reason for reason, applies in faults.items() if applies]:
        raise SystemExit(f"{' and '.join(FILES)} cannot be published: {'; '.join(reasons)}.")
    return Results(own.head | {"peers": peers.head}, rows)


def publishable_growth(folder: Path) -> Results:
    """Returns the rows of the growing cluster; ends the program unless they were measured by the method."""
    results = further.read(folder / GROWTH_FILE)
    rows = [row for row in results.rows if row.case in cases.GROWTH.titles]
    if not rows or results.head["seconds"] != cases.SECONDS:
        raise SystemExit(f"{GROWTH_FILE} cannot be published: it needs --case growth, and --seconds {cases.SECONDS:g}.")
    return Results(results.head, rows)


def conditions(results: Results) -> str:
    """Returns two sentences on what was run, where, and beside what."""
    own = results.head
    peers = own["peers"]
    versions = " and ".join(f"{TITLES[name]} ({text})" for name, text in peers["versions"].items())
    return (
        f"`python -m bench lan` measured commit `{own['commit']}` {_place(own)}. "
        f"It measured {versions} {_place(peers)}.\n"
    )


def growth_conditions(results: Results) -> str:
    """Returns a sentence on what was run, and where."""
    return f"`python -m bench lan --case growth` measured commit `{results.head['commit']}` {_place(results.head)}.\n"


def growth(results: Results) -> list[list[str]]:
    """Returns a table with its header, of the growing cluster's figures and goals."""
    lines = ([f"{row.case.split(',')[0]}: {row.metric}", with_spread(row), goals.describe(row)] for row in results.rows)
    return [["figure", "measured", "goal"], *lines]


def summary(results: Results) -> list[list[str]]:
    """Returns a table with its header, of the median rates and waits."""
    own = [row for row in results.rows if row.system == "zbroker" and row.metric in SUMMARY]
    return [_header(), *(_line(results, row, lambda each: number(each.median)) for row in own)]


def details(results: Results) -> list[list[str]]:
    """Returns a table with its header, of all figures with their spread, and of zbroker's goals."""
    own = [row for row in results.rows if row.system == "zbroker"]
    return [[*_header(), "zbroker's goal"], *([*_line(results, row, with_spread), goals.describe(row)] for row in own)]


def _place(head: dict[str, Any]) -> str:
    return (
        f"on {head['date'].split()[0]}: {head['machine']['cores']} cores ({head['machine']['cpu']}), "
        f"with a load average of {head['machine']['load_before']:g} at the start"
    )


def _header() -> list[str]:
    return ["case", *(TITLES[name] for name in CLUSTERS)]


def _line(results: Results, own: Row, cell: Callable[[Row], str]) -> list[str]:
    cells = {row.system: cell(row) for row in results.of(own.scenario, own.case, own.metric)}
    return [f"{own.case}: {own.metric}", *(cells.get(name, "") for name in CLUSTERS)]
