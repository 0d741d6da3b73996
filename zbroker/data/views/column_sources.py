"""Finds out from a query's syntax whether a result column divides the input's records into independent groups. Pure.

In `select _key as oven, avg(t) from ovens group by all`, the row of oven 1 depends only on the records of oven 1. The
column `oven` then has a *source*: the expression `_key` over the table `ovens`. With a further column such as `rank()
over (order by avg(t))`, each row depends on all ovens, and `oven` has no source.

Views need this for two decisions. If a column's source is `_key`, erasing a key may delete that key's final rows. If
the time column's source depends only on `_timestamp`, one run can compute many periods. A wrong "yes" would delete or
falsify rows, so every construct that is not known to be safe gives "no source".

The search begins at the outermost SELECT, and follows the column down through subqueries and `with` to a table. A
`Node` is a node of DuckDB's syntax tree, as parsed JSON.
"""

from __future__ import annotations

import copy
import json
from collections import Counter
from typing import NamedTuple

from zbroker.data.queries.expressions import column_of, function_of
from zbroker.data.queries.sent_values.call_site import is_aggregate
from zbroker.data.queries.sent_values.syntax import column
from zbroker.data.queries.statement import Node, TablePath, nodes_in
from zbroker.data.views.default_key import is_same
from zbroker.data.views.subtotal_sql import UNNESTING, name_of

_TABLES = ("SELECT_NODE", "BASE_TABLE", "SUBQUERY", "JOIN", "EMPTY", "EXPRESSION_LIST")
_TABLE_FUNCTIONS = ("unnest", "range", "generate_series", "json_each")
"""The table functions that are safe. Others, such as `query_table` and `histogram`, may read a table that the syntax
does not show."""
_JOINS = ("REGULAR", "NATURAL", "CROSS", "ASOF")
_SCALARS = ("COLUMN_REF", "CONSTANT", "TYPE", "CAST", "FUNCTION", "OPERATOR", "CASE", "COMPARISON", "CONJUNCTION")


class ColumnSource(NamedTuple):
    """An expression over one column of a table, which gives a result column its values.

    A row depends only on those records of the table for which the expression has the row's value.
    """

    table: Node
    column: str
    expression: Node


def path_of(table: Node) -> TablePath:
    """Returns the name by which a query reads a table."""
    return tuple(table["qualified_name"]["path"])


def find_column_source(query: Node, name: str) -> ColumnSource | None:
    """Returns where a result's column comes from; None if a row may depend on records with other values.

    The query reads that table only once, unless it also has another name for it. It may read other tables in any way.
    """
    nodes = list(nodes_in(query))
    others = [node for node in nodes if "sample" in node and node["type"] not in _TABLES]
    if any(function_of(node.get("function", {})) not in _TABLE_FUNCTIONS for node in others):
        return None
    reads = Counter(_folded(node) for node in nodes if node.get("type") == "BASE_TABLE")
    found = ColumnSource({}, name.casefold(), column(name))
    defined: dict[str, Node] = {}
    while (step := _step_down(query, found)) is not None:
        found, table = step, step.table
        defined |= {entry["key"].casefold(): entry["value"] for entry in query["cte_map"]["map"]}
        if table["type"] == "SUBQUERY":
            query = table["subquery"]["node"]
        elif reads[_folded(table)] > 1:
            break
        elif (inner := defined.get(_folded(table))) is None:
            return found
        elif inner["aliases"]:
            break
        else:
            query = inner["query_node"]
    return None


def _folded(table: Node) -> str:
    return ".".join(path_of(table)).casefold()


def _step_down(select: Node, outer: ColumnSource) -> ColumnSource | None:
    """Rewrites an expression over a SELECT's result as an expression over the first table in its FROM.

    Returns None if the SELECT may combine records for which the expression has different values.
    """
    if select["type"] != "SELECT_NODE" or select["sample"] or len(select["group_sets"]) > 1:
        return None
    if any(one["type"] != "ORDER_MODIFIER" and one.get("distinct_on_targets") != [] for one in select["modifiers"]):
        return None
    table = _first_table(select["from_table"])
    if table is None or (item := _item_named(select, outer.column, name_of(table).casefold())) is None:
        return None
    # An item without aggregates has one value for all records of a group, or else DuckDB would refuse the query.
    steps = [node for node in nodes_in(item) if "class" in node]
    if any(node["class"] not in _SCALARS or is_aggregate(node) or function_of(node) in UNNESTING for node in steps):
        return None
    columns = {_column_in(node, table) for node in steps if column_of(node)}
    if len(columns) != 1 or not (read := columns.pop()):
        return None
    expression = copy.deepcopy(outer.expression)
    for node in list(filter(column_of, nodes_in(expression))):
        node.clear()
        node.update(copy.deepcopy(item))
    own = nodes_in(select | {"from_table": None, "cte_map": None})
    for window in (node for node in own if node.get("class") == "WINDOW"):
        parts = window["partitions"]  # an alias does not count, since a field with its name would go first
        parts = [part for part in parts if all(_column_in(one, table) for one in nodes_in(part) if column_of(one))]
        if not any(is_same(part, one) for part in parts for one in (item, expression)):
            return None
    for node in filter(column_of, nodes_in(expression)):
        node["column_names"] = [read]
    return ColumnSource(table, read, expression)


def _first_table(table: Node) -> Node | None:
    """Returns the table in FROM of which each joined row has exactly one record, whatever the other records are."""
    while table["type"] == "JOIN" and not (table["sample"] or table["alias"]):
        if table["join_type"] not in ("INNER", "LEFT", "SEMI", "ANTI") or table["ref_type"] not in _JOINS:
            return None
        table = table["left"]
    is_plain = table["type"] in ("BASE_TABLE", "SUBQUERY") and not (table["sample"] or table["column_name_alias"])
    return table if is_plain else None


def _item_named(select: Node, name: str, table: str) -> Node | None:
    """Returns the expression of the first column with a name. A `*` may have any name."""
    for item in select["select_list"]:
        if (item["alias"].casefold() or column_of(item)) == name:
            named: Node = item
            return named
        if any(node.get("class") == "STAR" or function_of(node) in UNNESTING for node in nodes_in(item)):
            is_all = item["class"] == "STAR" and not item["columns"] and item["relation_name"].casefold() in ("", table)
            is_changed = item["alias"] or name in json.dumps(item, ensure_ascii=False).casefold()
            return column(name) if is_all and not is_changed else None
    return None


def _column_in(node: Node, table: Node) -> str:
    """Returns the name of a column; empty if it names another table, or is a member of an object."""
    qualifiers = [name.casefold() for name in node["column_names"][:-1]]
    return column_of(node) if qualifiers in ([], [name_of(table).casefold()]) else ""
