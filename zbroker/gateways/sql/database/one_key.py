"""Lets a query for a single key read that key's rows from memory, instead of searching the Parquet files for them.

A dashboard repeats such queries, as in `select avg(celsius) from ovens where _key = 'oven1'`. The result has to be
exactly the one that the files would give, so only simple queries qualify; see `find_key`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence

import duckdb
import pyarrow as pa

from zbroker.data.columns.key_rows import KeyRows, Stream
from zbroker.data.columns.parts import Part
from zbroker.data.queries.expressions import column_of, is_constant, table_names, text_of
from zbroker.data.queries.scope import operands_of
from zbroker.data.queries.sent_values.comparisons import BY_SIZE, OPERATORS, is_zoned_time
from zbroker.data.queries.statement import Node, identifier, nodes_in
from zbroker.data.views.topic_copy import Choice, QueryRows

_CLAUSES = ("having", "qualify", "sample")


def find_key(nodes: Sequence[Node]) -> str | None:
    """Returns the key of a query that selects rows of one table only by that key and by their times.

    The rows then reach the query in the same order from memory and from files. A further filter or a join would not
    keep that order, on which a sum's last digits depend, and a `limit` might choose others among equal rows.
    """
    selects = [node for node in nodes if "modifiers" in node]
    if len(selects) != 1 or not selects[0].get("where_clause") or any("limit" in node for node in nodes):
        return None
    [select] = selects
    table = select["from_table"]
    if table["type"] != "BASE_TABLE" or table["sample"] or any(select[name] for name in _CLAUSES):
        return None
    if not table_names(nodes).isdisjoint(filter(None, map(column_of, nodes))):  # a whole row has `_raw`
        return None
    others = [one for one in operands_of([select["where_clause"]], "CONJUNCTION_AND") if not _limits_time(one)]
    if len(others) != 1 or others[0]["type"] != "COMPARE_EQUAL" or not _is_column(others[0]["left"], "_key"):
        return None
    key = text_of(others[0]["right"])
    return None if is_zoned_time(key) else key  # keys are compared with such a text as times


def _limits_time(condition: Node) -> bool:
    if condition["type"] == "COMPARE_BETWEEN":
        column, limits = condition["input"], [condition["lower"], condition["upper"]]
    elif OPERATORS.get(condition["type"]) in BY_SIZE:
        column, limits = condition["left"], [condition["right"]]
    else:
        return False
    return _is_column(column, "_timestamp") and all(map(is_constant, nodes_in(limits)))


def _is_column(node: Node, name: str) -> bool:
    return column_of(node) == name and len(node["column_names"]) == 1


class OneKey:
    """One query's rows of one key. Only the keeper's thread may create it.

    Attributes:
        in_files: the query for the chosen rows of all keys.
        in_memory: the query that may take its place while `registered` yields True.
    """

    def __init__(self, key: str, rows: QueryRows, choice: Choice) -> None:
        self._key = key
        self._tables: dict[str, tuple[list[Part], Mapping[str, pa.DataType]]] = {}
        self.in_files = rows.select(choice)
        self.in_memory = rows.select(choice._replace(source=self._add_table))

    @contextlib.contextmanager
    def registered(self, connection: duckdb.DuckDBPyConnection, key_rows: KeyRows) -> Iterator[bool]:
        """Shows the key's rows to a connection during a block, and yields whether it can. Raises `ColumnsDamaged`."""
        found = key_rows.find([part for parts, _ in self._tables.values() for part in parts], self._key)
        if not found:
            yield False
            return
        for name, (parts, types) in self._tables.items():
            connection.register(name, Stream([found[part] for part in parts], types))
        yield True
        for name in self._tables:  # after an error, the connection is closed
            connection.unregister(name)

    def _add_table(self, parts: list[Part], types: Mapping[str, pa.DataType]) -> str:
        name = f"zbroker key rows {len(self._tables)}"
        self._tables[name] = parts, types
        # Without `offset`, a filter holds small chunks back, and the changed order changes a sum's last digits.
        return f"(from {identifier(name)} offset 0)"
