"""Deletes the keys of a compacted mirror whose tombstones were removed before the bridge read them.

A *mirror* is a topic into which a bridge copies another topic. Without the tombstone, it would keep a deleted key for
ever. Compaction normally keeps a tombstone until the bridge's group has read it. So this is needed only for a mirror
that was restored from a backup, or whose group was deleted.
"""

from __future__ import annotations

from zbroker.base.text import format_count
from zbroker.client.admin import erase_operations
from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.data.bridge.copy.labels import original_label
from zbroker.data.bridge.endpoint import BridgeError, BridgeRun, Stopped
from zbroker.data.bridge.outbound.absent_keys import absent_keys, describe_missed


def delete_stale_keys(
    job: BridgeRun, clients: tuple[BatchClient, BatchClient], source: PartitionHistory, sink: PartitionHistory,
    position: int,
) -> None:  # fmt: skip
    """Writes a tombstone for each key whose newest record in the sink is the copy of a record that has gone.

    Args:
        clients: of the source's cluster, and of the sink's.
        position: where the bridge goes on in the source.
    """
    if not (source.compacts and sink.compacts and source.start < position < source.end):
        return
    reply, _ = clients[0].read(source.topic, source.partition, source.end, size=1)
    if reply.tombstones_removed_below <= position:
        return
    is_own: dict[bytes, bool] = {}
    for record in sink.records_before(sink.end):
        if job.stopping.is_set():
            raise Stopped
        if record.key is not None and record.key not in is_own:
            label = original_label(record) if record.value is not None else None
            # The source may have lost other records to retention or to a restore, and those stay.
            is_own[record.key] = label is not None and label.offset >= source.start and label[:2] == (
                source.lineage.first_written_in(label.offset), source.partition,
            )  # fmt: skip
    keys = set(filter(is_own.get, is_own))
    stale = absent_keys(clients[0], source.topic, source.partition, source.start, keys, lambda key: key)
    cause = describe_missed(source.topic, source.partition)
    if stale is None:
        raise BridgeError(
            f"{cause}, and damaged records hide which keys {sink.topic.name} should have; copy the topic into a new "
            "topic with a new --group"
        )
    if stale:
        run_operation(clients[1], lambda: erase_operations.delete_keys(sink.topic, {sink.partition: stale}))
        job.say(f"{cause}; deleted {format_count(len(stale), 'key')} from {sink.topic.name}")
