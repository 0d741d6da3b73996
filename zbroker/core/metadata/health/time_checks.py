"""Finds clocks that differ, on nodes or on devices with an outbox, and stream apps that drop records as late.

These belong together: a wrong clock gives records wrong timestamps, and an app drops a record whose window is already
gone. Neither fails visibly, so results would silently lack records. Nodes learn each other's time from the *handshakes*
that they exchange every few seconds. The table in `checks` makes these problems findings.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.base.text import command_line
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.core.metadata.health.problem import Problem
from zbroker.core.metadata.health.queue_checks import NAMED_MAX
from zbroker.protocol.timestamps import CLOCK_DIFFERENCE_MAX_MS, describe_clock_lead


def clocks_differ(facts: NodeFacts) -> Iterator[Problem]:
    """Yields a problem if this node's clock is behind that of another node. No node knows which clock is right.

    A delayed handshake makes its sender's clock seem behind, but never ahead. So only the node that is behind reports.
    """
    ahead = [
        f"{describe_clock_lead(-lead)} that of {node}"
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


def outbox_clock_differs(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the users, or without keys the addresses, whose outboxes have reported a clock that differs."""
    for device in facts.outbox_clocks[:NAMED_MAX]:
        others = " Further devices of that user or address have such a clock." if device.has_others else ""
        yield Problem(
            device.owner,
            f"the outbox of {device.writer} has a clock that is {describe_clock_lead(device.lead_ms)} that of "
            f"{facts.node}, and its records keep the timestamps that the device gives them.{others} Set the clock "
            "that is wrong, and give its machine a time server",
        )
    if len(facts.outbox_clocks) > NAMED_MAX:
        yield Problem("", f"the clocks of further outboxes differ from that of {facts.node}, so check its clock first")


def app_drops_late(facts: NodeFacts) -> Iterator[Problem]:
    """Yields the apps that have lately dropped late records."""
    for app in facts.dropping_apps[:NAMED_MAX]:
        advice = "Its log names them. Check the senders' clocks, or raise history=, grace= or allowed_lateness="
        if cause := facts.late_causes.get(app):
            advice = f"One is {cause}"
        yield Problem(
            app,
            f"the app {app} has dropped records as late, so its results lack them. {advice}. To keep such records in a "
            'topic, write App(history="32MiB", late="TOPIC"). Only one run by hand with --afresh has them '
            "counted. Even then, this finding stays for up to 2 h after the last drop",
            command_line("app show", app),
        )
    if unnamed := facts.dropping_apps[NAMED_MAX:]:
        yield Problem("", f"further apps have dropped records as late, such as {unnamed[-1]}")
