"""Empties a partition of an app's output, and keeps its topic's settings, schema and readers.

SQL tables, archives, pages and other apps have copies of a table's rows, which a deletion of records would not reach.
So each row is withdrawn first, and only these withdrawals stay. A reader may be behind and miss deleted records, so
even a row that is already absent is withdrawn again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

from zbroker._util.text import command_line
from zbroker.client.batch_records import records_of
from zbroker.errors import InvalidApp
from zbroker.formats.row_versions import ROW_HEADER, TABLE_HEADER, kind_in, replaced_in, replaces_header, row_in
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch, read_header, set_producer
from zbroker.protocol.chunks import Batch
from zbroker.streams.task.partition import RemotePartition, max_batch
from zbroker.streams.task.scheduler import Scheduler

WITHDRAWALS_AT_ONCE = 2000
VOID = 0
"""The `removed_until` of an emptied partition. No period lacks its deleted records, since they are computed again."""


class Output:
    """One partition of an output topic.

    Args:
        stays_table: whether the program writes the topic with `.to_table()`. If not, the withdrawals must not make
            readers take the topic for a table.

    Attributes:
        count: how many records with a value `inspect` has found.
        writers: the producer ids of these records.
        has_only_table_rows: whether all records are from `.to_table()`.
    """

    def __init__(self, topic: messages.Topic, number: int, *, stays_table: bool) -> None:
        self.topic = topic
        self.count = 0
        self.writers: set[int] = set()
        self.has_only_table_rows = True
        self._number = number
        self._stays_table = stays_table
        self._offsets = range(0)
        self._rows: dict[bytes, tuple[bytes | None, int, bytes]] = {}
        """The key, the timestamp and the kind of table of each row, by its id."""

    @property
    def is_empty(self) -> bool:
        """Whether `inspect` has found nothing to delete."""
        return not self._offsets

    async def inspect(self, writers: Collection[int], scheduler: Scheduler) -> None:
        """Reads the partition. Raises `InvalidApp` at a record that is not from one of some producer ids."""
        partition = RemotePartition(scheduler, self.topic, self._number)
        ends = await partition.offsets()
        self._offsets = range(ends.log_start_offset, ends.offset)
        if ends.high_watermark < ends.offset:  # an open transaction, which no app has
            raise self._foreign(ends.high_watermark)
        await partition.read(ends.log_start_offset, ends.offset, lambda batch: self._take(batch, writers))

    def _take(self, batch: Batch, writers: Collection[int]) -> None:
        for record in records_of(batch, self.topic.name, self._number, self._offsets.start):
            if batch.header.producer_id not in writers:
                raise self._foreign(record.offset)
            if record.value is not None:
                self.count += 1
                self.writers.add(batch.header.producer_id)
            if (kind := kind_in(record.headers)) and (row := row_in(record.headers)):
                self._rows |= dict.fromkeys((row, *replaced_in(record.headers)), (record.key, record.timestamp, kind))
            else:
                self.has_only_table_rows = False

    def _foreign(self, offset: int) -> InvalidApp:
        name = self.topic.name
        return InvalidApp(
            f"nothing shows that this app has written offset {offset} of {name}/{self._number}, so --afresh does not "
            f"empty that topic; give the app another output, or if no record there is needed, run "
            f"`{command_line('topic delete-records', name, before='latest')}` first"
        )

    async def empty(self, producer_id: int, scheduler: Scheduler) -> None:
        """Withdraws the rows that `inspect` has found, and deletes the records that it has read."""
        partition = RemotePartition(scheduler, self.topic, self._number)
        rows = list(self._rows)
        sequence = 0
        for first in range(0, len(rows), WITHDRAWALS_AT_ONCE):
            for batch in self._withdrawals(rows[first : first + WITHDRAWALS_AT_ONCE]):
                set_producer(batch, producer_id, 0, sequence)
                await partition.append(batch)
                sequence += read_header(batch).span
        if self._offsets:
            place: dict[str, Any] = {
                "topic": self.topic.name,
                "topic_id": self.topic.topic_id,
                "partition": self._number,
            }
            await scheduler.request(
                messages.DeleteRecords(**place, before_offset=self._offsets.stop, removed_until=VOID)
            )

    def _withdrawals(self, rows: Sequence[bytes]) -> Iterator[bytearray]:
        """Yields the batches that withdraw some rows."""
        times = [self._rows[row][1] for row in rows]
        records: list[Any] = []
        for row in rows:
            key, time, kind = self._rows[row]
            headers = [(ROW_HEADER, row), replaces_header([row])]
            if self._stays_table:
                headers.append((TABLE_HEADER, kind))
            records.append((time - times[0], key, None, headers))
        batch = encode_batch(records, base_timestamp=times[0], max_timestamp=max(times), with_crc=False)
        middle = len(rows) // 2
        if len(batch) <= max_batch(self.topic) or not middle:
            yield batch
        else:
            yield from self._withdrawals(rows[:middle])
            yield from self._withdrawals(rows[middle:])
