"""Finds the places where erased records may still exist, so that an operator knows that an erasure is not complete.

There are three such places:

- A *copy*, which is what a bridge, a view or an app has made of the records, until its program has removed them too.
- The disk of a replica that is down, or makes no progress in rewriting its segments.
- The tombstones of a compacted topic, which have the keys, and stay until every consumer group has read them.

The table in `checks` makes these problems findings.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice
from shlex import quote

from zbroker.core.metadata.health.node_checks import NAMES_SHOWN, NodeFacts
from zbroker.core.metadata.health.problem import Problem

COPIES_SHOWN = 50
"""The most copies that one node names. Its findings have to fit into the message that it sends to the other nodes."""


def erasure_pending(facts: NodeFacts) -> Iterator[Problem]:
    """A copy has not followed an erasure, a replica makes no progress, or a group keeps erased keys' tombstones."""
    for topic, group, copy in facts.lagging_copies[:COPIES_SHOWN]:
        advice = "It follows when it runs; if it is gone for good, delete its group"
        yield Problem(
            f"{topic} in {group}",
            f"the {copy.kind} {copy.name} has not followed an erasure of {topic}"
            + (f": {copy.obstacle}" if copy.obstacle else f". {advice}"),
            "" if copy.obstacle else f"zbroker group describe {quote(group)}",
        )
    if (more := len(facts.lagging_copies) - COPIES_SHOWN) > 0:
        yield Problem(f"copies on {facts.node}", f"{more:,} more copies have not followed an erasure")
    replicas = groupby(facts.overdue_erasures, lambda each: each[:2])
    for (topic, node), causes in islice(replicas, NAMES_SHOWN):
        yield Problem(
            f"{topic} on {node}",
            f"{node} still has erased records of {topic} on its disk: {next(causes)[2]}. No reader gets them, and the "
            "node removes them once that is solved",
        )
    for topic, group in facts.held_erasures[:NAMES_SHOWN]:
        yield Problem(
            f"{topic} for {group}",
            f"erased keys may still be in the tombstones of {topic}, because group {group} has not read these. Start "
            "the group's consumers, or delete the group if nobody uses it",
            f"zbroker group describe {quote(group)}",
        )
