"""Decides how a row replaces its earlier version in an SQL table, if the bridge has no `--upsert`.

A view or an app may correct a result. Its records have a row id in a header, which is the same for all versions of a
row. A table with the column `zbroker_row` stores these ids, and finds the earlier version by them. The bridge adds that
column at the first such row, but only to a table that it has created and marked for this. Programs may rely on the
columns of any other table.

In a table without that column, a row updates the stored row with its primary key, if that row also has the same `_key`
and the same window. So a primary key that does not tell keys or windows apart ends in the database's error, and never
in a lost row. Without such a primary key, a row from `.to_table()` deletes its earlier version, and a result from
`.to()` is a further row.
"""

from __future__ import annotations

from collections.abc import Sequence

import sqlalchemy as sa

from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.sql.rows import KEY, OFFSET, ROW, TIMESTAMP, TOPIC, Columns, Row, fold
from zbroker.data.bridge.sql.table import Table
from zbroker.formats.row_versions import KEYS, WINDOWS, is_withdrawal, kind_in, row_in


class RowVersions:
    """The mode of one table. The caller owns the transactions.

    Attributes:
        is_needed: whether the source has had a row, and `--upsert` does not say what a row is.
        has_ids: whether the table has the column `zbroker_row`, or will get it, as of the last `read`.
        primary_key: its columns, as of the last `read`.
        uses_primary_key: whether a row has had values for these columns.
    """

    def __init__(self, job: BridgeRun, table: Table) -> None:
        self.is_needed = False
        self.has_ids = False
        self.primary_key: list[str] = []
        self.uses_primary_key = False
        self._job = job
        self._table = table
        self._has_advised = False

    def read(self, connection: sa.Connection) -> None:
        """Finds the mode of a table whose columns have just been read."""
        table = self._table
        if not self.is_needed:
            return
        self.has_ids = not table.exists or ROW in map(fold, table.columns) or table.may_get_rows(connection)
        self.primary_key = table.primary_key(connection)

    def key_of(self, row: Row, columns: Columns) -> tuple[str, ...]:
        """Returns the columns by which a row finds its earlier version through the primary key; none if it cannot."""
        if not self.primary_key or OFFSET in map(fold, self.primary_key) or row_in(row.record.headers) is None:
            return ()
        kind = kind_in(row.record.headers)
        if kind not in (None, KEYS, WINDOWS) or any(row.values.get(name) is None for name in self.primary_key):
            return ()
        own = columns.names_of([KEY, TOPIC] if kind == KEYS else [KEY, TOPIC, TIMESTAMP])
        return tuple(name for name in dict.fromkeys((*self.primary_key, *own)) if row.values.get(name) is not None)

    def by_key(self, rows: Sequence[Row], columns: Columns) -> dict[tuple[str, ...], list[Row]]:
        """Groups rows by the result of `key_of`."""
        groups: dict[tuple[str, ...], list[Row]] = {}
        for row in rows:
            groups.setdefault(self.key_of(row, columns), []).append(row)
        return groups

    def replaces(self, row: Row, columns: Columns) -> bool:
        """Returns whether a row takes the place of other rows in a table without ids."""
        headers = row.record.headers
        return bool(kind_in(headers) or is_withdrawal(headers) or self.key_of(row, columns))

    def advise(self, rows: Sequence[Row], columns: Columns) -> None:
        """Says once how to get ids, if a correction of one of the rows would be a further row."""
        if self._has_advised or self.has_ids or not self.is_needed:
            return
        if any(row_in(row.record.headers) and not self.replaces(row, columns) for row in rows):
            table = self._table
            self._has_advised = True
            self._job.say(
                f"table {table.name!r} gets a further row whenever a window's result is corrected; to have future "
                f"results replace their earlier versions, run `{'; '.join(table.statements_for_rows())}`"
            )
