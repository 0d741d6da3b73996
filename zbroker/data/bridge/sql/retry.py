"""Implements `zbroker bridge --retry` for an SQL table: writes the rows of the records that were set aside.

A row gets the partition and offset of its original record. The position that is stored with it is that in the topic for
errors, so a repeated retry writes no row twice, and the running bridge's positions stay as they are.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import sqlalchemy as sa

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.endpoint import BridgeError, BridgeRun, PositionsMoved
from zbroker.data.bridge.set_aside.retry import own_misfit, read_until_end
from zbroker.data.bridge.sql.errors import TopicPartitionOffset, place_of
from zbroker.data.bridge.sql.positions import Positions
from zbroker.data.bridge.sql.sink import SqlSink


class _ErrorPositions(Positions):
    """Moves behind the records in the topic for errors when their originals are written."""

    def __init__(self, job: BridgeRun, admin: BatchClient) -> None:
        super().__init__(job, admin)
        self.set_aside_as: dict[TopicPartitionOffset, Record] = {}

    def move(self, connection: sa.Connection, records: Sequence[Record]) -> None:
        super().move(connection, [self.set_aside_as[place_of(record)] for record in records])


def retry_into_table(job: BridgeRun, admin: BatchClient) -> None:
    """Writes the rows of the records that did not fit."""
    errors = find_topic(admin, str(job.settings.errors_to))
    positions = _ErrorPositions(job, admin)
    with contextlib.closing(SqlSink(job, admin, positions)) as sink:
        job.persist(lambda: sink.open([]))
        partitions = [TopicPartition(errors.name, part.partition) for part in errors.partitions]
        starts = {
            tp: start for tp, start in job.persist(lambda: sink.starts(partitions)).items() if start != "earliest"
        }
        job.is_ready = True
        seen: set[TopicPartitionOffset] = set()
        with contextlib.closing(read_until_end(job, starts)) as polls:
            for records in polls:
                _write(job, sink, positions, records, seen)


def _write(
    job: BridgeRun, sink: SqlSink, positions: _ErrorPositions, records: list[Record], seen: set[TopicPartitionOffset]
) -> None:
    positions.set_aside_as.clear()
    originals: dict[TopicPartitionOffset, Record] = {}
    for record in records:
        # A bridge that was killed may have set a record aside twice. The later copy's position covers both.
        if (misfit := own_misfit(job.settings, record)) and (place := place_of(misfit.original)) not in seen:
            originals.pop(place, None)
            originals[place] = misfit.original
            positions.set_aside_as[place] = record
    seen.update(originals)
    backlog = list(originals.values())
    try:
        while backlog and not job.stopping.is_set():
            del backlog[: job.persist(lambda: sink.write(backlog))]
    except PositionsMoved:
        raise BridgeError("another retry writes to the table; repeat this command once that has ended") from None
