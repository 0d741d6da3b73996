"""Remembers what a sink without positions of its own, such as a socket, has got during this run of the bridge.

The source may be replaced under a running bridge: it is restored from a backup, created again, or its node comes back
from an old disk image. The consumer's offsets then stand for other records, and this module decides where to go on.
Such a sink may pass on commands to a machine, so repeating is worse than skipping. After a restore or an old disk image
it gets only the records that are known to be new, and a warning says that others may be missing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from time import time

from zbroker.client.admin.admin import Admin
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.positions import Position, Verdict, digest_of, verify
from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.outbound.resuming import find_open_topic

_place_of = attrgetter("topic", "partition")
_timestamp_of = attrgetter("timestamp")


class DeliveredPositions:
    """Remembers the last record that the sink has got of each partition."""

    def __init__(self, job: BridgeRun, admin: Admin) -> None:
        self._job = job
        self._admin = admin
        self._last: dict[tuple[str, int], Record] = {}
        self._newest = int(time() * 1000)
        """Only a record with a later timestamp is known to be new."""
        self._old_offsets: dict[TopicPartition, int] = {}
        """For partitions whose topic has been replaced: how far the old topic was read."""

    def note(self, records: Sequence[Record]) -> None:
        """Takes note of records that the sink is done with."""
        self._last.update(zip(map(_place_of, records), records, strict=True))
        self._newest = max(self._newest, max(map(_timestamp_of, records)))

    def note_replacement(self, tp: TopicPartition, offset: int) -> None:
        """Takes note that a partition, which was read up to an offset, belongs to another topic by now."""
        self._old_offsets[tp] = offset

    def forget(self, tp: TopicPartition) -> None:
        """Drops what is known of a partition."""
        self._last.pop(tp, None)
        self._old_offsets.pop(tp, None)

    def starts(
        self, partitions: Sequence[TopicPartition], offsets: Mapping[TopicPartition, int]
    ) -> dict[TopicPartition, int]:
        """Returns the partitions that have to go on elsewhere than at the consumer's offsets, and where."""
        known = [tp for tp in partitions if tp in self._old_offsets or (tp in self._last and tp in offsets)]
        topics = {name: find_open_topic(self._admin, name) for name in sorted({tp.topic for tp in known})}
        starts = {}
        for tp in known:
            history = PartitionHistory(self._admin, topics[tp.topic], tp.partition)
            if tp in self._old_offsets:
                starts[tp] = self._start_in_new_topic(history, self._old_offsets[tp])
            elif (offset := self._start_in_same_topic(history, self._last[tp], offsets[tp])) is not None:
                starts[tp] = offset
        for tp in starts:
            self.forget(tp)
        return starts

    def _start_in_new_topic(self, history: PartitionHistory, old_offset: int) -> int:
        place = f"{history.topic.name}/{history.partition}"
        if not history.lineage.is_restored:
            self._job.warn(f"the topic of {place} was deleted and created again; the bridge reads it from its start")
            return history.start
        *_, backup_end, _ = history.lineage.shared_ends.values()
        offset = min(old_offset, backup_end, history.end)
        self._job.warn(f"{place} was restored from a backup; the bridge goes on at offset {offset}")
        return offset

    def _start_in_same_topic(self, history: PartitionHistory, last: Record, next_offset: int) -> int | None:
        position = Position(history.topic.topic_id, last.offset + 1, digest_of(last), last.timestamp)
        verdict = verify(position, history)
        if verdict not in (Verdict.DIFFERENT, Verdict.COMPACTED):
            return None
        end = min(next_offset, position.offset, history.end)
        offset = end
        for record in history.records_before(end):
            if record.timestamp <= self._newest:
                break
            offset = record.offset
        if verdict is Verdict.COMPACTED and offset == end:
            return None
        self._job.warn(
            f"{last.topic}/{last.partition} has lost records that {self._job.settings.sink} has got, as when a node "
            f"comes back from an old disk image; the bridge goes on at offset {offset}. New records before that "
            "offset are skipped if their timestamps are old, as from a clock that was not set"
        )
        return offset
