"""Decides whether a query has to read records outside its period, only to learn a topic's columns. Pure.

A topic's columns come from the records that are read, and normally only the period in `where` is read. Take `select
humidity from ovens where _timestamp > '2026-03-03'`. If only older records have `humidity`, the period has no such
column, and the query would fail although it should give nulls. The caller then reads all records.

Reading more only costs time, while reading too little changes the answer. So whenever a name is not understood here,
the other records count as needed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from zbroker.data.archive.columns import ARRIVAL, FIRST_COLUMNS, LAST_COLUMNS, RAW_COLUMNS
from zbroker.data.queries.column_types.corrections import NUMBER
from zbroker.data.queries.expressions import CLOCK_NAMES, column_of, function_of, table_names
from zbroker.data.queries.joins import names_of_others, table_of
from zbroker.data.queries.statement import Node, nodes_in, uses_positions
from zbroker.data.queries.topic_table import TopicTable
from zbroker.formats.record_json import VALUE

_BUILT_IN = frozenset((*FIRST_COLUMNS, *LAST_COLUMNS, *RAW_COLUMNS, *CLOCK_NAMES, ARRIVAL, "_frames"))


def needs_other_records(nodes: Sequence[Node], topic: str, tables: Mapping[str, TopicTable] | None = None) -> bool:
    """Returns whether a query may need columns that only a topic's records outside the query's period have.

    Args:
        nodes: all nodes of the query's tree.
        tables: each of the query's topics, as read for its period. Without them, only the SQL decides.
    """
    if not nodes or uses_positions(nodes) or any(map(_takes_all_columns, nodes)):
        return True
    # A `*` shows the columns of the records that are read, unless they have to match those of another table.
    is_matched = sum(map(bool, map(table_of, nodes))) > 1 or any("setop_type" in node for node in nodes)
    if is_matched and any(node.get("class") == "STAR" for node in nodes):
        return True
    if tables is None:
        return False
    table = tables[topic]
    fields = _fields_of(table)
    if fields & CLOCK_NAMES:  # such a field hides the clock, so the period is not what it seems to be
        return True
    present = _BUILT_IN | (fields - {name.casefold() for name in table.unfilled})
    if VALUE in present:
        present |= {NUMBER}
    lacking = set(_used_names(nodes, names_of_others(nodes, topic, tables))) - present
    explained = _aliases(nodes)
    # A subquery takes a name from the outer query only if its own topic has no such column.
    if not any(node.get("class") == "SUBQUERY" for node in nodes):
        explained.update(*(_fields_of(other) for name, other in tables.items() if name != topic))
    explained -= fields | {name.casefold() for name in table.null_fields}
    return not lacking <= explained


def _takes_all_columns(node: Node) -> bool:
    is_pattern = node.get("class") == "STAR" and (node["columns"] or node["expr"])
    return bool(is_pattern or node.get("ref_type") == "NATURAL" or "show_type" in node)


def _fields_of(table: TopicTable) -> set[str]:
    return {column.name.casefold() for column in table.layout.columns}


def _used_names(nodes: Sequence[Node], other_topics: Collection[str]) -> Iterator[str]:
    """Yields the names that may be a topic's columns, or its whole row. In `t.air.celsius`, that is `air`."""
    tables = table_names(nodes)
    for node in nodes:
        yield from (name.casefold() for name in node.get("using_columns", ()))
        if not column_of(node):
            continue
        path = [name.casefold() for name in node["column_names"]]
        place = next((place for place, name in enumerate(path) if name not in tables), len(path) - 1)
        if ".".join(path[:place]) not in other_topics:
            yield path[place]


def _aliases(nodes: Sequence[Node]) -> set[str]:
    """Returns the names that a query gives to columns, unless it may also mean a field, as in `sum(n) as n`."""
    aliases = {name.casefold() for node in nodes for name in node.get("column_name_alias", ())}
    doubtful = table_names(nodes)
    for select in (node for node in nodes if "select_list" in node):
        for expression in select["select_list"]:
            alias = expression["alias"].casefold() or function_of(expression).removesuffix("_star")  # `order by count`
            aliases.add(alias)
            if alias in map(column_of, nodes_in([expression, select["where_clause"]])):
                doubtful.add(alias)
    return aliases - doubtful
