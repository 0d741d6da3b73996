"""Deletes the rows of a table with `--upsert` whose tombstones were removed before the bridge read them.

Without its tombstone, the row of a deleted key would stay for ever. Compaction normally keeps a tombstone until the
bridge's group has read it. So this is needed only for a table that is behind its group, as after a restore of the
database, or whose group was deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from time import monotonic

import sqlalchemy as sa

from zbroker.base.text import format_count
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.records import Record, TopicPartition
from zbroker.client.topic_patterns import is_pattern
from zbroker.data.bridge.endpoint import BridgeError, BridgeRun
from zbroker.data.bridge.outbound.absent_keys import absent_keys, describe_missed
from zbroker.data.bridge.sql.database import Database
from zbroker.data.bridge.sql.positions import POSITIONS, REFILL, Positions
from zbroker.data.bridge.sql.rows import KEY, OFFSET, PARTITION, TOPIC, key_text
from zbroker.data.bridge.sql.table import KEYS_AT_ONCE, Table
from zbroker.errors import ZBrokerError

CHECK_INTERVAL_S = 60.0
WARNING_S = 3600.0


class StaleRows:
    """Compares a table's positions with its topics."""

    def __init__(
        self, job: BridgeRun, admin: BatchClient, database: Database, table: Table, positions: Positions
    ) -> None:
        self._job = job
        self._admin = admin
        self._database = database
        self._table = table
        self._positions = positions
        self._with_topic = is_pattern(job.settings.source.address)
        self._checked_at: dict[tuple[str, int], float] = {}

    def check_starts(self, partitions: Sequence[TopicPartition]) -> None:
        """Checks what has happened while no bridge was reading these partitions."""
        for tp in partitions:
            self._checked_at.pop(tp, None)
            if self._positions.is_recreated(tp):
                is_restored = self._positions.topics[tp.topic].restored_from
                self._warn(tp, f"topic {tp.topic!r} was {'restored from a backup' if is_restored else 'created again'}")
            elif (offset := self._positions.next_offset(tp)) is not None:
                self._check_tombstones(tp, offset)

    def check_progress(self, records: Sequence[Record]) -> None:
        """Checks the records' partitions at intervals, since a running bridge can fall behind too."""
        firsts = {(record.topic, record.partition): record.offset for record in reversed(records)}
        for place, offset in firsts.items():
            if monotonic() >= self._checked_at.get(place, -inf) + CHECK_INTERVAL_S:
                self._check_tombstones(TopicPartition(*place), offset)
                self._checked_at[place] = monotonic()

    def _check_tombstones(self, tp: TopicPartition, fetch_offset: int) -> None:
        topic = self._positions.topics[tp.topic]
        if "compact" not in str(topic.settings["cleanup"]):
            return
        try:
            reply, _ = self._admin.read(topic, tp.partition, fetch_offset, size=1)
        except ZBrokerError:
            return  # the bridge's consumer reports a partition that cannot be read
        position = self._positions.next_offset(tp) or 0
        checked = self._positions.checked[tp]
        known = checked[1] if checked and checked[0] == topic.topic_id else 0
        if position and reply.tombstones_removed_below > max(position, known):
            self._delete_stale(tp, range(reply.log_start_offset, position))
        self._positions.checked[tp] = topic.topic_id, max(known, reply.tombstones_removed_below)

    def _delete_stale(self, tp: TopicPartition, offsets: range) -> None:
        """Deletes the rows from some offsets whose keys the partition lacks. Retention has not reached these."""
        topic = self._positions.topics[tp.topic]
        cause = describe_missed(topic, tp.partition)
        schema, _, name = self._table.name.rpartition(".")
        table = sa.table(name, *map(sa.column, (KEY, OFFSET, PARTITION, TOPIC)), schema=schema or None)
        rows = sa.and_(
            sa.cast(table.c[PARTITION], sa.BigInteger) == tp.partition,
            sa.cast(table.c[OFFSET], sa.BigInteger).between(offsets.start, offsets.stop - 1),
            table.c[TOPIC] == tp.topic if self._with_topic else sa.true(),
        )
        with self._database.transaction() as connection:
            if not self._table.find(connection):
                return
            # A user's type, such as integer or uuid, may have changed the keys' spelling.
            is_shown = self._table.is_marked(connection) and self._positions.has_only(tp, with_topic=self._with_topic)
            keys = set(map(str, connection.scalars(sa.select(table.c[KEY]).where(rows, table.c[KEY].is_not(None)))))
        absent = absent_keys(self._admin, topic, tp.partition, offsets.start, keys, key_text)
        if absent is None or (absent and not is_shown):
            raise BridgeError(
                f"{cause}, and it cannot tell which rows of table {self._table.name!r} belong to deleted keys. To "
                f"refill the table, drop it. Or delete those rows, and the table's rows in {POSITIONS.name}"
            )
        if stale := sorted(absent):
            with self._database.transaction() as connection:
                for at in range(0, len(stale), KEYS_AT_ONCE):
                    connection.execute(table.delete().where(rows, table.c[KEY].in_(stale[at : at + KEYS_AT_ONCE])))
            self._job.say(f"{cause}; deleted {format_count(len(stale), 'key')} from table {self._table.name!r}")

    def _warn(self, tp: TopicPartition, cause: str) -> None:
        warning = f"{cause}, so table {self._job.settings.table!r} may keep rows of deleted keys; {REFILL}"
        self._job.warn_seldom(f"stale rows of {tp.topic}", warning, WARNING_S)
