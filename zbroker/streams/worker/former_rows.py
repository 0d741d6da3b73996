"""Withdraws the rows that a reset or replaced pipeline has left in a table, before a pipeline computes it again.

A table is the topic that `.to_table()` writes. Readers show the newest version of each row, until a *withdrawal* record
removes the row. A new program may not write all the old rows again, for example because it has a stricter filter, and
these would stay for ever. So the table is read, and each present row whose newest version has the producer id of one of
the app's earlier tasks gets a withdrawal. No record is deleted, and other writers' rows stay.

Workers may start together, and a faster one may already be writing new rows. So withdrawals are appended only if the
partition still ends where this worker has stopped reading. After a `Conflict`, it reads on and tries again. A
withdrawal therefore never removes a newly computed row.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from zbroker.client.batch_records import records_of
from zbroker.errors import Conflict
from zbroker.formats.row_versions import key_row, kind_in, replaced_in, row_in
from zbroker.protocol.batch import read_header
from zbroker.protocol.chunks import Batch
from zbroker.protocol.restored_writers import writer_of
from zbroker.streams.task.partition import RemotePartition, partitions_of
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.task.withdrawals import Row, withdrawals
from zbroker.streams.topology import Pipeline
from zbroker.streams.worker.own_records import task_writers


async def withdraw_rows(pipeline: Pipeline, writers: Collection[int], scheduler: Scheduler) -> int:
    """Withdraws some producer ids' rows from a pipeline's table. Returns how many rows of other pipelines remain."""
    remaining: list[int] = []
    for partition in await partitions_of(scheduler, [str(pipeline.output)]):
        remaining += await _TablePartition(partition, pipeline.table).withdraw(writers)
    logs = [stage.commit_log for stage in pipeline.stages]
    own = await task_writers(logs, scheduler) if remaining else []
    return sum(writer not in own for writer in remaining)


class _TablePartition:
    """The present rows in one partition of a table."""

    def __init__(self, partition: RemotePartition, kind: bytes) -> None:
        self._partition = partition
        self._kind = kind
        self._offset = 0
        self._rows: dict[bytes, tuple[int, Row]] = {}
        """By its id, each row with the producer id of its newest version."""

    async def withdraw(self, writers: Collection[int]) -> list[int]:
        """Withdraws the rows of some producer ids. Returns the producer id of each other row."""
        while True:
            await self._read_to_end()
            with suppress(Conflict):
                await self._append([row for writer, row in self._rows.values() if writer in writers])
                return [writer for writer, _ in self._rows.values() if writer not in writers]

    async def _read_to_end(self) -> None:
        ends = await self._partition.offsets()
        end = min(ends.offset, ends.high_watermark)
        self._offset = max(self._offset, ends.log_start_offset)
        await self._partition.read(self._offset, end, self._take)
        self._offset = end

    def _take(self, batch: Batch) -> None:
        for record in records_of(batch, self._partition.topic.name, self._partition.number, self._offset):
            if name := row_in(record.headers):
                row = Row(name, record.key, record.timestamp, kind_in(record.headers) or self._kind)
                self._rows[name] = writer_of(batch.header), row
            elif record.key is not None:  # another program has set or deleted the key
                self._rows.pop(key_row(record.key), None)
            for removed in replaced_in(record.headers):
                self._rows.pop(removed, None)

    async def _append(self, rows: list[Row]) -> None:
        end = self._offset
        for batch in withdrawals(self._partition.topic, rows):
            await self._partition.writer().append(batch, expected_end_offset=end)
            end += read_header(batch).span
