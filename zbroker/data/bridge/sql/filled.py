"""Remembers which columns of a table the records fill, for `--upsert` and for rows that have versions.

An update resets such a column if a record lacks its field. All other columns belong to the table's owner. A table
itself does not show the difference, so the names are stored next to it, in the same transaction as the rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import sqlalchemy as sa
from sqlalchemy import exc

from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.sql.database import create_if_missing, lacks_right
from zbroker.data.bridge.sql.rows import OWN_COLUMNS, ROW, TOPIC, Row, fold
from zbroker.data.bridge.sql.table import FILLED_NAME, Table

# It has no primary key, so that two bridges can add the same name without a conflict.
FILLED = sa.Table(FILLED_NAME, sa.MetaData(), sa.Column("table_name", sa.Text), sa.Column("column_name", sa.Text))


class FilledColumns:
    """The columns of one table that records have had as fields. The caller owns the transactions."""

    def __init__(self, job: BridgeRun, table: Table) -> None:
        self._job = job
        self._table = table
        self._is_stored = True
        self._updater = "--upsert" if job.settings.upsert_key else "a row's new version"

    def prepare(self, connection: sa.Connection) -> None:
        """Creates the list, and begins it for a table that has been filled without one."""
        try:
            with connection.begin_nested():
                create_if_missing(FILLED, connection)
                connection.execute(FILLED.insert().from_select(FILLED.c.keys(), FILLED.select().where(sa.false())))
                self._adopt(connection)
            self._is_stored = True
        except exc.DBAPIError as error:
            if not lacks_right(error):
                raise
            self._is_stored = False
            self._job.warn_seldom(
                FILLED.name,
                f"{self._updater} resets every column for which a record has no field, including columns that you "
                f"have added; to keep your columns, run `CREATE TABLE IF NOT EXISTS {FILLED.name} (table_name TEXT, "
                "column_name TEXT)`, and grant the bridge's user SELECT and INSERT on it, and SELECT on "
                f"{self._table.name!r}",
            )

    def add(self, connection: sa.Connection, rows: Sequence[Row]) -> set[str]:
        """Adds the columns of the rows to the list, and returns the whole list."""
        if not self._is_stored:
            return set(self._table.columns)
        listed = self._read(connection)
        filled = listed.union(*(row.values for row in rows), *(row.null_columns for row in rows))
        self._insert(connection, filled - listed)
        return filled

    def _adopt(self, connection: sa.Connection) -> None:
        """Lists the columns that hold values in a bridge's rows, since nothing says who has written those values."""
        if self._read(connection):
            return
        self._table.read(connection, for_updates=True)
        used = self._table.used_columns(connection)
        if self._read(connection):  # another bridge has just written the first rows
            return
        self._insert(connection, used)
        if fields := [name for name in used if fold(name) not in (*OWN_COLUMNS, TOPIC, ROW)]:
            self._job.say(
                f"{self._updater} resets these columns of {self._table.name!r} if a record lacks their fields: "
                f"{', '.join(map(repr, fields))}; to keep a column of your own, delete its row in {FILLED.name}"
            )

    def _read(self, connection: sa.Connection) -> set[str]:
        query = sa.select(FILLED.c.column_name).where(FILLED.c.table_name == self._table.full_name)
        return set(connection.scalars(query))

    def _insert(self, connection: sa.Connection, names: Iterable[str]) -> None:
        if values := [{"table_name": self._table.full_name, "column_name": name} for name in sorted(names)]:
            connection.execute(FILLED.insert(), values)
