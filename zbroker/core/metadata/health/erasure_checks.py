"""The check of erasures whose bytes should have left the disks by now. `checks` has its row."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice
from shlex import quote

from zbroker.core.metadata.health.node_checks import NAMES_SHOWN, NodeFacts
from zbroker.core.metadata.health.problem import Problem


def erasure_pending(facts: NodeFacts) -> Iterator[Problem]:
    """A replica makes no progress in removing erased records, or a group keeps the tombstones of erased keys."""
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
