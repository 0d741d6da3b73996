"""The figures of the commands beside `python -m bench`. Each has a file of its own."""

from __future__ import annotations

from pathlib import Path

from bench.harness.results import Results
from bench.peers.zb import Checkout
from bench.report.figures import RUNS_MIN, TITLES, with_spread
from bench.streams.trial import ENGINES

METRICS = {
    "card": ("first records s", "p50 ms", "p99 ms"),
    "gateway": ("produce: records/s", "fetch: records/s"),
    "keys": ("records/s", "p50 ms", "p99 ms"),
    "send": ("records/s", "producer's CPU µs"),
    "help": ("ms",),
    "quiet": ("CPU µs",),
    "topics": ("records/s", "CPU µs"),
    "transactions": ("commits/s",),
    "streams": ("records/s", "p50 ms", "p99 ms"),
}
"""What is published of each file."""
OWN = ("zbroker", "gateway")
SYSTEMS = {**TITLES, **{name: engine.title for name, engine in ENGINES.items()}, "gateway": "zbroker's gateway"}


def read(path: Path) -> Results:
    """A file's results; ends the program unless they are whole, and of a commit."""
    results = Results.read(path)
    if not results.head["commit"]:
        raise SystemExit(f"{path} was measured with uncommitted changes. Measure it anew.")
    if results.failed or results.head["runs"] < RUNS_MIN:
        raise SystemExit(f"{path} cannot be published: a measurement failed, or has fewer than {RUNS_MIN} runs.")
    # The nodes of `--against` are a yardstick for a change, and no peer.
    results.rows = [row for row in results.rows if row.system != Checkout.name]
    results.head["versions"].pop(Checkout.name, None)
    return results


def refuse_faults(path: Path, faults: dict[str, bool]) -> None:
    """Ends the program if any of the faults applies. Each key is the reason to show."""
    if reasons := [reason for reason, applies in faults.items() if applies]:
        raise SystemExit(f"{path} cannot be published: {'; '.join(reasons)}.")


def conditions(results: Results, published: Results) -> str:
    """The command, the commit, and what ran beside zbroker."""
    command, versions = results.head["command"].partition(" --json")[0], results.head["versions"]
    peers = "; ".join(f"{SYSTEMS[name]} {text}" for name, text in versions.items() if name not in OWN)
    commit, cpu = results.head["commit"], results.head["machine"]["cpu"]
    where = "the same commit and machine" if commit == published.head["commit"] else f"commit `{commit}` ({cpu})"
    return f"From `{command}`, on {where}{f', beside {peers}' * bool(peers)}.\n"


def lines(results: Results, metrics: tuple[str, ...]) -> list[list[str]]:
    """A table with its header: a column for each system, and a row for each case, metric and client."""
    rows = [row for row in results.rows if row.metric in metrics]
    systems = list(dict.fromkeys(row.system for row in rows))
    found: dict[str, dict[str, str]] = {}
    for row in rows:
        has_several = len(results.of(row.scenario, row.case, row.metric, row.system)) > 1
        title = row.case + f", `{row.client}`" * has_several + f", {row.metric}"
        found.setdefault(title, {})[row.system] = with_spread(row)
    body = [[title, *(cells.get(system, "") for system in systems)] for title, cells in found.items()]
    return [["case", *(SYSTEMS[system] for system in systems)], *body]
