"""Writes the rows of one transaction to an SQL table, and deletes the stored rows that they replace.

There are four ways:

- With `--upsert`, a row updates the stored row with the same values in the named fields.
- Otherwise, the rows of views and apps have ids, by which a correction replaces its earlier version. If the table has a
  column for the ids, that column finds the earlier version.
- If it has none, the table's primary key finds the earlier version. Without a suitable key, a row of a view or of
  `.to_table()` finds it by its *place*: the partition and offset of its record, which `Removals` remembers for each id.
- All other rows are inserted.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress, groupby

import sqlalchemy as sa

from zbroker.client.topic_patterns import is_pattern
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.outbound.newest import CONFLICT_WARNING_S, describe_conflict
from zbroker.data.bridge.sql.errors import TopicPartitionOffset, place_of
from zbroker.data.bridge.sql.filled import FilledColumns
from zbroker.data.bridge.sql.removals import Plan, Removals
from zbroker.data.bridge.sql.row_versions import RowVersions
from zbroker.data.bridge.sql.rows import KEY, OFFSET, PARTITION, ROW, TOPIC, Columns, Row
from zbroker.data.bridge.sql.table import Table
from zbroker.formats.row_versions import kind_in, row_in


class RowWriter:
    """Inserts, updates and deletes the rows of one table. The caller owns the transactions."""

    def __init__(
        self,
        job: BridgeRun,
        table: Table,
        versions: RowVersions,
        removals: Removals,
        filled: FilledColumns,
        *,
        is_retry: bool,
    ) -> None:
        self._job = job
        self._key = job.settings.upsert_key
        self._table = table
        self._versions = versions
        self._removals = removals
        self._filled = filled
        self._is_retry = is_retry

    def write(self, connection: sa.Connection, rows: list[Row], columns: Columns) -> None:
        """Writes rows, and deletes the stored rows that they replace."""
        if self._key:
            self._write_by_fields(connection, self._removals.note(connection, rows), columns)
        elif self._versions.has_ids:
            self._write_by_ids(connection, self._removals.note(connection, rows), columns)
        elif self._versions.is_needed:
            for replaces, run in groupby(rows, lambda row: self._versions.replaces(row, columns)):
                if replaces:
                    self._write_without_ids(connection, self._removals.note(connection, list(run)), columns)
                else:
                    self._table.insert(connection, list(run))
        else:
            self._table.insert(connection, rows)

    def _write_by_fields(self, connection: sa.Connection, plan: Plan, columns: Columns) -> None:
        if not self._table.exists:
            return  # only tombstones, which have nothing to delete
        moved = self._moved(connection, plan, columns)
        # A tombstone has no fields, so it deletes all rows of its key.
        tombstone_key = [KEY, *(name for name in self._key if name in (TOPIC, PARTITION))]
        self._upsert(connection, plan.rows, columns, self._key, tombstone_key)
        # This comes last, so that a successor with the same key updates its row, and keeps the owner's columns.
        self._delete_places(
            connection, [*plan.removed_by_place(columns), *moved], {place_of(row.record) for row in plan.rows}
        )

    def _moved(self, connection: sa.Connection, plan: Plan, columns: Columns) -> list[Row]:
        """Returns the places of the earlier versions that differ from their successors in a field of `--upsert`."""
        updated = [(row, columns.place(earlier)) for row, earlier in plan.updated]
        (offset,) = columns.names_of([OFFSET])
        unmoved = [row._replace(values=row.values | {offset: place.values[offset]}) for row, place in updated]
        found = self._table.has_each(connection, unmoved, [*columns.names_of(self._key), offset])
        return [place for (_, place), stays in zip(updated, found, strict=True) if not stays]

    def _write_by_ids(self, connection: sa.Connection, plan: Plan, columns: Columns) -> None:
        key = [ROW, TOPIC] if is_pattern(self._job.settings.source.address) else [ROW]
        self._table.delete_matching(connection, plan.removed_by_id(columns.names_of(key)))
        self._table.delete_matching(connection, plan.earlier_updates(columns))
        for primary_key, rows in self._versions.by_key(plan.rows, columns).items():
            if primary_key:  # the table may have rows from before it got its column for ids
                self._table.give_ids(connection, rows, primary_key, columns.name_of(ROW))
        for have_ids, run in groupby(plan.rows, lambda row: row_in(row.record.headers) is not None):
            if have_ids:
                self._upsert(connection, list(run), columns, key, key)
            else:
                self._table.insert(connection, list(run))

    def _write_without_ids(self, connection: sa.Connection, plan: Plan, columns: Columns) -> None:
        """Updates rows in place where the primary key finds them. Deletions then make room for the other rows."""
        groups = self._versions.by_key(plan.rows, columns)
        without_key = groups.pop((), [])
        done: set[TopicPartitionOffset] = set()
        for key, rows in groups.items():
            stored = list(compress(rows, self._table.has_each(connection, rows, key)))
            self._upsert(connection, stored, columns, key, key)
            done.update(place_of(row.record) for row in stored)
        outdated = [columns.place(earlier) for row, earlier in plan.updated if place_of(row.record) not in done]
        self._delete_places(connection, [*plan.removed_by_place(columns), *outdated], done)
        for key, rows in groups.items():
            self._upsert(connection, [row for row in rows if place_of(row.record) not in done], columns, key, key)
        self._table.insert(connection, without_key)

    def _delete_places(self, connection: sa.Connection, places: list[Row], written: set[TopicPartitionOffset]) -> None:
        """Deletes rows, except those just written: a table that is refilled gets the listed records again."""
        self._table.delete_matching(connection, [place for place in places if place_of(place.record) not in written])

    def _upsert(
        self,
        connection: sa.Connection,
        rows: list[Row],
        columns: Columns,
        key: Sequence[str],
        tombstone_key: Sequence[str],
    ) -> None:
        if not rows:
            return
        if self._is_retry:  # an upsert takes the record that it reads last for the newest of its partition
            rows = [row for row in rows if not self._is_replaced(connection, row, columns, key, tombstone_key)]
        filled = self._filled.add(connection, rows)
        # The list of versions has ordered a table's rows by their arrival. A newer total may have an earlier timestamp.
        is_ordered = not self._key and self._removals.is_stored and all(kind_in(row.record.headers) for row in rows)
        age_columns = () if is_ordered else columns.age_columns()
        conflicts = self._table.upsert(
            connection, rows, columns.names_of(key), columns.names_of(tombstone_key), filled, age_columns
        )
        if not self._key:
            return  # a result's versions have one timestamp, so no clock is to blame
        for age, row in conflicts.items():
            self._job.warn_seldom(age.name, describe_conflict(row.record, age, "row"), CONFLICT_WARNING_S)

    def _is_replaced(
        self, connection: sa.Connection, row: Row, columns: Columns, key: Sequence[str], tombstone_key: Sequence[str]
    ) -> bool:
        """Returns whether the table has a row's key from a later record of the same partition."""
        names = tombstone_key if row.record.value is None else key
        (offset,) = columns.names_of([OFFSET])
        return self._table.has_later(connection, row, columns.names_of([*names, PARTITION]), offset)
