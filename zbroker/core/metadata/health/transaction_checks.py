"""Finds transactions that have been unfinished for long.

Readers of a partition get no record behind an open transaction, so one forgotten producer stops them all. The check
runs at the transactions' coordinator, since only that knows their ids. The table in `checks` makes its problems
findings.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.base.text import command_line
from zbroker.base.units import format_duration
from zbroker.core.metadata.health.node_checks import NodeFacts
from zbroker.core.metadata.health.problem import Problem
from zbroker.core.metadata.health.queue_checks import NAMED_MAX

LONG_MS = 10_000


def long_transaction(facts: NodeFacts) -> Iterator[Problem]:
    """The oldest transactions that have been unfinished for long."""
    for age, name, state, timeout, topics in sorted(facts.transactions, reverse=True)[:NAMED_MAX]:
        if age >= LONG_MS:
            more = f" and {len(topics) - 3} more" if len(topics) > 3 else ""
            held = f"readers of {', '.join(topics[:3])}{more}" if topics else "its groups"
            until = f"its producer ends it, or its timeout of {format_duration(timeout)} does"
            yield Problem(
                name,
                f"the transaction of {name!r} began {format_duration(age // 1000 * 1000)} ago and is {state}: it holds "
                f"back {held} until {until if state == 'open' else 'all its partitions and groups can be written'}",
                command_line("transaction abort" if state == "open" else "transaction describe", name),
            )
