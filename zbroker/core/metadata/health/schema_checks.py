"""Finds the topics whose schema has lately been violated at this node, and names the writers.

Depending on the schema's mode, records that do not fit are refused or stored. Either way, the operator might not hear
of a faulty writer otherwise. The table in `checks` makes these problems findings.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.core.metadata.health.node_checks import NodeFacts, WriterViolations
from zbroker.core.metadata.health.problem import Problem

TOPICS_SHOWN = 20
WRITERS_SHOWN = 3


def schema_violations(facts: NodeFacts) -> Iterator[Problem]:
    """The node has recently been sent records that do not fit their topic's schema."""
    for found in facts.schema_violations[:TOPICS_SHOWN]:
        action = "refused" if found.are_refused else "stored"
        records = "1 record that does" if found.records == 1 else f"{found.records:,} records that do"
        writers = [_describe(writer) for writer in found.writers[:WRITERS_SHOWN]]
        if len(found.writers) > WRITERS_SHOWN:
            writers.append(f"more from {len(found.writers) - WRITERS_SHOWN} other clients")
        yield Problem(
            found.topic,
            f"{facts.node} has {action} {records} not fit the schema of {found.topic}: {'; '.join(writers)}. "
            "Correct the writer, or the schema",
            f"zbroker schema show {found.topic}",
        )


def _describe(writer: WriterViolations) -> str:
    key = f"key {writer.key!r}, " if writer.key else ""
    return f"{writer.records:,} from {writer.writer} ({key}{writer.cause})"
