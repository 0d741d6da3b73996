"""Counts the records that did not fit their topic's schema at this node, for the finding `schema_violations`.

Such a record is called a *misfit* here. The counts are kept for each writer, with the key and the cause of a recent
misfit, so that the operator can find the faulty device. They are only in memory, apart from what `to_save` returns.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.metadata.health.node_checks import TopicViolations, WriterViolations
from zbroker.core.metadata.state import ClusterState
from zbroker.protocol.messages import TopicSchema
from zbroker.protocol.violation import Violation

REMEMBERED_MS = 3_600_000
"""How long a writer is named after its last misfit."""
WRITERS_MAX = 100
"""The writers that are remembered for each topic."""
KEY_BYTES_SHOWN = 80


class SavedViolations(msgspec.Struct, frozen=True):
    """A topic's misfits for a restarted node. Each writer has the age of its last misfit in ms."""

    topic_id: str
    schema: TopicSchema
    count: int
    writers: list[tuple[int, WriterViolations]]


class _Topic:
    """The misfits under one schema. `writers` has the time of each one's last misfit, and the latest comes last."""

    def __init__(self, schema: TopicSchema) -> None:
        self.schema = schema
        self.count = 0
        self.writers: dict[str, tuple[int, WriterViolations]] = {}


class SchemaViolations:
    """The recent misfits of each topic. They are forgotten when the topic's schema changes."""

    def __init__(self) -> None:
        self._topics: dict[str, _Topic] = {}

    def add(
        self,
        partition: Partition,
        schema: TopicSchema,
        writer: str,
        count: int,
        key: bytes | None,
        violation: Violation,
    ) -> None:
        """Counts the misfits of one batch. `key` and `violation` are those of the first."""
        topic = self._topics.get(partition.topic_id)
        if topic is None or topic.schema != schema:
            topic = _Topic(schema)
            self._topics[partition.topic_id] = topic
        topic.count += count
        if writer in topic.writers:
            count += topic.writers.pop(writer)[1].records
        shown_key = (key or b"")[:KEY_BYTES_SHOWN].decode(errors="replace")
        topic.writers[writer] = (partition.now, WriterViolations(writer, count, shown_key, str(violation)))
        if len(topic.writers) > WRITERS_MAX:
            del topic.writers[next(iter(topic.writers))]

    def to_save(self, now: int) -> list[SavedViolations]:
        """Returns the misfits of all topics."""
        return [
            SavedViolations(
                topic_id, topic.schema, topic.count, [(now - at, one) for at, one in topic.writers.values()]
            )
            for topic_id, topic in self._topics.items()
        ]

    def restore(self, violations: Iterable[SavedViolations], saved_at: int) -> None:
        """Takes over the misfits that were saved at that monotonic time."""
        for saved in violations:
            topic = _Topic(saved.schema)
            topic.count = saved.count
            topic.writers = {one.writer: (saved_at - age, one) for age, one in saved.writers}
            self._topics[saved.topic_id] = topic

    def reports(self, state: ClusterState, now: int) -> list[TopicViolations]:
        """Returns the topics with recent misfits, and forgets the others."""
        found = []
        for topic_id, topic in list(self._topics.items()):
            topic.writers = {name: last for name, last in topic.writers.items() if now - last[0] < REMEMBERED_MS}
            present = state.topics.get(topic_id)
            if present is None or present.schema != topic.schema or not topic.writers:
                del self._topics[topic_id]
                continue
            writers = [writer for _, writer in reversed(topic.writers.values())]
            found.append(TopicViolations(present.name, topic.schema.mode == "refuse", topic.count, writers))
        return sorted(found)
