"""Remembers for which record key each column of an SQL table was added.

The bridge adds a column for each new field. One key may add only a share of the table's columns (see `shares`), since a
faulty device that sends ever new field names would use them all up. The list is a small table in the same database, so
that a restart gives no key a new share.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import sqlalchemy as sa
from sqlalchemy import exc

from zbroker.data.bridge.sql.database import create_if_missing, lacks_right
from zbroker.data.bridge.sql.replica_identity import lacks_identity
from zbroker.data.bridge.sql.table import ADDED_NAME, Table

ADDED = sa.Table(
    ADDED_NAME, sa.MetaData(), *(sa.Column(name, sa.Text) for name in ("table_name", "column_name", "_key"))
)


class AddedColumns:
    """The keys for which one table's columns were added. The caller owns the transactions.

    Without the rights for the list, the keys are kept only in memory: a bridge does not need the list to be correct.
    """

    def __init__(self, table: Table) -> None:
        self._table = table
        self._is_stored = False
        self._in_memory: dict[str, str] = {}

    def prepare(self, connection: sa.Connection) -> None:
        """Creates the list, and finds out whether the bridge may use it."""
        try:
            with connection.begin_nested():
                create_if_missing(ADDED, connection)
                connection.execute(ADDED.insert().from_select(ADDED.c.keys(), ADDED.select().where(sa.false())))
                connection.execute(ADDED.delete().where(sa.false()))
        except exc.DBAPIError as error:
            if not (lacks_right(error) or lacks_identity(error)):
                raise
        else:
            self._is_stored = True

    def read(self, connection: sa.Connection) -> Mapping[str, str]:
        """Returns the keys by the names of their columns, some of which the table may lack."""
        if not self._is_stored:
            return self._in_memory
        found = connection.execute(ADDED.select().where(ADDED.c.table_name == self._table.full_name))
        return {name: key for _, name, key in found}

    def add(self, connection: sa.Connection, names: list[str], key: str) -> None:
        """Notes the key of new columns, in place of that of dropped columns with the same names."""
        if not self._is_stored:
            self._in_memory |= dict.fromkeys(names, key)
            return
        table = self._table.full_name
        connection.execute(ADDED.delete().where(ADDED.c.table_name == table, ADDED.c.column_name.in_(names)))
        connection.execute(ADDED.insert(), [{"table_name": table, "column_name": name, "_key": key} for name in names])

    def forget(self, connection: sa.Connection, is_erased: Callable[[str], bool]) -> None:
        """Takes erased keys out of the list."""
        if self._is_stored and (keys := sorted(filter(is_erased, set(self.read(connection).values())))):
            connection.execute(
                ADDED.delete().where(ADDED.c.table_name == self._table.full_name, ADDED.c["_key"].in_(keys))
            )
