"""Empties a partition of an app's output for `--afresh`, and keeps the topic with its settings, schema and readers.

The results of `.to_table()` are *rows*, each with an id in its headers. SQL tables, archives, web pages and other apps
have copies of these rows, and would not notice if the records were only deleted. So `empty` first appends a withdrawal
for each row, which tells readers to remove the row. It then deletes the older records, so that only the withdrawals
stay. A reader that is behind may miss an earlier withdrawal among the deleted records, so even a row that is already
absent is withdrawn again.

`inspect` comes first, and changes nothing. It refuses the partition if any record may be from another program, since
the app could not compute that record again.
"""

from __future__ import annotations

from collections.abc import Collection

from zbroker.base.text import command_line
from zbroker.client.batch_records import records_of
from zbroker.errors import InvalidApp
from zbroker.formats.row_versions import (
    is_withdrawal,
    kind_in,
    replaced_in,
    row_in,
)
from zbroker.protocol import messages
from zbroker.protocol.chunks import Batch
from zbroker.protocol.restored_writers import writer_of
from zbroker.protocol.unreadable import VOID
from zbroker.streams.task.partition import RemotePartition
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.task.withdrawals import Row, withdrawals
from zbroker.streams.worker.own_records import restore_hint


class Output:
    """One partition of an output topic.

    Args:
        kind: the kind of table that the program writes there, or empty. Without a table, readers expect neither its
            header nor null values, so only the rows of an earlier table are withdrawn.

    Attributes:
        count: how many records with a value `inspect` has found.
        writers: the producer ids of these records.
        withdraws_all: whether each record is a row that `empty` withdraws.
    """

    def __init__(self, topic: messages.Topic, number: int, kind: bytes) -> None:
        self.topic = topic
        self.count = 0
        self.writers: set[int] = set()
        self.withdraws_all = True
        self._number = number
        self._kind = kind
        self._offsets = range(0)
        self._rows: dict[bytes, Row] = {}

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
        writer = writer_of(batch.header)
        for record in records_of(batch, self.topic.name, self._number, self._offsets.start):
            # `former_rows` withdraws without an id, and older backups lack the id with which `empty` has withdrawn.
            is_own_withdrawal = batch.header.producer_id < 0 and is_withdrawal(record.headers)
            if writer not in writers and not is_own_withdrawal:
                raise self._foreign(record.offset)
            if record.value is not None:
                self.count += 1
                self.writers.add(writer)
            if (kind := kind_in(record.headers) or self._kind) and (row := row_in(record.headers)):
                for name in (row, *replaced_in(record.headers)):
                    self._rows[name] = Row(name, record.key, record.timestamp, kind if self._kind else b"")
            else:
                self.withdraws_all = False

    def _foreign(self, offset: int) -> InvalidApp:
        name = self.topic.name
        restored = restore_hint(self.topic, self._number, offset)
        return InvalidApp(
            f"nothing shows that this app has written offset {offset} of {name}/{self._number}{restored}, so --afresh "
            f"does not empty that topic; give the app another output, or if no record there is needed, run "
            f"`{command_line('topic delete-records', name, before='latest')}` first"
        )

    async def empty(self, producer_id: int, scheduler: Scheduler) -> None:
        """Withdraws the rows that `inspect` has found, and deletes the records that it has read."""
        partition = RemotePartition(scheduler, self.topic, self._number)
        writer = partition.writer(producer_id, 0)
        for batch in withdrawals(self.topic, list(self._rows.values())):
            await writer.append(batch)
        if self._offsets:
            await partition.delete_before(self._offsets.stop, removed_until=VOID)
