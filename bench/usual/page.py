"""The tables of README and docs that are written from `bench/results/usual.json`, `sealed.json` and `cluster.json`."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path

from bench.harness.results import Results, Row, best, better
from bench.harness.session import Case
from bench.report import further
from bench.report.figures import RUNS_MIN, number, with_spread
from bench.usual.cases import CASES
from bench.usual.systems import PEERS, READS


def publishable(path: Path, cases: Iterable[Case] = CASES, peers: Iterable[str] = tuple(PEERS)) -> Results:
    """Returns a file's results; ends the program unless they were measured by the method."""
    results = further.read(path)
    faults = {
        "it is a --quick run": results.head["quick"],
        "a peer is missing": set(peers) - results.head["versions"].keys(),
        "a figure is missing": any("zbroker" not in rows_of(results, case) for case in cases),
        f"a figure has fewer than {RUNS_MIN} runs": any(len(row.values) < RUNS_MIN for row in results.rows),
    }
    if reasons := [reason for reason, applies in faults.items() if applies]:
        raise SystemExit(f"{path} cannot be published: {'; '.join(reasons)}.")
    return results


def rows_of(results: Results, case: Case) -> dict[str, Row]:
    """Returns a case's rows by system."""
    return {row.system: row for row in results.rows if row.case == case.name}


def lead(own: Row, other: Row) -> float:
    """Returns how many times as fast the first row is as the second, by their medians."""
    return (own.median / other.median) ** better(own.metric)


def with_unit(row: Row) -> str:
    """Returns a row's median and its unit."""
    return f"{number(row.median)} {row.metric.split()[-1]}"


def beside_best(results: Results, cases: Iterable[Case]) -> list[list[str]]:
    """Returns a table with its header: zbroker beside the best peer, and the best peer that waits for its disk."""

    def cells(own: Row, peers: list[Row]) -> list[str]:
        if not peers:
            return ["", ""]
        peer = best(peers)
        return [f"{PEERS[peer.system].title}: {with_unit(peer)}", f"{lead(own, peer):.2f}× as fast"]

    lines = [["job", "zbroker, fsync", "best peer", "zbroker is", "best peer with fsync", "zbroker is"]]
    for case in cases:
        rows = rows_of(results, case)
        own = rows.pop("zbroker")
        durable = [row for name, row in rows.items() if PEERS[name].fsync == "always"]
        last = ["reading needs no fsync", ""] if case.action in READS else cells(own, durable)
        lines.append([case.name, f"**{with_unit(own)}**", *cells(own, list(rows.values())), *last])
    return lines


def medians(results: Results, cases: Iterable[Case] = CASES, peers: Collection[str] = tuple(PEERS)) -> list[list[str]]:
    """Returns a table with its header: a column for each system, and a row for each case."""
    lines = [["job", "zbroker, fsync", *(PEERS[name].title for name in peers)]]
    for case in cases:
        rows = rows_of(results, case)
        cells = [with_spread(rows[name]) if name in rows else "" for name in ("zbroker", *peers)]
        lines.append([f"{case.name}, {rows['zbroker'].metric.split()[-1]}", *cells])
    return lines


def own_figures(results: Results, cases: Iterable[Case]) -> list[list[str]]:
    """Returns a table with its header: a row for each figure of cases without a peer."""
    names = [case.name for case in cases]
    rows = [[row.case, row.metric, with_spread(row)] for row in results.rows if row.case in names]
    return [["case", "figure", "zbroker"], *rows]


def conditions(results: Results, command: str = "python -m bench usual") -> str:
    """Returns a sentence on what was run, and where."""
    head, machine = results.head, results.head["machine"]
    return (
        f"`{command}` measured commit `{head['commit']}` on {head['date'].split()[0]}: "
        f"{machine['cores']} shared cores ({machine['cpu']}), Python {machine['python']}, "
        f"medians of {head['runs']} runs.\n"
    )


def versions(results: Results, peers: Iterable[str] = tuple(PEERS)) -> str:
    """Returns a sentence with the versions of the peers and their clients."""
    titles = dict.fromkeys(f"{PEERS[name].driver.title} ({results.head['versions'][name]})" for name in peers)
    return f"The peers are {', '.join(titles)}.\n"
