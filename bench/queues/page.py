"""The part of docs/reference/benchmarks.md that is written from `bench/results/queues.json`."""

from __future__ import annotations

from pathlib import Path

from bench.harness.results import Results
from bench.queues.command import AT_MOST, CPU, RACES, SCENARIO
from bench.report.figures import RUNS_MIN, TITLES, with_spread


def rows(path: Path) -> tuple[str, list[list[str]], list[list[str]]]:
    """The conditions, a row for each worker, and one for each figure of zbroker alone."""
    results = Results.read(path)
    head, machine = results.head, results.head["machine"]
    faults = {
        "the files differed from their commit": not head["commit"],
        "it has another --scale than 1": head["scale"] != 1,
        "a measurement failed or was skipped": results.failed or results.skipped,
        f"a figure has fewer than {RUNS_MIN} runs": any(len(row.values) < RUNS_MIN for row in results.rows),
        "a figure is missing": len(results.rows) < 3 * sum(map(len, RACES.values())) + len(AT_MOST),
    }
    if reasons := [reason for reason, applies in faults.items() if applies]:
        raise SystemExit(f"{path} cannot be published: {'; '.join(reasons)}.")
    races = []
    for case, contenders in RACES.items():
        costs = results.of(SCENARIO, case, CPU)
        peer = next(row for row in costs if row.system == contenders[1].system)
        for cost, rate in zip(costs, results.of(SCENARIO, case, "jobs/s"), strict=True):
            worker = f"{TITLES[cost.system].removesuffix(' Streams')}, `{cost.client}`"
            races.append([case, worker, with_spread(rate), with_spread(cost), f"{peer.median / cost.median:.1f}"])
    alone = [[f"{row.case}, {row.metric}", with_spread(row)] for row in results.rows if row.case in AT_MOST]
    versions = "; ".join(f"{name} {text}" for name, text in head["versions"].items() if name != "zbroker")
    conditions = (
        f"`python -m bench queues` measured commit `{head['commit']}` on {head['date'].split()[0]}: "
        f"{machine['cores']} cores ({machine['cpu']}), Python {machine['python']}. The peers: {versions}.\n"
    )
    return conditions, races, alone
