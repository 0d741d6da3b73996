"""Runs a query whose columns and types are known already, without making a DuckDB relation of it.

A relation binds the whole query again at each step, such as counting or projecting, which costs time. `Unbound` offers
the few operations that the SQL port needs, and DuckDB sees the query only when it runs.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import duckdb
from duckdb.sqltypes import DuckDBPyType

_ROWS_AT_ONCE = 256


@dataclass(frozen=True)
class Unbound:
    """Stands in for a relation, which has DuckDB bind the whole query again at each step."""

    connection: duckdb.DuckDBPyConnection
    sql: str
    columns: list[str]
    types: list[DuckDBPyType]

    def __len__(self) -> int:
        return int(self.connection.execute(f"select count(*) from ({self.sql}\n)").fetchall()[0][0])

    def bound(self) -> duckdb.DuckDBPyRelation:
        """Returns the relation."""
        return self.connection.sql(self.sql)

    def project(self, cells: str) -> Unbound:
        """Returns other values for the same rows. Their columns and types are not known."""
        return Unbound(self.connection, f"select {cells} from ({self.sql}\n)", [], [])

    def iter_rows(self) -> Iterator[tuple[Any, ...]]:
        """Runs the query."""
        self.connection.execute(self.sql)
        while rows := self.connection.fetchmany(_ROWS_AT_ONCE):
            yield from rows


Result = duckdb.DuckDBPyRelation | Unbound
