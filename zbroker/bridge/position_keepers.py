"""Who knows where a bridge goes on after its source has changed: the sink, or the bridge itself."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from time import monotonic, time
from typing import Literal

from zbroker import Admin, Consumer, Record, TopicPartition
from zbroker.bridge.endpoint import BridgeRun, Sink
from zbroker.bridge.resuming import find_open_topic
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.positions import Position, Verdict, digest_of, verify
from zbroker.errors import Diverged, TopicChanged

CHECK_AFTER_S = 1.0
"""Time after a loss of partitions in which a rebalance ends, or all nodes hear that their topic is deleted."""

Starts = Mapping[TopicPartition, int | Literal["earliest"]]

_place_of = attrgetter("topic", "partition")
_timestamp_of = attrgetter("timestamp")


class SinkPositions:
    """Asks a sink that stores its positions with its records."""

    def __init__(self, job: BridgeRun, sink: Sink) -> None:
        self._job = job
        self._sink = sink

    def before_poll(self, consumer: Consumer) -> None:
        """Takes note of the consumer's offsets."""

    def note(self, records: Sequence[Record]) -> None:
        """Takes note of records that the sink is done with."""

    def forget(self, tp: TopicPartition) -> None:
        """Drops what is known of a partition."""

    def on_diverged(self, tp: TopicPartition, error: Diverged, /) -> None:
        """Takes note that a partition has lost records which were read."""
        if error.details["first"] < error.details["next"]:
            self._job.diverged_at[tp] = error.details["first"]

    def on_topic_changed(self, error: TopicChanged, assigned: list[TopicPartition], /) -> list[TopicPartition]:
        """Returns the partitions that need new starts. The sink knows topics by their id, so it is asked for all."""
        self._job.warn(str(error))
        return assigned

    def starts(self, partitions: Sequence[TopicPartition], _consumer: Consumer, /) -> Starts:
        """Returns the partitions that have to go on elsewhere than at the consumer's offsets, and where."""
        with self._job.calling("sink"):
            return self._sink.starts(partitions)


class DeliveredPositions(SinkPositions):
    """Remembers each partition's last delivered record for a sink that keeps no positions, such as a socket.

    Such a sink may pass on commands. So after a restore or an old disk image it gets only the records that are known to
    be new, and a warning says that others may be missing.
    """

    def __init__(self, job: BridgeRun, sink: Sink, admin: Admin, start: object) -> None:
        super().__init__(job, sink)
        self._admin = admin
        self._last: dict[tuple[str, int], Record] = {}
        self._newest = int(time() * 1000)
        """Only a record with a later timestamp is known to be new."""
        self._old_offsets: dict[TopicPartition, int] = {}
        """For partitions whose topic has been replaced: how far the old topic was read."""
        self._offsets_before_poll: dict[TopicPartition, int] = {}
        self._read_partitions: set[TopicPartition] = set(start) if isinstance(start, dict) else set()
        self._compare_at = monotonic() + CHECK_AFTER_S  # a new consumer has no positions yet

    def before_poll(self, consumer: Consumer) -> None:
        """Tells the sink if partitions are gone, since a pattern loses a deleted topic without an error."""
        self._offsets_before_poll = consumer.position()
        self._read_partitions.update(self._offsets_before_poll)
        if len(self._read_partitions) > len(self._offsets_before_poll) and monotonic() >= self._compare_at:
            self._read_partitions = set(self._offsets_before_poll)
            self._sink.on_source_rewritten()

    def note(self, records: Sequence[Record]) -> None:
        self._last.update(zip(map(_place_of, records), records, strict=True))
        self._newest = max(self._newest, max(map(_timestamp_of, records)))

    def forget(self, tp: TopicPartition) -> None:
        self._last.pop(tp, None)
        self._old_offsets.pop(tp, None)

    def on_diverged(self, _tp: TopicPartition, error: Diverged, /) -> None:
        self._job.warn(str(error))

    def on_topic_changed(self, error: TopicChanged, _assigned: list[TopicPartition], /) -> list[TopicPartition]:
        tp = TopicPartition(error.details.get("topic", ""), error.details.get("partition", -1))
        if tp not in self._offsets_before_poll:
            return super().on_topic_changed(error, [])
        self._old_offsets[tp] = self._offsets_before_poll[tp]
        return [tp]

    def starts(self, partitions: Sequence[TopicPartition], consumer: Consumer, /) -> Starts:
        offsets = consumer.position()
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
        if starts:
            self._sink.on_source_rewritten()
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
