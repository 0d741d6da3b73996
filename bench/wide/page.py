"""The names of the figures, their goals, and the table for the terminal and for docs/reference/benchmarks.md.

All of it is read from results, whose head has each job's sizes and how its cost may grow.
"""

from __future__ import annotations

from bench.harness.goals import Goal, Goals
from bench.harness.results import Results
from bench.report.features import describe_run
from bench.report.figures import number

SCENARIO = "wide"
OWN, FLOOR = "zbroker", "floor"
SMALL, LARGE, GROWTH = "small, CPU ms", "large, CPU ms", "CPU time, the small size's as 1"
CONSTANT, LINEAR = "constant", "linear"
GROWTH_MAX = {CONSTANT: 2, LINEAR: 15}
HEADER = ["job", "sizes", "small, ms", "large, ms", "growth", "should be", "peer or floor", "its ms", "gap"]


def goal(case: str, growth: str) -> Goal:
    """Returns the limit for a job's cost at ten times the size."""
    return Goal(growth, case, GROWTH, GROWTH_MAX[growth])


def goals(results: Results) -> Goals:
    """Returns the goals of the jobs that were chosen."""
    return Goals(SCENARIO, *(goal(case, job["growth"]) for case, job in results.head["jobs"].items()))


def gap_goals(results: Results) -> Goals:
    """Returns the limits for the costs of jobs beside those of their peers."""
    limits = ((case, job.get("gap_max")) for case, job in results.head["jobs"].items())
    return Goals(SCENARIO, *(Goal(f"{case}, gap", case, LARGE, limit, FLOOR) for case, limit in limits if limit))


def faults(results: Results) -> dict[str, bool]:
    """Returns the ways in which a run can depart from the method, and whether this run does."""
    return {
        "it is of --quick": results.head["quick"],
        "it is of --case": bool(results.head["case"]),
        "a figure is missing": bool(results.skipped) or not goals(results).are_all_measured(results),
    }


def conditions(results: Results) -> str:
    """Returns a sentence on what was run, and where."""
    return f"{describe_run('wide', results)}, {results.head['versions'][OWN]}.\n"


def medians(results: Results) -> list[list[str]]:
    """Returns the table with its header, the worst gap first."""
    rows = []
    for limit, growth in goals(results).measured(results):
        job = results.head["jobs"][limit.case]
        (small,), (large, floor) = (results.of(SCENARIO, limit.case, metric) for metric in (SMALL, LARGE))
        gap = large.median / floor.median
        sizes = f"{job['size']:,} and {10 * job['size']:,} {job['unit']}"
        verdict = limit.title if limit.is_met(growth) else f"**{limit.title}: missed**"
        own = map(number, (small.median, large.median, growth))
        rows.append((gap, [limit.case, sizes, *own, verdict, floor.client, number(floor.median), number(gap)]))
    return [HEADER, *(cells for _, cells in sorted(rows, reverse=True))]
