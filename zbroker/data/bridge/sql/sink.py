"""Writes records into a table of an SQL database, each as one row. This is the sink `sql:`.

Rows and positions are written in one transaction. The database does not say which of a transaction's rows it refuses.
So after a refusal, transactions begin again with one row, double while they succeed and halve when they fail. A record
that is refused alone does not fit. That costs a few attempts, however long the backlog is.

A record that needs a new column has a transaction to itself. So the table is locked only briefly, and a record that is
refused leaves no columns behind. `zbroker.data.bridge.sql.shares` limits what one key adds.

A view's row that does not fit stays in its own topic instead; see `zbroker.data.bridge.sql.left_out`.

A record that does not fit goes to the topic for errors, and `rows` decides what fits. For example, the database refuses
100 rows because of the sixth. The next transactions have row 1, rows 2 to 3, and rows 4 to 7, which fails. Then 4 to 5
succeed, and the attempts narrow again until row 6 fails alone.

`SqlSink` also keeps the order among the helpers that update and delete rows. `RowVersions` and `Removals` let a result
replace or remove its earlier versions, and `ErasedRows` deletes the rows of erased records. `PositionsMoved` has the
reader ask `starts` again, because the stored positions are not the ones that this bridge knew. Positions are *void* if
their table no longer exists, so that a new table is filled.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial
from math import inf
from time import monotonic
from typing import Literal

import sqlalchemy as sa
from sqlalchemy import exc

from zbroker.base.wait_reasons import Reason
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.records import Record, TopicPartition
from zbroker.client.topic_patterns import is_pattern
from zbroker.data.bridge import reasons
from zbroker.data.bridge.endpoint import TICK_S, Away, BridgeError, BridgeRun, CopySink, PositionsMoved
from zbroker.data.bridge.outbound.newest import Ages
from zbroker.data.bridge.set_aside.own_topic import use_own_topic
from zbroker.data.bridge.sql.added import AddedColumns
from zbroker.data.bridge.sql.database import Database, Duplicate, Locked, Refused, Unsuitable, may_pass, reason_of
from zbroker.data.bridge.sql.earlier_updates import EarlierUpdates
from zbroker.data.bridge.sql.erased_rows import ErasedRows
from zbroker.data.bridge.sql.errors import SqlMisfits, TopicPartitionOffset, describe, place_of
from zbroker.data.bridge.sql.filled import FilledColumns
from zbroker.data.bridge.sql.layout import rules_of
from zbroker.data.bridge.sql.left_out import LeftOutRows, withdrawal_of
from zbroker.data.bridge.sql.positions import Positions
from zbroker.data.bridge.sql.removals import Removals
from zbroker.data.bridge.sql.restored_views import RestoredViews
from zbroker.data.bridge.sql.row_versions import RowVersions
from zbroker.data.bridge.sql.rows import (
    MISFITS,
    ROW,
    TIMESTAMP,
    Column,
    Columns,
    Misfit,
    Row,
    key_text,
)
from zbroker.data.bridge.sql.shares import Shares
from zbroker.data.bridge.sql.stale_rows import StaleRows
from zbroker.data.bridge.sql.table import Table
from zbroker.data.bridge.sql.writer import RowWriter
from zbroker.errors import UnknownTopic, ZBrokerError
from zbroker.formats.message_parts import USE_ARCHIVE, OmittedParts
from zbroker.formats.row_versions import has_rows, is_removable, row_in
from zbroker.formats.values import are_json
from zbroker.protocol.copies import TABLE
from zbroker.protocol.messages import Erasure, Topic, TopicSchema
from zbroker.shared.schemas.fields import ColumnType, column_types, protobuf_types, schema_fields
from zbroker.shared.schemas.foreign_values import ADVICE, JSON_NULL, NULL_ADVICE, looks_like, with_advice

COLUMNS_TRUSTED_S = 1.0
"""Older columns are read again before a record is found not to fit, since the owner may have changed them."""
COLUMNS_KEPT_S = 10.0
"""Older columns are read again in any case, since a changed type or a new trigger need not cause an error.

An idle bridge reads its positions as often.
"""
CHANGE_PAUSE_S = 3.0
"""The time that readers have to themselves after a change of the table has waited for its lock in vain."""
ERROR_TOPIC_WAIT_S = 0.5
"""How long an open transaction waits for the topic for errors. It is below the least limit of an idle transaction."""
REFUSED_AT_ONCE = 64
"""The most refused records that are collected before they are set aside."""
VALUE_WARNING_S = 3600.0
SQLITE_WRITE_INTERVAL_S = 10.0
"""A commit of SQLite writes over 80 KB to the disk, however few rows it has. That disk is often an SD card."""


@dataclass
class Batch:
    """The records of one transaction.

    Attributes:
        misfits: the records that make no row, and why.
        added: the columns that the table needs first. If there are any, the batch has one record.
        is_repeated: whether the table's positions are past the records already.
    """

    rows: list[Row] = field(default_factory=list)
    misfits: list[tuple[Record, str]] = field(default_factory=list)
    added: dict[str, Column] = field(default_factory=dict)
    is_repeated: bool = False

    @property
    def has_left_out(self) -> bool:
        """Whether a row stands in for a view's row that does not fit."""
        return any(row.misfit for row in self.rows)

    @property
    def has_misfits(self) -> bool:
        """Whether any record or value does not fit."""
        return bool(self.misfits) or any(row.misfit or row.set_aside for row in self.rows)


class ErrorTopicIsSlow(Exception):
    """Rolls a transaction back, so that the bridge can wait for the topic for errors without holding locks."""


class SqlSink(CopySink):
    """A record is done with once its row is committed."""

    kind = TABLE

    def __init__(self, job: BridgeRun, admin: BatchClient, retried: Positions | None = None) -> None:
        """`retried` takes the place of the source's positions in a retry."""
        assert job.settings.table is not None
        self._job = job
        self._admin = admin
        self._key = job.settings.upsert_key
        """The fields of `--upsert` that identify a row; empty without that option."""
        self._database = Database(job)
        self.write_interval_s = SQLITE_WRITE_INTERVAL_S if self._database.dialect.name == "sqlite" else 0.0
        self._table = Table(job.settings.table, self._database.dialect, Ages(admin))
        self._positions = retried or Positions(job, admin)
        self._stale_rows = StaleRows(job, admin, self._database, self._table, self._positions)
        self._restored_views = RestoredViews(job, admin, self._database, self._table, self._positions)
        self._is_retry = retried is not None
        self._filled = FilledColumns(job, self._table)
        self._added = AddedColumns(self._table)
        self._shares: Shares | None = None
        """None until a record needs a column, and again whenever the columns are read."""
        self._versions = RowVersions(job, self._table)
        self._removals = Removals(job, self._table, is_retry=self._is_retry)
        self._earlier = EarlierUpdates(job, admin, self._database, self._table, self._positions, self._removals)
        self._left_out = LeftOutRows(job, admin, self._database, self._positions, self._removals)
        self._erased_rows = ErasedRows(
            job, admin, self._database, self._table, self._positions, self._removals, self._added
        )
        self._has_table = False
        """Whether the table that the positions are for has existed."""
        self._writer = RowWriter(
            job, self._table, self._versions, self._removals, self._filled, is_retry=self._is_retry
        )
        self._can_update = False
        self._errors: SqlMisfits | None = None
        self._columns: Columns | None = None
        """None if the database has to be asked."""
        self._read_at = -inf
        self._change_at = -inf
        """The earliest time for the next attempt to change the table; see `CHANGE_PAUSE_S`."""
        self._compare_at = monotonic() + COLUMNS_KEPT_S
        self._limit: int | None = None
        """The most rows in a transaction, from a refusal to the end of the backlog."""
        self._refused: dict[TopicPartitionOffset, str] = {}
        """The records that the next attempt has to treat as misfits, with the reasons. Most were refused alone."""
        self._last_schemas: dict[str, TopicSchema | None] = {}
        self._schema_of = cache(self._find_schema)
        self._declared_in = lru_cache(maxsize=64)(schema_fields)
        self._omitted = OmittedParts(job.warn, "an SQL table", USE_ARCHIVE)

    def open(self, _topics: Sequence[str]) -> None:
        self._open_error_topic()
        with self._database.transaction(changes_table=True) as connection:
            self._positions.create(connection)
            self._added.prepare(connection)

    def _open_error_topic(self) -> None:
        errors_to = self._job.settings.errors_to
        if errors_to is not None and self._errors is None:
            self._errors = SqlMisfits(self._job, self._admin, errors_to)

    def close(self) -> bool:
        if self._errors is not None:
            self._errors.close()
        self._database.close()
        return True

    def starts(self, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, int | Literal["earliest"]]:
        self._refused.clear()
        self._removals.is_stored = None
        self._earlier.forget()
        self._can_update = False
        if self._errors is not None:
            self._errors.forget_all()
        self._columns = None
        with self._database.transaction() as connection:
            exists = self._has_table = self._table.find(connection)
            self._positions.load(connection, self._table.name, exists=exists)
        if exists and self._database.dialect.name == "postgresql":
            with self._database.transaction(changes_table=True) as connection:
                self._table.give_identity_if_own(connection)
        if self._key:
            with self._database.transaction(changes_table=True) as connection:
                self._filled.prepare(connection)
        if self._positions.are_void and self._is_retry:
            raise BridgeError(f"there is no table {self._table.name!r}; to refill it, run the bridge without --retry")
        if self._positions.are_void:
            self._job.say(f"there is no table {self._table.name!r}, so the bridge fills a new one")
        if not self._is_retry:
            self._restored_views.rewind(partitions)
        starts = self._positions.starts(partitions)
        if self._key and not self._is_retry:
            self._stale_rows.check_starts(partitions)
        if not self._is_retry:
            self._left_out.follow(partitions)
            self._retry_left_out()
        return starts

    def follow(self, topic: Topic, noted: Mapping[int, str]) -> None:
        self._erased_rows.follow(topic, noted)

    def follow_compaction(self, topic: Topic, partition: int, compaction: Erasure) -> None:
        self._erased_rows.follow_compaction(TopicPartition(topic.name, partition), compaction)

    def on_source_rewritten(self) -> None:
        self._table.ages.forget_tombstones()

    def idle(self) -> None:
        """Does what a write would do for a quiet topic: tries the left-out rows, and notices a restored database."""
        if self._left_out.is_due:
            with suppress(Away, ZBrokerError):  # a write reports an outage
                self._retry_left_out()
        if monotonic() < self._compare_at:
            return
        self._compare_at = monotonic() + COLUMNS_KEPT_S
        with suppress(Away, BridgeError), self._database.transaction() as connection:  # a write reports an outage
            has_lost_table = self._has_table and not self._table.find(connection)
            if self._positions.have_gone_back(connection, has_lost_table=has_lost_table):
                raise PositionsMoved

    def write(self, records: Sequence[Record]) -> int:
        if self._left_out.is_due:
            self._retry_left_out()
        if self._key and not self._is_retry:
            self._stale_rows.check_progress(records)
        return self._write(records, is_repeated=False)

    def _retry_left_out(self) -> None:
        try:
            self._left_out.retry(partial(self._write, is_repeated=True))
        except PositionsMoved:
            self._left_out.forget()  # `starts` is asked again for the partitions that this bridge still has
            raise

    def _write(self, records: Sequence[Record], *, is_repeated: bool) -> int:
        """Writes some of the first records in one transaction, and returns how many. 0 asks for another attempt.

        Args:
            is_repeated: whether these are left-out rows of a view that are tried again, so that no position moves.
        """
        if self._errors is not None and not self._errors.wait(TICK_S):
            return 0
        self._earlier.learn(records)
        if not (self._key or self._versions.is_needed) and (self._earlier.has_tables or has_rows(records)):
            self._versions.is_needed = True
            self._columns = None
        if monotonic() >= self._read_at + COLUMNS_KEPT_S:
            self._columns = None
        if not are_json([record.value for record in records]):
            self._schema_of.cache_clear()
        columns = self._columns or self._read_columns()
        batch = self._convert(records, columns)
        if self._begins_to_use_primary_key(batch, columns) or (batch.has_misfits and self._columns_are_old()):
            columns = self._read_columns()
            batch = self._convert(records, columns)
        if batch.misfits and self._errors is None:
            record, reason = batch.misfits[0]
            misfit = f"{describe(place_of(record))} does not fit table {self._table.name!r}: {reason}"
            use_own_topic(self._job, self._admin, misfit)
            self._open_error_topic()
        self._versions.advise(batch.rows, columns)
        self._prepare_removals(batch.rows, columns)
        if not self._removals.is_stored and batch.has_left_out:
            return 0  # nothing would remember the row, so it needs a topic for errors after all
        batch.is_repeated = is_repeated
        done = records[: len(batch.rows) + len(batch.misfits)]
        if not self._try_to_commit(batch, done, columns):
            return 0
        self._note_commit(batch)
        self._omitted.check(done)
        self._warn_of_debezium(batch)
        self._warn_of_set_aside(batch)
        if len(done) == len(records):
            self._limit = None
        elif len(batch.rows) == self._limit:
            self._limit = 2 * len(batch.rows)
        return len(done)

    # Records as rows ---

    def _read_columns(self) -> Columns:
        settings = self._job.settings
        name = self._table.name
        self._columns = None
        self._shares = None
        self._schema_of.cache_clear()
        with self._database.transaction() as connection:
            self._table.read(connection, for_updates=bool(self._key))
            self._versions.read(connection)
            is_own = self._table.is_own(connection)
        if self._versions.has_ids or self._versions.uses_primary_key:
            self._prepare_updates()
        if self._table.name != name:  # it has been created under its folded name, which has positions of its own
            raise PositionsMoved
        if (self._has_table and not self._table.exists) or (self._positions.are_void and self._table.exists):
            raise PositionsMoved  # it has been dropped, or has come back
        self._has_table = self._table.exists
        self._read_at = monotonic()
        self._columns = Columns(
            self._table.columns,
            rules_of(self._database.dialect),
            self._warn_of_value,
            is_own=is_own,
            with_topic=is_pattern(settings.source.address),
            flattens=settings.flatten,
            key=self._key,
            with_row=self._versions.has_ids,
            primary_key=self._versions.primary_key,
            types_of=cache(self._schema_types),
            schema_of=self._schema_of,
        )
        return self._columns

    def _prepare_updates(self) -> None:
        """Reads what only an update has to know of the table."""
        if not self._can_update:
            with self._database.transaction(changes_table=True) as connection:
                self._filled.prepare(connection)
            self._can_update = True
        with self._database.transaction() as connection:
            self._table.read(connection, for_updates=True)

    def _begins_to_use_primary_key(self, batch: Batch, columns: Columns) -> bool:
        """Returns whether a batch has the first row that may be an update by the table's primary key."""
        versions = self._versions
        if versions.uses_primary_key or not versions.primary_key:
            return False
        versions.uses_primary_key = any(versions.key_of(row, columns) for row in batch.rows)
        return versions.uses_primary_key

    def _prepare_removals(self, rows: Sequence[Row], columns: Columns) -> None:
        """Creates the list of removable rows at the first such row, and enters the earlier updates of tables."""
        if self._removals.is_stored is None and self._may_remove(rows, columns):
            with self._database.transaction(changes_table=True) as connection:
                is_stored = self._removals.prepare(connection)
            self._removals.is_stored = is_stored
        self._earlier.adopt(rows, columns)

    def _may_remove(self, rows: Sequence[Row], columns: Columns) -> bool:
        removable = (row for row in rows if row.record.headers and is_removable(row.record.headers))
        return any(self._key or self._versions.has_ids or self._versions.replaces(row, columns) for row in removable)

    def _schema_types(self, topic: str) -> dict[str, ColumnType]:
        schema = self._schema_of(topic)
        types = column_types(schema)
        for name, protobuf_type in protobuf_types(schema).items():
            if protobuf_type == "timestamp":
                types[name] = "time"
            else:  # without a type, a whole number gets a numeric column, which holds more than 63 bits
                types.pop(name, None)
        return types

    def _find_schema(self, topic: str) -> TopicSchema | None:
        with suppress(UnknownTopic):  # it was deleted after its records were read
            self._last_schemas[topic] = find_topic(self._admin, topic).schema
        return self._last_schemas.get(topic)

    def _columns_are_old(self) -> bool:
        return monotonic() >= self._read_at + COLUMNS_TRUSTED_S

    def _warn_of_value(self, record: Record, name: str, what: str) -> None:
        warning = f"{describe(place_of(record))}: the field {name!r} {what}"
        self._job.warn_seldom(f"column {name}", warning, VALUE_WARNING_S)

    def _warn_of_set_aside(self, batch: Batch) -> None:
        if row := next((row for row in batch.rows if row.set_aside), None):
            warning = f"{describe(place_of(row.record))} has a value in the column {MISFITS}: {row.set_aside}"
            self._job.warn_seldom(MISFITS, warning, VALUE_WARNING_S)

    def _warn_of_debezium(self, batch: Batch) -> None:
        """Warns of values that fit the table, and yet make it differ from the table that Debezium reads."""
        records = [row.record for row in batch.rows]
        if batch.added and looks_like(records[0].value) == "envelope":
            self._job.warn_seldom("envelope", f"{describe(place_of(records[0]))}: {ADVICE['envelope']}", inf)
        if self._key and (null := next((record for record in records if record.value == JSON_NULL), None)):
            self._job.warn_seldom("null", f"{describe(place_of(null))} does not delete its row: {NULL_ADVICE}", inf)

    def _explain(self, misfit: Misfit, record: Record) -> str:
        """Returns why a record does not fit, with the advice for its format."""
        if self._key and record.value == JSON_NULL:
            return f"{misfit}; {NULL_ADVICE}"
        return with_advice(str(misfit), [record.value], self._schema_of(record.topic))

    def _convert(self, records: Sequence[Record], columns: Columns) -> Batch:
        """Returns the first records, as many as go into one transaction. Without `--errors-to`, a misfit is alone."""
        batch = Batch()
        has_tables = self._earlier.has_tables
        for record in map(self._left_out.identified, records) if self._left_out else records:
            try:
                row = self._row(self._earlier.identified(record) if has_tables else record, columns)
            except Misfit as misfit:
                reason = self._refused.get(place_of(record)) or self._explain(misfit, record)
                if self._errors is None:
                    return batch if batch.rows else Batch(misfits=[(record, reason)])
                batch.misfits.append((record, reason))
                if self._limit is not None and len(batch.misfits) == REFUSED_AT_ONCE:
                    break
                continue
            if row.new_columns or (columns.missing and not self._deletes_nothing(row.record)):
                if batch.rows or batch.misfits:
                    break
                return Batch([row], added=columns.missing | row.new_columns)
            batch.rows.append(row)
            if len(batch.rows) == self._limit:
                break
        return batch

    def _row(self, record: Record, columns: Columns) -> Row:
        """Returns a record's row, or the withdrawal of a view's row that does not fit. Raises `Misfit`."""
        try:
            if self._refused and (reason := self._refused.get(place_of(record))):
                raise Misfit(reason)
            row = columns.row(record)
            if row.new_columns:
                row = self._within_share(row, columns)
        except Misfit as misfit:
            if not self._left_out.takes(record):
                raise
            withdrawal = withdrawal_of(record, row_in(record.headers) or b"")
            return columns.row(withdrawal)._replace(misfit=str(misfit))
        return row

    def _within_share(self, row: Row, columns: Columns) -> Row:
        """Returns a row without the new columns if its key may not add them. Raises `Misfit` if it needs them."""
        names = self._names_in_share(row)
        if not names:
            return row
        if self._shares is None:
            with self._database.transaction() as connection:
                keys = self._added.read(connection)
            width_max = rules_of(self._database.dialect).width_max
            present = self._table.columns | columns.missing
            self._shares = Shares(keys, present, width_max)
        try:
            self._shares.check(_key_of(row), names)
        except Misfit as misfit:
            denied = set(names).difference(columns.names_of(self._key))
            return columns.row(row.record, dict.fromkeys(denied, str(misfit)))
        return row

    def _names_in_share(self, row: Row) -> list[str]:
        """Returns those of a row's new columns that count against its key."""
        if row.record.key is None:
            return []
        declared = self._declared_in(self._schema_of(row.record.topic))
        added = (name for name in row.new_columns if name not in self._table.columns)
        return [name for name in added if name not in (ROW, MISFITS) and name not in declared]

    def _deletes_nothing(self, record: Record) -> bool:
        """A tombstone must not create the table, since it lacks the fields that the primary key may need."""
        return bool(self._key) and record.value is None and not self._table.exists

    # Transactions ---

    def _try_to_commit(self, batch: Batch, records: Sequence[Record], columns: Columns) -> bool:
        """Returns False if the next attempt has to differ, and prepares that attempt."""
        if batch.added and monotonic() < self._change_at:
            raise self._waiting_for_lock(batch)
        before = self._table.columns
        if batch.added:
            self._columns = None
        try:
            self._commit(batch, records, columns)
        except Refused as refusal:
            if batch.added or self._columns_are_old():
                self._read_columns()
            if self._table.columns == before:  # else another session has changed the table, which may be the cause
                self._narrow(batch, self._explain_refusal(refusal))
            return False
        except ErrorTopicIsSlow:
            self._refused |= {place_of(record): reason for record, reason in batch.misfits}
            return False
        except Away as error:
            self._columns = None
            if batch.added and isinstance(error, Locked):
                self._change_at = monotonic() + CHANGE_PAUSE_S
                raise self._waiting_for_lock(batch) from None
            raise
        if before and (added := {name: one for name, one in batch.added.items() if name not in before}):
            self._job.say(f"added {_listed(added)} to table {self._table.name!r}")
        for name in sorted(batch.added.keys() & before.keys()):
            self._job.say(f"changed the column {name!r} of table {self._table.name!r} to text, for a value of --upsert")
        return True

    def _explain_refusal(self, refusal: Refused) -> str:
        if isinstance(refusal, Duplicate) and not self._key:
            return f"{refusal}; if the record is to replace the stored row, name the unique fields with --upsert"
        return str(refusal)

    def _waiting_for_lock(self, batch: Batch) -> Away:
        return Away(
            f"table {self._table.name!r} cannot get {_listed(batch.added)} while another session uses it; "
            "end the open transactions of programs that have read the table",
            Reason("locked", reasons.place_of(self._job.settings.sink)),
        )

    def _commit(self, batch: Batch, records: Sequence[Record], columns: Columns) -> None:
        written = [row.record for row in batch.rows]
        # It may have to ask the cluster for a schema, which must not happen while the table is locked.
        in_share = self._names_in_share(batch.rows[0]) if batch.added else []
        with self._database.transaction(written, changes_table=bool(batch.added)) as connection:
            if self._positions.are_void:
                if self._table.find(connection):
                    raise PositionsMoved
                self._positions.remove_void(connection)
            self._positions.lacks_table = not (self._has_table or batch.added)
            if batch.added:
                self._change_table(connection, batch.rows[0], columns)
                if in_share:
                    self._added.add(connection, in_share, _key_of(batch.rows[0]))
                if ROW in batch.added and self._versions.has_ids:
                    self._table.index_rows(connection)
            # Positions come first if a row can collide with that of another bridge, or would be blamed for it. Else
            # they come last, and a bridge that freezes while it sends rows has locked nothing.
            positions_first = bool(self._key) or self._versions.is_needed or self._is_on_trial(batch)
            move = self._positions.hold if batch.is_repeated else self._positions.move
            if positions_first:
                move(connection, records)
            self._writer.write(connection, batch.rows, columns)
            if not positions_first:
                move(connection, records)
            if self._errors is not None and not self._errors.store(batch.misfits, ERROR_TOPIC_WAIT_S):
                raise ErrorTopicIsSlow

    def _change_table(self, connection: sa.Connection, row: Row, columns: Columns) -> None:
        if not self._table.exists:
            self._table.create(connection, columns.missing | row.new_columns, columns.names_of(self._key), TIMESTAMP)
            return
        try:
            self._add_columns(connection, columns.missing)
        except Refused as error:
            raise Unsuitable(f"{error}; add the bridge's own columns yourself: {', '.join(columns.missing)}") from None
        self._add_columns(connection, row.new_columns)

    def _add_columns(self, connection: sa.Connection, columns: dict[str, Column]) -> None:
        try:
            self._table.add_columns(connection, columns)
        except exc.DBAPIError as error:
            if may_pass(error):
                raise
            raise Refused(f"the table cannot get {_listed(columns)}: {reason_of(error)}") from None

    def _is_on_trial(self, batch: Batch) -> bool:
        """Returns whether a refusal of this transaction would be blamed on its only row."""
        return bool(batch.added) or (self._limit is not None and len(batch.rows) == 1)

    def _narrow(self, batch: Batch, reason: str) -> None:
        """Makes the next transaction smaller after a refusal, and marks the row as refused if it was alone on trial."""
        if self._is_on_trial(batch):
            self._refused[place_of(batch.rows[0].record)] = reason
            if batch.has_left_out:
                self._left_out.note_undeletable(batch.rows[0].record)
        self._limit = 1 if self._limit is None else (len(batch.rows) + 1) // 2

    def _note_commit(self, batch: Batch) -> None:
        job = self._job
        self._positions.committed()
        self._has_table |= bool(batch.added)
        self._left_out.committed(batch.rows)
        written = [row for row in batch.rows if not row.misfit]
        job.messages += len(written)
        job.tally.on_processed(row.record.key for row in written)
        for row in batch.rows if self._refused else ():
            self._refused.pop(place_of(row.record), None)  # the database judges a left-out row again next time
        if not batch.misfits or self._errors is None:
            return
        places = [place_of(record) for record, _ in batch.misfits]
        self._errors.forget(places)
        for place in places:
            self._refused.pop(place, None)
        for record, _ in batch.misfits:
            job.tally.on_failed(record.key)
        record, reason = batch.misfits[-1]
        job.note_set_aside(str(job.settings.errors_to), len(places), describe(places[-1]), reason, record.key)


def _key_of(row: Row) -> str:
    return key_text(row.record.key) or ""


def _listed(columns: dict[str, Column]) -> str:
    first, *others = columns
    if not others:
        return f"the column {first!r}"
    return f"the column {first!r} and {len(others)} more"
