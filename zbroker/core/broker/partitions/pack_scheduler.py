"""Chooses which of a node's logs packs a segment next. One segment is packed at a time, and the logs take turns.

Packing saves disk space, but costs processor time and reads that the node's clients need more. So it usually runs in
the background, and yields the processor.

Packing is urgent for a log that is being copied or restored and waits for it, and for a log whose disk is nearly full.
Such a log goes first, and its packed files replace the plain ones without the usual delay. Meanwhile the encoder does
not yield the processor. Packing removes no record, so unlike retention it never waits for the controller.

A start may find thousands of old segments that do not shrink. Unless packing is urgent, it reads one of them a second.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from zbroker.core.broker.partitions.partition import Partition

SHORT_OF_DISK_SEGMENTS = 2
"""A disk is nearly full if it has no room for so many of a log's segments."""


class PackScheduler:
    """The packing of one node.

    Args:
        free_bytes: returns the disk's free space, or None if that is not known.
    """

    def __init__(self, free_bytes: Callable[[], int | None]) -> None:
        self._free_bytes = free_bytes
        self._queue: dict[Partition, None] = {}
        self._packing: Partition | None = None
        self._with_packs: dict[Partition, None] = {}
        """Spares `lacking_bytes` a look at thousands of idle partitions every second."""

    def offer(self, partitions: Iterable[Partition], now: int) -> None:
        """Queues those of the partitions that have segments to pack, and begins a segment unless one is under way."""
        for partition in partitions:
            if partition.log.packer.has_work:
                self._queue[partition] = None
            if partition.log.packer.saved_bytes:
                self._with_packs[partition] = None
        packing = self._packing
        if packing is not None and packing.log.packer.is_running:
            packing.log.packer.hurries = any(map(self._is_urgent, self._queue))
            return
        self._packing = None
        for partition in sorted(self._queue, key=self._is_urgent, reverse=True):
            del self._queue[partition]  # if it cannot begin now, it is offered again
            if self._start(partition, now):
                self._queue[partition] = None
                self._packing = partition
                return

    def on_event(self, partition: Partition, now: int) -> None:
        """Goes on with the next segment if a partition's storage request has ended the present one."""
        packer = partition.log.packer
        if partition is not self._packing or packer.is_running:
            return
        if not packer.has_looked_in_vain or any(map(self._is_urgent, self._queue)):
            self.offer((), now)

    def forget(self, partition: Partition) -> None:
        """Drops a partition that is gone."""
        self._queue.pop(partition, None)
        self._with_packs.pop(partition, None)

    def lacking_bytes(self) -> dict[str, int]:
        """Returns the room that the disk lacks to compact each packed topic, by topic id, without the topics that fit.

        Compaction writes plain segments, and needs room for one more segment while it works.
        """
        free = self._free_bytes()
        if free is None:
            return {}
        needed: dict[str, int] = {}
        for partition in self._with_packs:
            log = partition.log
            if log.packer.saved_bytes:
                needed.setdefault(partition.topic_id, min(log.settings.segment_size, log.size))
                needed[partition.topic_id] += log.packer.saved_bytes
        return {topic_id: size - free for topic_id, size in needed.items() if size > free}

    def _start(self, partition: Partition, now: int) -> bool:
        log = partition.log
        if partition.state != "open" or log.cleaner.is_running:  # an aborted compaction may still swap a segment
            return False
        log.packer.hurries = self._is_urgent(partition)
        return log.packer.start(partition.high_watermark, now)

    def _is_urgent(self, partition: Partition) -> bool:
        log, free = partition.log, self._free_bytes()
        is_short_of_disk = free is not None and free < SHORT_OF_DISK_SEGMENTS * log.settings.segment_size
        return log.packer.is_urgent or log.full or is_short_of_disk
