"""Finds a running total in the SQL of a view with `--each`. Pure.

`--each` runs the SQL for each period separately, so `sum(n) over (order by day)` would begin at zero in each period,
which is seldom what the user means. `SplitCheck` usually finds such a mistake by comparing the rows of several periods
with those of one run over all of them. While the input has records of only one period, there is nothing to compare. A
new view is then checked by its syntax instead, and refused if this module finds a running total.
"""

from __future__ import annotations

from collections.abc import Collection

from zbroker.data.queries.expressions import column_of, function_of
from zbroker.data.queries.statement import Node, nodes_in


def find_running_total(select: Node, times: Collection[str], *, has_margin: bool) -> str | None:
    """Returns a sentence about a column that aggregates along the result's time, or None if there is no such column.

    Args:
        select: the outermost node of the query.
        times: the result's columns with a date or a time.
    """
    names = {"_timestamp", *(name.casefold() for name in times)}
    keys = _names_of_key(select)
    for window in filter(_is_unbounded, nodes_in(select.get("select_list", []))):
        # Any other partition, such as an order or a batch, may end within its period or its margin.
        goes_on = all(column_of(node) in keys and not has_margin for node in window["partitions"])
        if goes_on and _reads(window["orders"], names):
            return (
                f"{function_of(window).removesuffix('_star')}(…) over (order by …) would begin again in each period; "
                "compute it in a second view over this view's rows, or if that is meant, add the period to its "
                "`partition by`"
            )
    return None


def _is_unbounded(node: Node) -> bool:
    """Returns whether a node is an aggregate over all earlier or all later rows."""
    if node.get("type") != "WINDOW_AGGREGATE":
        return False
    return bool(node["start"] == "UNBOUNDED_PRECEDING" or node["end"] == "UNBOUNDED_FOLLOWING")


def _names_of_key(select: Node) -> set[str]:
    """Returns `_key` and its aliases."""
    names = {"_key"}
    aliased = [(node["alias"].casefold(), column_of(node)) for node in nodes_in(select) if node.get("alias")]
    while found := {alias for alias, column in aliased if alias not in names and column in names}:
        names |= found
    return names


def _reads(tree: object, names: set[str]) -> bool:
    return not names.isdisjoint(map(column_of, nodes_in(tree)))
