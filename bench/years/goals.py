"""The names of the figures, and the goals for a long history."""

from __future__ import annotations

from bench.harness.goals import Goal, Goals

SCENARIO = "years"
OWN, POSTGRES, CHECKOUT = "zbroker", "postgres", "earlier"
SYSTEMS = {OWN: "zbroker", POSTGRES: "PostgreSQL", CHECKOUT: "zbroker 0.25.1"}
EARLIER_COMMIT = "644840c5"

QUERY, VIEW, DAILY, PORT = AGAIN = (
    "a repeated query",
    "a view's restart",
    "a daily view's restart",
    "the port's restart",
)
OLDEST, NEWEST, MINUTES = FEW = "the first five rows", "the newest five rows", "the last ten minutes"
REFRESH, MOVING = REFRESHES = "a view's refresh", "a view's refresh with a moving start"
MONTHS, KEYS = SCANS = "monthly means", "the mean by key"
CONVERSION = "a first conversion"
DAY, ALL_KEYS, ALL_TIME = PANELS = (
    "a warm panel of one key's day",
    "a warm panel of all keys",
    "a warm panel of one key",
)
HOURLY, HOURLY_SINGLY = VIEW_TOPICS = "a year of a view's rows", "a year of a view's rows, written singly"

CPU, CPU_MS, RATIO, SECONDS = "CPU s", "CPU ms", "CPU time, the short history's as 1", "s"


def as_command(scan: str) -> str:
    """Returns the case in which `zbroker query` runs a scan."""
    return f"{scan}, as a command"


GOALS = Goals(
    SCENARIO,
    *(Goal(f"{case}: CPU time at ten times the history", case, RATIO, 1.5) for case in AGAIN),
    *(Goal(f"{case}: CPU time at ten times the history", case, RATIO, 2) for case in FEW),
    *(Goal(f"{case}: CPU time at twenty times the history", case, RATIO, 1.3) for case in REFRESHES),
    *(
        Goal(f"{case}: CPU time, PostgreSQL's as 1", case, CPU, 0.5, POSTGRES)
        for scan in SCANS
        for case in (scan, as_command(scan))
    ),
    Goal(f"{CONVERSION}: CPU time, that of 0.25.1 as 1", CONVERSION, CPU, 1.25, CHECKOUT),
    *(Goal(f"{case}: CPU time, that of 0.25.1 as 1", case, CPU_MS, 1.25, CHECKOUT) for case in PANELS),
    *(Goal(f"{case}: s until a panel is drawn after the port's restart", case, SECONDS, 3) for case in VIEW_TOPICS),
)
