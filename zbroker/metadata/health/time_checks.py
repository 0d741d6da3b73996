"""The checks for clocks that differ, and for apps that drop late records. `checks` has their table."""

from __future__ import annotations

from collections.abc import Iterator

from zbroker._util.text import command_line
from zbroker.metadata.health.node_checks import NodeFacts
from zbroker.metadata.health.problem import Problem
from zbroker.metadata.health.queue_checks import NAMED_MAX

CLOCK_DIFFERENCE_MAX_MS = 60_000


def clocks_differ(facts: NodeFacts) -> Iterator[Problem]:
    """Yields a problem if this node's clock is behind that of another node. No node knows which clock is right.

    A delayed handshake makes its sender's clock seem behind, but never ahead. So only the node that is behind reports.
    """
    ahead = [
        f"{_describe(lead)} behind that of {node}"
        for node, lead in sorted(facts.clock_leads.items())
        if lead > CLOCK_DIFFERENCE_MAX_MS
    ]
    if ahead:
        yield Problem(
            "",
            f"the clock of {facts.node} is {' and '.join(ahead)}. Programs on the machine with the wrong clock give "
            "records wrong times, so apps may drop records as late. Set that clock, and give all machines a time "
            "server",
        )


def _describe(ms: int) -> str:
    for unit, size in (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000)):
        if ms >= 2 * size:
            return f"{round(ms / size):,} {unit}"
    return f"{round(ms / 1000)} seconds"


def app_drops_late(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the apps that keep dropping late records."""
    for app in facts.dropping_apps[:NAMED_MAX]:
        yield Problem(
            app,
            f"the app {app} keeps dropping records as late, so its results lack them. Its log names the records. Check "
            "the senders' clocks, wait longer with grace= or allowed_lateness=, or keep the records with late=",
            command_line("app show", app),
        )
    if unnamed := facts.dropping_apps[NAMED_MAX:]:
        yield Problem("", f"further apps keep dropping records as late, such as {unnamed[-1]}")
