"""Which of a node's logs is compacted next: one at a time, the dirtiest first, for each takes memory for its keys."""

from __future__ import annotations

from collections.abc import Iterable

from zbroker.broker.partitions.partition import Partition


class CleanerScheduler:
    """The compactions of one node; each replica is compacted for itself."""

    def __init__(self) -> None:
        self._compacting: Partition | None = None

    def on_second(self, partitions: Iterable[Partition]) -> None:
        """Begins to compact the dirtiest of these partitions, if none is being compacted."""
        if self._compacting is not None and self._compacting.log.cleaner.is_running:
            return
        compacted = [each for each in partitions if each.log.settings.compact]
        ratio, partition = max(
            ((_cleanable_ratio(each), each) for each in compacted), key=lambda pair: pair[0], default=(0.0, None)
        )
        if partition is not None and ratio > 0:
            partition.resume_ticks()
            partition.log.cleaner.start(
                partition.last_stable_offset, partition.cluster_clock.run_time, partition.replica.everyone_has_below
            )
            self._compacting = partition


def _cleanable_ratio(partition: Partition) -> float:
    """How urgently a copy is to be compacted, 0 where it is not."""
    at_work = partition.serves or partition.replica.follower is not None
    if partition.state != "open" or partition.restoring or not at_work:
        return 0.0
    return partition.log.cleaner.cleanable_ratio(
        partition.last_stable_offset, partition.cluster_clock.run_time, partition.replica.everyone_has_below
    )
