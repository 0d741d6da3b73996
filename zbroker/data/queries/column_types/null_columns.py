"""Finds the columns that a query names although no record has given them a value yet, and adds them as nulls.

A field gets its column and its type with its first value that is not null. So if every record has `"error": null`,
there is no column `error`, and `where error is null` would fail. A join with a topic that is still empty would fail
too. In a database with a fixed schema, both queries would work. Other unknown names remain errors, since they are
probably typos.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from zbroker.data.archive.columns import ARRIVAL, FIRST_COLUMNS, LAST_COLUMNS, RAW_COLUMNS
from zbroker.data.queries.column_types.corrections import NUMBER
from zbroker.data.queries.expressions import Expressions, column_of
from zbroker.data.queries.joins import table_of
from zbroker.data.queries.statement import Node, identifier, nodes_in
from zbroker.data.queries.topic_table import TopicTable

_BUILT_IN = {*FIRST_COLUMNS, *LAST_COLUMNS, *RAW_COLUMNS, ARRIVAL, NUMBER, "_frames"}


def is_empty(table: TopicTable) -> bool:
    """Returns whether no record has shown any field of a topic."""
    return not table.layout.columns and not table.null_fields


def find_null_columns(
    nodes: Sequence[Node], tables: Mapping[str, TopicTable], expressions: Expressions
) -> dict[str, list[str]]:
    """Returns the columns by topic: fields that were always null, and the names that a query seeks in an empty topic.

    If all topics are empty, a name is as likely a typo, and the query has no such columns.
    """
    in_columns = (name for node in nodes for name in node.get("column_names", ()))  # as `before` in `before.id`
    named = set(map(str.casefold, (*in_columns, *_shared_names(nodes))))
    found = {}
    for topic, table in tables.items():
        if not is_empty(table):
            names = [name for name in sorted(table.null_fields) if name.casefold() in named]
        elif not all(map(is_empty, tables.values())):
            names = sorted(_names_sought_in(topic, nodes, expressions))
        else:
            continue
        taken = _BUILT_IN | {column.name.casefold() for column in table.layout.columns}
        if spellings := {name.casefold(): name for name in names if name.casefold() not in taken}:
            found[topic] = list(spellings.values())
    return found


def with_null_columns(rows: str, names: Sequence[str]) -> str:
    """Returns rows with further columns. A null without a type suits most expressions."""
    columns = "".join(f", null as {identifier(name)}" for name in names)
    return f"select *{columns} from ({rows})"


def _shared_names(nodes: Sequence[Node]) -> Iterator[str]:
    """Yields the names in `using`, which both sides of a join have."""
    return (name for node in nodes for name in node.get("using_columns", ()))


def _names_sought_in(topic: str, nodes: Sequence[Node], expressions: Expressions) -> Iterator[str]:
    """Yields the names that can mean only a topic's columns. A bare name in a join may be a typo for another topic."""
    yield from _shared_names(nodes)
    uses = [node for node in nodes if table_of(node) == topic.casefold()]
    qualifiers = {use["alias"].casefold() or topic.casefold() for use in uses}
    for column in filter(column_of, nodes):
        *qualifier, name = column["column_names"]
        if ".".join(qualifier).casefold() in qualifiers:
            yield name
    for select in (node for node in nodes if node.get("from_table") in uses):
        renamed = [one for one in select["select_list"] if one["alias"].casefold() != column_of(one)]
        aliases = {one["alias"].casefold() for one in renamed}
        for column in filter(column_of, nodes_in(select)):
            is_bare = len(column["column_names"]) == 1 and column_of(column) not in aliases
            # Names such as `current_date` are valid without any table.
            if is_bare and expressions.error(f"select {expressions.text(column)}", column):
                yield column["column_names"][0]
