"""Recognises records that have been copied in a circle, back to a topic that they came from.

If one bridge copies A to B and another copies B to A, each record would go round for ever. A copy's headers have a
*label* for each topic that it has come through: the topic's id, and the partition and offset there. `CircleGuard`
leaves out a record with a label of the sink, unless the sink has lost that record. `check_name_circle` finds the
circles that create a new topic in each round.
"""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.lineage import Lineage
from zbroker.client.positions import Position, Verdict, digest_of, verify
from zbroker.client.records import Record
from zbroker.client.topic_patterns import matches
from zbroker.data.bridge.copy.labels import labels
from zbroker.data.bridge.endpoint import BridgeError, BridgeRun
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.protocol import messages


def check_name_circle(settings: BridgeSettings, name: str, topics: Iterable[str]) -> None:
    """Raises `BridgeError` if a source topic's name shows that it has gone round twice, through this bridge and others.

    Each round would create a topic with a longer name, for ever. A name that shows one round may be a coincidence.

    Args:
        topics: the names in the source's cluster.
    """
    template = settings.sink.address
    if "{topic}" not in template or template == "{topic}":
        return
    sinks = {one: template.replace("{topic}", one) for one in topics if matches([settings.source.address], one)}
    for second in (one for one, sink in sinks.items() if sink in name):
        for first in (one for one, sink in sinks.items() if sink in second):
            raise BridgeError(
                f"the copies form a circle that creates ever longer names: {first!r} has come back as {second!r}, and "
                f"then as {name!r}; give the bridges patterns that do not match each other's sinks, and delete the "
                "topics that have come back"
            )


class CircleGuard:
    """Keeps from one sink the records that it has already. A record that the sink has lost may come back."""

    def __init__(self, job: BridgeRun, client: BatchClient, sink: messages.Topic) -> None:
        self._job = job
        self._client = client
        self._sink = sink
        self._topic_ids = Lineage(sink, 0).shared_ends.keys()
        self._histories: dict[int, PartitionHistory] = {}
        self._has_warned = False
        self._held = {Verdict.SAME, Verdict.COMPACTED}
        # A bridge that ends by itself may replay an archive. In a circle, expired records would come back as new.
        if not job.settings.until_end and job.settings.until is None:
            self._held.add(Verdict.DELETED)

    def has_come_back(self, record: Record) -> bool:
        """Returns whether a record is a copy of one of the sink's records. Warns of the first such record."""
        label = next((label for label in labels(record) if label.topic_id in self._topic_ids), None)
        if label is None or label.partition >= len(self._sink.partitions):
            return False
        if label.partition not in self._histories:
            self._histories[label.partition] = PartitionHistory(self._client, self._sink, label.partition)
        position = Position(label.topic_id, label.offset + 1, digest_of(record))
        if verify(position, self._histories[label.partition]) not in self._held:
            return False
        if not self._has_warned:
            self._has_warned = True
            self._job.warn(
                f"offset {record.offset} of {record.topic}/{record.partition} has come from the sink "
                f"{self._sink.name!r}, so the copies form a circle; the bridge leaves out all such records"
            )
        return True
