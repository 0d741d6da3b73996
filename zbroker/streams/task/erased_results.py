"""Finds a task's results of erased keys in an output topic, and has the nodes remove them."""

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


class ErasedResults:
    """The records of some keys in one output. The task's state does not tell them: it may have discarded a window.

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
        """Reads the records of some producer ids in some partitions.

        Like `find_rows`, it waits for other writers' open transactions, since results may lie behind them.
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
                    self._note(record, self._rows[number])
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

    def _note(self, record: Record, rows: dict[bytes, Row]) -> None:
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
