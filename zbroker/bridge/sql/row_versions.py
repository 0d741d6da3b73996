"""Decides whether a table keeps only the newest version of each window's result.

A table does so if it has the column `zbroker_row`. The bridge adds that column at the first result, but only to a table
that it has created and marked for this. Programs may rely on the columns and the rows of any other table.
"""

from __future__ import annotations

import sqlalchemy as sa

from zbroker.bridge.endpoint import BridgeRun
from zbroker.bridge.sql.rows import ROW, fold
from zbroker.bridge.sql.table import Table


class RowVersions:
    """The mode of one table. The caller owns the transactions.

    Attributes:
        is_needed: whether the source has had a window's result, and `--upsert` does not say what a row is.
        keeps_newest: whether such results replace their earlier versions, as of the last `read`.
    """

    def __init__(self, job: BridgeRun, table: Table) -> None:
        self.is_needed = False
        self.keeps_newest = False
        self._job = job
        self._table = table
        self._has_advised = False

    def read(self, connection: sa.Connection) -> None:
        """Finds the mode of a table whose columns have just been read."""
        table = self._table
        if not self.is_needed:
            return
        self.keeps_newest = not table.exists or ROW in map(fold, table.columns) or table.may_get_rows(connection)
        if not self.keeps_newest and not self._has_advised:
            self._has_advised = True
            self._job.say(
                f"table {table.name!r} gets a further row whenever a window's result is corrected; to have future "
                f"results replace their earlier versions, run `{'; '.join(table.statements_for_rows())}`"
            )
