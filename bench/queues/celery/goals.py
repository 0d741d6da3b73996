"""The names of the figures, the goals of Celery on zbroker, and whether results meet them."""

from __future__ import annotations

from collections.abc import Iterator

from bench.harness.results import Results
from bench.mqtt.goals import Goal

SCENARIO = "celery"
OWN, FLUSHED, UNFLUSHED = "zbroker", "redis", "redis-unflushed"
SYSTEMS = {OWN: "zbroker", FLUSHED: "Redis, `appendfsync always`", UNFLUSHED: "Redis, `appendfsync no`"}
DEFAULTS, ACKS_LATE = SETTINGS = "default settings", "`task_acks_late`"

EFFICIENCY, BACKLOG = "a stream, tasks for each CPU second", "a backlog, tasks for each CPU second"
RATE, LATENCY = "a stream, tasks/s", "a lone task, median ms"
IDLE_S = 20
POLLS, IDLE_CPU = f"idle, requests for tasks in {IDLE_S} s", "idle, CPU ms a second"
POLLS_MAX = 3
"""A request waits in the node for a third of the lease, which is 10 s. So many of these can begin in `IDLE_S`."""

GOALS = tuple(
    goal
    for case in SETTINGS
    for goal in (
        Goal(f"{case}: {EFFICIENCY}, the flushing Redis's as 1", case, EFFICIENCY, 1, FLUSHED),
        Goal(f"{case}: {BACKLOG}, the flushing Redis's as 1", case, BACKLOG, 1, FLUSHED),
        Goal(f"{case}: median latency, the flushing Redis's as 1", case, LATENCY, 1.5, FLUSHED),
        Goal(f"{case}: an idle worker's requests for tasks in {IDLE_S} s", case, POLLS, POLLS_MAX),
    )
)


def measured(results: Results) -> Iterator[tuple[Goal, float]]:
    """Yields each goal whose figures the results have, with the value that its limit applies to."""
    for goal in GOALS:
        medians = {row.system: row.median for row in results.of(SCENARIO, goal.case, goal.metric)}
        divisor = medians.get(goal.peer) if goal.peer else 1
        if OWN in medians and divisor:
            yield goal, medians[OWN] / divisor
