"""The names of the figures, and the goals of the SQL port."""

from __future__ import annotations

from bench.harness.goals import Goal, Goals

SCENARIO = "sql"
PORT, POSTGRES, INDEXED = "zbroker", "postgres", "indexed"
SYSTEMS = {PORT: "zbroker", POSTGRES: "PostgreSQL", INDEXED: "PostgreSQL with a second index"}

DAY, WEEK, FIRST, HISTORY = "one sensor's day", "a week's hourly means", "first answer", "history"
BURNING, FILLING = RUNAWAYS = "runaway for CPU time", "runaway for memory"
WRITES, WHERE = "disk writes", "zbroker query"

TIME, CPU = "ms", "CPU s"
COLD_RATIO, WARM_RATIO = "cold CPU time, the short history's as 1", "warm time, the short history's as 1"
ANSWERS, ERRORS, PEAK = "panels asked", "panels failed", "highest resident MiB"
REFRESH, SLOWEST = "ms of a refresh", "ms of the slowest refresh"
OPEN, IDLE = "GB a day with a dashboard", "bytes while idle"
WHERE_CPU, FROM_CPU, WHERE_RATIO = "CPU s with `where`", "CPU s with `--from`", "ratio of these"

GOALS = Goals(
    SCENARIO,
    Goal("one sensor's day: time, PostgreSQL's as 1", DAY, TIME, 0.5, POSTGRES),
    Goal("a week's hourly means: time, PostgreSQL's as 1", WEEK, TIME, 0.1, POSTGRES),
    Goal("the first answer for a day: CPU s", FIRST, CPU, 2),
    *(Goal(f"ten times the history: {metric}", HISTORY, metric, 1.25) for metric in (COLD_RATIO, WARM_RATIO)),
    *(
        Goal(f"eight panels and a {case}: {metric}", case, metric, limit)
        for case in RUNAWAYS
        for metric, limit in ((ERRORS, 0), (PEAK, 400))
    ),
    Goal("an open dashboard: GB written in a day", WRITES, OPEN, 0.1),
    Goal("idle: bytes written", WRITES, IDLE, 0),
    Goal("`zbroker query` with `where`: CPU time, that with `--from` as 1", WHERE, WHERE_RATIO, 1.3),
)
