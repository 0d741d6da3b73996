"""Finds the results that a task has written for erased keys in one output topic, and has the nodes remove them.

When a key is erased from an app's input, the app's results with that key have to go too (`forgetting`). The task's
state does not say which results exist, since it may have discarded their windows long ago. So the output is read:

1. `find_own` finds the erased keys for which the task has written a record. It knows its records by their producer id.
2. `find_rows` reads all writers' records with these keys. It finds the rows that are present, and the keys that other
   writers use too. Removal works by key, so it would also destroy those writers' records.
3. `withdrawals` gives the records that delete the rows, so that readers of a table or a compacted topic learn of it.
4. `remove` has the records taken off the disks: by compaction in a compacted topic, and else by an erasure.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from functools import partial

from zbroker.client.batch_records import records_of
from zbroker.client.records import Record
from zbroker.formats.row_versions import key_row, replaced_in, row_in
from zbroker.protocol import messages
from zbroker.protocol.batch import NO_PRODUCER
from zbroker.protocol.chunks import Batch
from zbroker.protocol.erasures import make_erasure
from zbroker.protocol.restored_writers import writer_of
from zbroker.streams.task.outbox import Outputs
from zbroker.streams.task.partition import RemotePartition
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.task.withdrawals import Row, withdrawals

Ends = tuple[tuple[int, int], ...]
"""The end offset and the leader epoch of each partition of a topic."""


class ErasedResults:
    """The search for the records of erased keys in one output topic, and what it has found.

    Args:
        kind: the kind of table that the task writes there, or empty.

    Attributes:
        own: the keys of which the task has written a record.
        foreign: the keys that have a value from another writer, or from a writer without an id.
    """

    def __init__(self, scheduler: Scheduler, topic: messages.Topic, kind: bytes) -> None:
        self.topic = topic
        self.own: set[bytes] = set()
        self.foreign: set[bytes] = set()
        self.is_compacted = topic.settings["cleanup"] != "delete"
        self.is_table = bool(kind)
        self.takes_withdrawals = self.is_compacted or self.is_table
        self._scheduler = scheduler
        self._kind = kind
        self.partitions = [RemotePartition(scheduler, topic, one.partition) for one in topic.partitions]
        self._rows: list[dict[bytes, Row]] = [{} for _ in self.partitions]
        self._checked = [0] * len(self.partitions)

    async def find_own(
        self, writers: Collection[int], numbers: Collection[int], is_erased: Callable[[bytes], object]
    ) -> None:
        """Adds to `own` the erased keys for which the task has written records.

        Like `find_rows`, it waits for other writers' open transactions, since results may lie behind them.

        Args:
            writers: the task's producer ids.
            numbers: the partitions to which the task may have written.
        """

        def take(batch: Batch) -> None:
            if writer_of(batch.header) in writers:
                self.own.update(filter(is_erased, {one.key for one in batch.records(0)[1] if one.key is not None}))

        for number in numbers:
            ends = await self.partitions[number].offsets()
            await self.partitions[number].read(ends.log_start_offset, ends.offset, take)

    async def find_rows(self, writers: Collection[int]) -> Ends:
        """Reads the records with `own` keys since the last call, from all writers. Returns the ends it has reached.

        Args:
            writers: the ids whose records count as the task's own.
        """

        def take(number: int, batch: Batch) -> None:
            if self.own.isdisjoint(one.key for one in batch.records(0)[1]):
                return
            writer = writer_of(batch.header)
            for record in records_of(batch, self.topic.name, number, self._checked[number]):
                if record.key in self.own:
                    self._update_rows(record, self._rows[number])
                    if record.value is not None and (writer == NO_PRODUCER or writer not in writers):
                        self.foreign.add(record.key)

        reached = []
        for number, partition in enumerate(self.partitions):
            ends = await partition.offsets()
            first = max(self._checked[number], ends.log_start_offset)
            await partition.read(first, ends.offset, partial(take, number))
            self._checked[number] = ends.offset
            reached.append((ends.offset, ends.leader_epoch))
        return tuple(reached)

    def _update_rows(self, record: Record, rows: dict[bytes, Row]) -> None:
        """Applies a record to the present rows of its partition."""
        if self.is_compacted:
            name = key_row(record.key)
            rows[name] = Row(name if self._kind else b"", record.key, record.timestamp, self._kind)
            if record.value is None:
                del rows[name]
        elif self._kind and (row := row_in(record.headers)):
            rows[row] = Row(row, record.key, record.timestamp, self._kind)
            for removed in replaced_in(record.headers):
                rows.pop(removed, None)

    def withdrawals(self, keys: Collection[bytes]) -> Iterator[Outputs]:
        """Yields the outputs that withdraw the present rows of some keys, each small enough for a commit."""
        for partition, rows in zip(self.partitions, self._rows, strict=True):
            for batch in withdrawals(self.topic, [row for row in rows.values() if row.key in keys]):
                yield {partition.name: [batch]}

    async def remove(self, keys: Collection[bytes], ends: Ends) -> None:
        """Has the records of some keys removed from the disks. Without compaction, only an erasure can do that."""
        if self.is_compacted:
            await compact(self._scheduler, self.topic, ends)
            return
        erasure = make_erasure(self._scheduler.host.new_nonce().hex(), ends, keys, salt=self.topic.topic_id)
        await self._scheduler.request(
            messages.EraseRecords(name=self.topic.name, topic_id=self.topic.topic_id, erasure=erasure)
        )


async def compact(scheduler: Scheduler, topic: messages.Topic, ends: Ends) -> None:
    """Has a topic compacted up to some ends."""
    erasure_id = scheduler.host.new_nonce().hex()
    await scheduler.request(
        messages.CompactTopic(name=topic.name, topic_id=topic.topic_id, erasure_id=erasure_id, ends=ends)
    )
