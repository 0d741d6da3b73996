"""The names of the figures, and the goals of Celery on zbroker."""

from __future__ import annotations

from bench.harness.goals import Goal, Goals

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

GOALS = Goals(
    SCENARIO,
    *(
        goal
        for case in SETTINGS
        for goal in (
            Goal(f"{case}: {EFFICIENCY}, the flushing Redis's as 1", case, EFFICIENCY, 1, FLUSHED),
            Goal(f"{case}: {BACKLOG}, the flushing Redis's as 1", case, BACKLOG, 1, FLUSHED),
            Goal(f"{case}: median latency, the flushing Redis's as 1", case, LATENCY, 1.5, FLUSHED),
            Goal(f"{case}: an idle worker's requests for tasks in {IDLE_S} s", case, POLLS, POLLS_MAX),
        )
    ),
)
