"""Gives records in the log's order to the aggregates whose results depend on it. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.data.queries.expressions import arguments_of, function_of
from zbroker.data.queries.sent_values.aggregates import JOINS_TEXTS, LISTS
from zbroker.data.queries.statement import Node, has_name

_ENDS = ("first", "last")
_BY_ARRIVAL = (*_ENDS, *LISTS, *JOINS_TEXTS, "json_group_array", "json_group_object")


def takes_row_order(sql: str, nodes: Sequence[Node]) -> bool:
    """Returns whether a query has an aggregate such as `last(x)` or `list(x)` without an `order by` of its own."""
    if not nodes:  # a PIVOT has no syntax tree
        return any(has_name(sql, name) for name in _BY_ARRIVAL)
    return any(
        node.get("class") == "FUNCTION"
        and function_of(node) in _BY_ARRIVAL
        and not node["order_bys"]["orders"]
        and not (function_of(node) in _ENDS and len(arguments_of(node)) > 1)
        for node in nodes
    )


def in_order(rows: str) -> str:
    """Returns the query for the same rows, which reach an aggregate in their order.

    DuckDB otherwise reads files side by side, and even with one thread it reads the first part of a union last.
    Numbering the rows prevents both, and needs no sorting. No filter passes the numbering, so other queries do without.
    """
    return f"select * from ({rows}) qualify row_number() over () > 0"
