"""The names of the figures, and the goals of views."""

from __future__ import annotations

from bench.harness.goals import Goal, Goals

SCENARIO = "views"
SECONDS = 3.0
"""The length of a run that may be published."""
VIEW, POSTGRES, APP = "zbroker", "postgres", "app"
SYSTEMS = {VIEW: "view", POSTGRES: "bridge and PostgreSQL", APP: "stream app"}

COUNT, JOIN, MINUTES = LATENCIES = "latency of a count", "latency of a join", "latency of minute means"
HISTORY, RESTART, MEMORY, IDLE = "history", "restart", "memory", "idle"

MEDIAN, TAIL = "p50 ms", "p95 ms"
SHORT_CPU, LONG_CPU, SLOWDOWN = "CPU ms of a refresh", "CPU ms with ten times the history", "ratio of these"
PRESENT = "s until the present hour is up to date"
PEAK, COPY = "highest resident MiB", "MiB of the copy"
MEMORY_GROWTH, COPY_GROWTH = "memory, last third over middle third", "copy, last third over middle third"
BUSY, WRITTEN = "% of a core", "records written"

GOALS = Goals(
    SCENARIO,
    *(Goal(f"{case}: median, ms", case, MEDIAN, 500) for case in LATENCIES),
    *(Goal(f"{case}: median, PostgreSQL's as 1", case, MEDIAN, 0.5, POSTGRES) for case in LATENCIES),
    Goal("ten times the history: a refresh's CPU time, the short history's as 1", HISTORY, SLOWDOWN, 1.25),
    Goal("a restart: until the present hour is up to date, s", RESTART, PRESENT, 10),
    Goal("ten views: memory, MiB", MEMORY, PEAK, 400),
    Goal("ten views: memory in the last third, the middle third's as 1", MEMORY, MEMORY_GROWTH, 1.1),
    Goal("ten views: the copy in the last third, the middle third's as 1", MEMORY, COPY_GROWTH, 1.25),
    Goal("idle: % of a core", IDLE, BUSY, 1),
    Goal("idle: records written", IDLE, WRITTEN, 0),
)
