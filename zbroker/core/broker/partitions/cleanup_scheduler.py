"""Decides when a node's logs remove records by retention and by compaction, so that outdated settings remove nothing.

Suppose that an operator raises a topic's retention, and this node applies the metadata late. By its old settings it
would delete records that should stay. So a removal has three steps. The node first notes what its settings would
remove. It then asks the controller how far the metadata are committed, and waits until it has applied them. Finally it
removes what the settings still allow, but no more than it had noted. So it never removes a record that was committed
after the question.

A disk must not stay full for want of that answer. So a full log does not wait while there is no controller. And no log
waits while the metadata log is full, because the node needs the room to apply any answer.

One log is compacted at a time, the dirtiest first, because a compaction takes memory for its keys. Only one that
waits for its replica's time slot in an erasure lets the next begin.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.cluster.controller_service import ControllerResult
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.retention_floors import RetentionFloors
from zbroker.core.broker.partitions.unread_tombstones import UnreadTombstones
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.protocol.peer_messages import ReadIndex


class _Compaction(NamedTuple):
    """A compaction that is due, with the last stable offset and the run time at which it became due."""

    partition: Partition
    committed: int
    run_time: int


class CleanupScheduler:
    """The deletions and compactions of one node. Leaders decide on deletions, and each replica compacts for itself."""

    def __init__(
        self,
        quorum: MetadataQuorum,
        controller_channel: ControllerChannel,
        floors: RetentionFloors,
        unread_tombstones: UnreadTombstones,
    ) -> None:
        self._quorum = quorum
        self._controller_channel = controller_channel
        self._floors = floors
        self._unread_tombstones = unread_tombstones
        self._is_asking = False
        self._deletions: dict[Partition, int] = {}
        """The offsets below which logs have records to delete, for the next question."""
        self._compacting: Partition | None = None

    def on_second(self, partitions: Sequence[Partition], now: int, *, has_controller: bool) -> None:
        """Notes what these partitions have to remove, and asks the controller unless a question is under way."""
        for partition in partitions:
            start = partition.check_retention(self._floors.floor_of(partition))
            self._floors.on_retention(partition)
            if start and self._cannot_wait(partition, has_controller):
                self._delete(partition, start)
            elif start:
                self._deletions[partition] = start
        self._unread_tombstones.on_second(partitions, now)
        compaction = self._next_compaction(partitions)
        if compaction is not None and self._cannot_wait(compaction.partition, has_controller):
            self._compact(compaction)
            compaction = None
        if (self._deletions or compaction) and not self._is_asking:
            self._ask(compaction, now)

    def _cannot_wait(self, partition: Partition, has_controller: bool) -> bool:
        return bool(self._quorum.replica.log.full or (partition.log.full and not has_controller))

    def _ask(self, compaction: _Compaction | None, now: int) -> None:
        deletions, self._deletions = self._deletions, {}

        def on_caught_up(result: ControllerResult) -> None:
            self._is_asking = False
            if result.error is None:
                self._remove(deletions, compaction)

        self._is_asking = True
        # Without a timeout, since a node that is always late would otherwise never delete.
        self._controller_channel.ask(ReadIndex(), on_caught_up, now)

    def forget(self, partition: Partition) -> None:
        """Drops what is noted of a partition that is gone."""
        self._deletions.pop(partition, None)
        self._unread_tombstones.forget(partition)

    def _remove(self, deletions: dict[Partition, int], compaction: _Compaction | None) -> None:
        for partition, start in deletions.items():
            if self._has_newest_settings(partition):
                self._delete(partition, start)
        if compaction is not None and self._has_newest_settings(compaction.partition):
            self._compact(compaction)

    def _delete(self, partition: Partition, below: int) -> None:
        partition.delete_old_segments(below, self._floors.floor_of(partition))

    def _has_newest_settings(self, partition: Partition) -> bool:
        """Returns whether a partition has the applied settings. On the controller, an answer can come before them."""
        topic = self._quorum.cluster_state.topics.get(partition.topic_id)
        return topic is not None and topic.settings == partition.settings

    @property
    def _is_compacting(self) -> bool:
        if self._compacting is None:
            return False
        cleaner = self._compacting.log.cleaner
        return cleaner.is_running and not cleaner.is_waiting_for_slot

    def _next_compaction(self, partitions: Iterable[Partition]) -> _Compaction | None:
        if self._is_compacting:
            return None
        candidates = [
            _Compaction(each, each.last_stable_offset, each.cluster_clock.run_time)
            for each in partitions
            if each.log.settings.compact
        ]
        dirtiest = max(candidates, key=self._cleanable_ratio, default=None)
        return dirtiest if dirtiest is not None and self._cleanable_ratio(dirtiest) > 0 else None

    def _compact(self, compaction: _Compaction) -> None:
        partition = compaction.partition
        # An unclean election may have truncated the log since the question.
        compaction = compaction._replace(committed=min(compaction.committed, partition.last_stable_offset))
        if self._is_compacting or self._cleanable_ratio(compaction) <= 0:
            return
        partition.resume_ticks()
        partition.log.cleaner.start(compaction.committed, compaction.run_time, self._tombstones_below(partition))
        self._compacting = partition

    def _tombstones_below(self, partition: Partition) -> int:
        """Returns the offset from which followers or groups still need a partition's tombstones."""
        return min(partition.replica.everyone_has_below, self._unread_tombstones.kept_from(partition))

    def _cleanable_ratio(self, compaction: _Compaction) -> float:
        """Returns how urgent a compaction is; 0 if it is not due."""
        partition, committed, run_time = compaction
        at_work = partition.serves or partition.replica.follower is not None
        if partition.state != "open" or partition.restoring or not at_work or partition.log.eraser.is_busy:
            return 0.0
        return partition.log.cleaner.cleanable_ratio(committed, run_time, self._tombstones_below(partition))
