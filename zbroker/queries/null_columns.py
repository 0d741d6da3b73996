"""Finds the columns that a query names, and that no record has given a value yet. Pure, apart from binding names.

A field gets its column and its type with its first value. Until then, SQL over the same rows would see nulls.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from zbroker.archive.columns import FIRST_COLUMNS, LAST_COLUMNS
from zbroker.queries.expressions import Expressions, column_of
from zbroker.queries.joins import names_of_others
from zbroker.queries.statement import Node, identifier
from zbroker.queries.topic_table import TopicTable

_BUILT_IN = {*FIRST_COLUMNS, *LAST_COLUMNS, "_raw", "_raw_key", "_arrival", "_frames", "_number"}


def find_null_columns(
    nodes: Sequence[Node], tables: Mapping[str, TopicTable], expressions: Expressions
) -> dict[str, list[str]]:
    """Returns the columns by topic: fields that were always null, and those that an empty topic may be meant to have.

    If all topics are empty, a name is as likely a typo, and the query has no such columns.
    """
    found = {}
    for topic, table in tables.items():
        others = names_of_others(nodes, topic, tables)
        named = {name for qualifier, name in _references(nodes) if qualifier not in others} - _columns_of(table)
        if table.layout.columns or table.null_fields:
            named &= set(map(str.casefold, table.null_fields))
        elif any(other.layout.columns for other in tables.values()):
            named -= _names_with_a_meaning(nodes, tables, expressions)
        else:
            continue
        if named:
            found[topic] = sorted(named)
    return found


def with_null_columns(rows: str, names: Sequence[str]) -> str:
    """Returns rows with further columns. A null without a type suits any expression."""
    columns = "".join(f", null as {identifier(name)}" for name in names)
    return f"select *{columns} from ({rows})"


def _references(nodes: Sequence[Node]) -> Iterator[tuple[str | None, str]]:
    """Yields the qualifier and the name of each column. The qualifier is None in `using`, which means both sides."""
    for node in nodes:
        if name := column_of(node):
            yield ".".join(node["column_names"][:-1]).casefold(), name
        for shared in node.get("using_columns", ()):
            yield None, shared.casefold()


def _columns_of(table: TopicTable) -> set[str]:
    return _BUILT_IN | {column.name.casefold() for column in table.layout.columns}


def _names_with_a_meaning(
    nodes: Sequence[Node], tables: Mapping[str, TopicTable], expressions: Expressions
) -> set[str]:
    """Returns the names that stand only by themselves, and mean a column of another topic, an alias or the clock."""
    taken = {node.get("alias", "").casefold() for node in nodes}
    taken.update(name.casefold() for node in nodes for name in node.get("column_name_alias", ()))
    for table in tables.values():
        taken |= _columns_of(table) | set(map(str.casefold, table.null_fields))
    qualified = {name for qualifier, name in _references(nodes) if qualifier != ""}
    bare = {column_of(node): node for node in nodes if column_of(node) and column_of(node) not in qualified}
    return {
        name
        for name, node in bare.items()
        if name in taken or expressions.error(f"select {expressions.text(node)}", node) is None
    }
