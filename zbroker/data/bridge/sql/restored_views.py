"""Takes a view's SQL table back to what the view's topic has after a restore from a backup.

The table may have rows from after the backup. A view writes only the rows that differ from its own topic, so it would
never correct them. The bridge therefore deletes those rows, and reads the view's topic again.

This is done only for views without periods. The rows of other topics, and of views with periods, stay in their tables,
since the table may be their last copy.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.base.text import format_count
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import PartitionHistory
from zbroker.client.lineage import Lineage
from zbroker.client.records import TopicPartition
from zbroker.client.topic_patterns import is_pattern
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.outbound.resuming import find_open_topic
from zbroker.data.bridge.sql.database import Database
from zbroker.data.bridge.sql.positions import Positions
from zbroker.data.bridge.sql.table import Table
from zbroker.formats.row_versions import NO_PERIODS, VIEW_HEADER


class RestoredViews:
    """Deletes the rows that a restored view lacks, and the positions, so that the bridge reads the view again."""

    def __init__(
        self, job: BridgeRun, admin: BatchClient, database: Database, table: Table, positions: Positions
    ) -> None:
        self._job = job
        self._admin = admin
        self._database = database
        self._table = table
        self._positions = positions
        self._with_topic = is_pattern(job.settings.source.address)

    def rewind(self, partitions: Sequence[TopicPartition]) -> None:
        """Checks partitions whose positions are loaded. Raises `PositionsMoved` if another bridge was faster."""
        if self._job.settings.start not in (None, "earliest"):
            return  # without a position, it would not read the view from its start
        topics = {name: find_open_topic(self._admin, name) for name in sorted({tp.topic for tp in partitions})}
        for tp in partitions:
            if not self._with_topic and self._positions.has_other_topic(tp.topic):
                continue  # nothing says which rows are this topic's
            lost_from = self._positions.lost_from(tp, Lineage(topics[tp.topic], tp.partition))
            if lost_from is not None:
                self._rewind(tp, PartitionHistory(self._admin, topics[tp.topic], tp.partition), lost_from)

    def _rewind(self, tp: TopicPartition, history: PartitionHistory, lost_from: int) -> None:
        newest = next(history.records_before(history.end), None)
        if newest is None or dict(newest.headers).get(VIEW_HEADER) != NO_PERIODS.encode():
            return
        # A restore also leaves out the records of a transaction that was open at the backup's end.
        kept = next(history.records_before(lost_from), None)
        with self._database.transaction() as connection:
            self._table.read(connection, for_updates=False)
            if not self._table.exists or not (self._job.settings.upsert_key or self._table.has_row_ids):
                return  # reading again would add rows
            self._positions.remove(connection, tp)
            first = 0 if kept is None else kept.offset + 1
            count = self._table.delete_from(connection, tp, first, with_topic=self._with_topic)
        self._positions.forget(tp)
        self._job.warn(
            f"the view {tp.topic} was restored from a backup; table {self._table.name!r} loses "
            f"{format_count(count, 'row')} from after that backup, and gets the view's rows again"
        )
