"""Merges the records of several partitions by their timestamps, in bounded memory. Pure.

Each partition keeps its own order, so a record that is older than the record before it follows that record at once.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Collection, Iterable, Sequence

from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.early_buffer import size_of

READ_AHEAD_BYTES = 32 << 20
"""Is divided among the partitions."""
READ_AHEAD_RECORDS = 3
"""A partition may exceed its share with so many records. With fewer, the merge would wait for each large record."""


class _Queue:
    def __init__(self) -> None:
        self.records: deque[Record] = deque()
        self.size = 0


class TimeMerge:
    """The records that were read ahead, by partition.

    The methods take `unread`, the partitions that may have further records. If such a partition has none here, its
    next record may be the earliest, and the merge waits for that record.
    """

    def __init__(self) -> None:
        self._queues: dict[TopicPartition, _Queue] = {}
        """No queue is empty."""
        self._heads: list[tuple[int, TopicPartition]] = []
        """A heap with the first timestamp of each queue."""
        self._paused: set[TopicPartition] = set()

    def __bool__(self) -> bool:
        return bool(self._queues)

    def add(self, records: Sequence[Record]) -> None:
        """Takes the records of a poll."""
        for record in records:
            queue = self._queues.get((record.topic, record.partition))  # type: ignore[call-overload]
            if queue is None:
                tp = TopicPartition(record.topic, record.partition)
                queue = self._queues[tp] = _Queue()
                heapq.heappush(self._heads, (record.timestamp, tp))
            queue.records.append(record)
            queue.size += size_of(record.key, record.value, record.headers)

    def is_waiting(self, unread: Iterable[TopicPartition]) -> bool:
        """Returns whether a partition's next record has to be read before the next record of all is known."""
        return any(tp not in self._queues for tp in unread)

    @property
    def next_timestamp(self) -> int | None:
        """The timestamp of the next record, unless the merge is waiting. None if there is no record."""
        return self._heads[0][0] if self._heads else None

    def take(self, until: float, unread: Collection[TopicPartition], count: int) -> list[Record]:
        """Removes and returns at most `count` of the next records, up to and including the timestamp `until`."""
        taken: list[Record] = []
        heads = self._heads
        is_waiting = self.is_waiting(unread)
        while not is_waiting and heads and heads[0][0] <= until and len(taken) < count:
            tp = heads[0][1]
            queue = self._queues[tp]
            record = queue.records.popleft()
            queue.size -= size_of(record.key, record.value, record.headers)
            taken.append(record)
            if queue.records:
                heapq.heapreplace(heads, (queue.records[0].timestamp, tp))
            else:
                heapq.heappop(heads)
                del self._queues[tp]
                is_waiting = tp in unread
        return taken

    def steer(self, partitions: int) -> tuple[list[TopicPartition], list[TopicPartition]]:
        """Returns the partitions to pause and the partitions to resume, given how many are read.

        A pause drops what the consumer has fetched ahead, so a partition is resumed only at half of its share.
        """
        share = READ_AHEAD_BYTES // max(1, partitions)
        full = sorted(
            tp for tp in self._queues.keys() - self._paused if self._has_enough(tp, share, READ_AHEAD_RECORDS)
        )
        low = sorted(tp for tp in self._paused if not self._has_enough(tp, share // 2, READ_AHEAD_RECORDS - 1))
        self._paused.update(full)
        self._paused.difference_update(low)
        return full, low

    def _has_enough(self, tp: TopicPartition, size: int, count: int) -> bool:
        queue = self._queues.get(tp)
        return queue is not None and queue.size >= size and len(queue.records) >= count

    def starts(self) -> dict[TopicPartition, int]:
        """Returns the offset of each partition's first record."""
        return {tp: queue.records[0].offset for tp, queue in self._queues.items()}

    def forget(self, partitions: Collection[TopicPartition]) -> None:
        """Drops the records of partitions, and that they were paused."""
        self._queues = {tp: queue for tp, queue in self._queues.items() if tp not in partitions}
        self._heads = sorted(head for head in self._heads if head[1] not in partitions)
        self._paused.difference_update(partitions)
