"""Finds the columns of a query's result that its outermost GROUP BY names. Pure.

A view stores each row under a key in a compacted topic. The grouped columns identify a row, so they are the key unless
the user gives `--key-field`. For `select _key as oven, avg(t) from ovens group by 1`, that is `oven`. GROUP BY may name
a column by position, by alias or by its expression, or may be `group by all`.

A `Node` is a node of DuckDB's syntax tree, as parsed JSON.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.data.queries.expressions import CLOCK_NAMES, column_of, function_of
from zbroker.data.queries.sent_values.aggregates import AGGREGATES
from zbroker.data.queries.statement import Node, nodes_in

_NO_MEANING = ("alias", "query_location", "query_location_length")
_ONLY_PICK_ROWS = ("where_clause", "having", "qualify", "condition", "modifiers")


def grouped_columns(select: Node, columns: Sequence[str]) -> list[str]:
    """Returns the grouped columns in the result's order; none if the query has no GROUP BY.

    Args:
        select: the outermost node of the query.
        columns: the names of the result's columns.
    """
    items = _one_for_each_column(select.get("select_list", []), columns)
    if items is None:
        return []
    if select["aggregate_handling"] == "FORCE_AGGREGATES":  # `group by all`
        return _without_aggregates(items, columns)
    groups = select["group_expressions"]
    return [
        name
        for position, (item, name) in enumerate(zip(items, columns, strict=True), 1)
        if any(_selects(group, item, position) for group in groups)
    ]


def places_in_keys(select: Node, columns: Sequence[str], keys: Sequence[str]) -> set[int]:
    """Returns the places in the SQL of all expressions that may go into the values of the key columns."""
    items = _one_for_each_column(select.get("select_list", []), columns)
    if items is not None:
        select = select | {"select_list": [item for item, name in zip(items, columns, strict=True) if name in keys]}
    nodes = list(nodes_in(select)) if keys else []
    filters = {id(node) for node in nodes_in([one.get(name) for one in nodes for name in _ONLY_PICK_ROWS])}
    return {node["query_location"] for node in nodes if "query_location" in node and id(node) not in filters}


def _one_for_each_column(items: list[Node], columns: Sequence[str]) -> list[Node] | None:
    """Returns the select list with its `*` spelt out, or None if that cannot be done."""
    stars = [at for at, item in enumerate(items) if any(node.get("class") == "STAR" for node in nodes_in(item))]
    if len(stars) == 1 and items[stars[0]]["class"] == "STAR":
        at = stars[0]
        names = columns[at : at + len(columns) - len(items) + 1]
        spelt = [{"class": "COLUMN_REF", "alias": "", "column_names": [name]} for name in names]
        return [*items[:at], *spelt, *items[at + 1 :]]
    return items if len(items) == len(columns) else None


def _without_aggregates(items: list[Node], columns: Sequence[str]) -> list[str]:
    grouped = []
    computed = set(CLOCK_NAMES)  # also the aliases of aggregates, which later columns may use
    for item, name in zip(items, columns, strict=True):
        nodes = list(nodes_in(item))
        is_aggregate = any(node.get("class") == "WINDOW" or function_of(node) in AGGREGATES for node in _own(item))
        if not is_aggregate and set(map(column_of, nodes)) - computed - {""}:
            grouped.append(name)
        else:
            computed.add(name.casefold())
    return grouped


def _own(expression: Node) -> list[Node]:
    """Returns an expression's nodes without those of its subqueries."""
    nodes = list(nodes_in(expression))
    inner = {id(node) for node in nodes_in([node["subquery"] for node in nodes if "subquery" in node])}
    return [node for node in nodes if id(node) not in inner]


def _selects(group: Node, item: Node, position: int) -> bool:
    """Returns whether an entry of GROUP BY means an entry of the select list."""
    if group["class"] == "CONSTANT":
        return bool(group["literal"].get("text") == str(position))
    is_alias = group.get("column_names") and [name.casefold() for name in group["column_names"]] == [
        item["alias"].casefold()
    ]
    return bool(is_alias) or is_same(group, item)


def is_same(one: object, other: object) -> bool:
    """Returns whether two expressions are equal, apart from their aliases and places."""
    if isinstance(one, dict) and isinstance(other, dict):
        if column_of(one) and column_of(other):  # either may have the name of its table
            pairs = zip(reversed(one["column_names"]), reversed(other["column_names"]), strict=False)
            return all(left.casefold() == right.casefold() for left, right in pairs)
        return all(is_same(one.get(name), other.get(name)) for name in one if name not in _NO_MEANING)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(is_same, one, other))
    return one == other
