"""Delivers a topic's rows in the log's order to those queries whose results depend on the order. Pure.

A user expects `last(celsius)` to be the newest reading. But DuckDB reads files in parallel, so without an `order by`
any row could be the last. `takes_row_order` detects such queries, and `in_order` sorts their input. Sorting is slow, so
other queries do without it.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.data.queries.expressions import arguments_of, function_of
from zbroker.data.queries.sent_values.aggregates import JOINS_TEXTS, LISTS
from zbroker.data.queries.statement import Node, has_name

_ENDS = ("first", "last")
_BY_ARRIVAL = (*_ENDS, *LISTS, *JOINS_TEXTS, "json_group_array", "json_group_object")
_IN_WINDOWS = (*_BY_ARRIVAL, "first_value", "last_value", "nth_value", "lag", "lead", "row_number")


def takes_row_order(sql: str, nodes: Sequence[Node]) -> bool:
    """Returns whether a query has `last(x)`, `lag(x)`, `distinct on` or the like without an order that decides it."""
    if not nodes:  # a PIVOT has no syntax tree
        return any(has_name(sql, name) for name in _BY_ARRIVAL)
    return any(map(_lacks_order, nodes))


def _lacks_order(node: Node) -> bool:
    name = function_of(node)
    if node.get("class") == "WINDOW":
        return name in _IN_WINDOWS and not node["orders"] and not node["arg_orders"]
    if node.get("class") == "FUNCTION":
        is_by_time = name in _ENDS and len(arguments_of(node)) > 1
        return name in _BY_ARRIVAL and not node["order_bys"]["orders"] and not is_by_time
    modifiers = node.get("modifiers", ())
    keys, orders = (sum(len(one.get(part, ())) for one in modifiers) for part in ("distinct_on_targets", "orders"))
    return keys > 0 and orders <= keys


def in_order(rows: str) -> str:
    """Returns the query for the same rows, which reach an aggregate in the log's order.

    DuckDB reads files and the branches of a union side by side, and only sorting undoes that. Numbering the sorted rows
    keeps them in one thread. DuckDB cannot push a filter below the numbering, so all rows of the period are sorted.
    """
    ordered = f"select * from ({rows}) order by _partition, _generation, _offset"
    return f"select * from ({ordered}) qualify row_number() over () > 0"
