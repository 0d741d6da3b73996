"""Finds valid SQL whose result is probably not what its author meant.

The syntax tree gives the suspects. Each suspect is then tried on the topics' views, so that a note has a reason.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator, Mapping, Sequence

from zbroker.formats.record_json import VALUE
from zbroker.history.columns import Layout
from zbroker.history.corrections import NUMBER, has_column, number_in
from zbroker.history.expressions import Expressions, arguments_of, column_of, function_of
from zbroker.history.statement import Node, nodes_in

SAMPLE_VALUES = 200

_ORDERS_ARGUMENTS = re.compile(r"min|max|median|quantile(_disc)?|least|greatest")
_ORDERS_SECOND_ARGUMENT = re.compile(r"arg_?(min|max)\w*|(min|max)_by")
_INEQUALITY = re.compile(r"COMPARE_(LESS|GREATER)THAN\w*")
_WINTER_AND_SUMMER = "(select now() - to_months(months::integer) as moment from range(0, 12, 3) months(months))"


class Pitfalls:
    """Checks one query.

    Args:
        nodes: all nodes of the query's syntax tree.
        views: the layout of each view, by the view's name in SQL.
    """

    def __init__(self, nodes: Sequence[Node], expressions: Expressions, views: Mapping[str, Layout]) -> None:
        self._nodes = nodes
        self._expressions = expressions
        self._views = views
        selected = [one for node in nodes for one in node.get("select_list", ())]
        self._aliases = {one["alias"].casefold(): one for one in selected if one["alias"]}

    def notes(self) -> list[str]:
        """Returns a note for each pitfall."""
        return list(dict.fromkeys([*self._text_orders(), *self._divisions(), *self._buckets()]))

    def compared_doubles(self, layout: Layout) -> list[str]:
        """Returns the names of a topic's columns of doubles whose order decides something in the query."""
        operands = [self._expanded(one) for node in self._nodes for one in _ordered_by(node, layout)]
        used = set(map(column_of, nodes_in(operands)))
        return [column.name for column in layout.columns if column.type == "double" and column.name.casefold() in used]

    def _text_orders(self) -> Iterator[str]:
        for view, layout in self._views.items():
            texts = {column.name.casefold() for column in layout.columns if column.type in ("text", "json")}
            for node in self._nodes:
                # Keys are names, so any order suits a list of keys.
                suspects = texts | ({"_misfits"} if "modifiers" in node else {"_misfits", "_key"})
                for written in _ordered_by(node, layout):
                    if self._is_of_other_topic(written, layout):
                        continue
                    operand = self._expanded(written)
                    if not suspects.isdisjoint(map(column_of, nodes_in(operand))):
                        yield from self._text_order(operand, view, layout)

    def _is_of_other_topic(self, operand: Node, layout: Layout) -> bool:
        """Returns whether each column of an expression has the name or alias of another topic before it."""
        others = {other.topic.casefold() for other in self._views.values() if other.topic != layout.topic}
        for column in filter(column_of, nodes_in(operand)):
            name = ".".join(column["column_names"][:-1]).casefold()
            aliased = [node for node in self._nodes if name and node.get("alias", "").casefold() == name]
            tables = [".".join(node.get("qualified_name", {}).get("path", ())).casefold() for node in aliased]
            if not others.issuperset(tables or [name]):
                return False
        return True

    def _text_order(self, operand: Node, view: str, layout: Layout) -> Iterator[str]:
        if self._type(operand, view) not in ("VARCHAR", "JSON"):
            return
        text = self._expressions.text(operand)
        sample = f"select ({text})::varchar as cell from {view} where ({text}) is not null limit {SAMPLE_VALUES}"
        # Digits with a leading zero are a code.
        is_numeric = f"count({number_in('cell')}) * 2 >= count(*) and not bool_and(regexp_matches(cell, '^0[0-9]'))"
        if self._expressions.value(f"select {is_numeric} from ({sample})", operand):
            is_plain = column_of(operand) == VALUE and not has_column(layout, NUMBER)
            remedy = NUMBER if is_plain else f"try_cast({text} as double)"
            yield (
                f"{text} of {layout.topic} is text, so its numbers are compared letter by letter, and 9 is above 10; "
                f"write {remedy} instead"
            )

    def _divisions(self) -> Iterator[str]:
        rounded = [one for node in self._nodes if function_of(node) in ("floor", "trunc") for one in arguments_of(node)]
        for node in self._nodes:
            if function_of(node) not in ("//", "divide") or node in rounded:
                continue
            # In a join, no single view may have both arguments.
            if any(self._has_type(part, "DOUBLE") for part in (node, *arguments_of(node))):
                left, right = map(self._expressions.text, arguments_of(node))
                yield f"{left} // {right} is not rounded, because it divides doubles; write trunc({left} / {right})"

    def _buckets(self) -> Iterator[str]:
        for node in self._nodes:
            if function_of(node) != "time_bucket" or len(arguments_of(node)) != 2:
                continue
            width, time = arguments_of(node)
            call = f"time_bucket({self._expressions.text(width)}"
            differs = f"{call}, moment)::timestamp <> {call}, moment::timestamp)"
            is_shifted = self._expressions.value(f"select bool_or({differs}) from {_WINTER_AND_SUMMER}", width)
            if is_shifted and self._has_type(time, "TIMESTAMP WITH TIME ZONE"):
                yield (
                    "time_bucket counts from midnight in UTC, not in the query's time zone; "
                    f"write time_bucket(…, {self._expressions.text(time)}::timestamp), or use date_trunc"
                )

    def _has_type(self, expression: Node, name: str) -> bool:
        return any(self._type(self._expanded(expression), view) == name for view in self._views)

    def _type(self, expression: Node, view: str) -> object:
        text = self._expressions.text(expression)
        return self._expressions.value(f"select typeof((select {text} from {view} limit 0))", expression)

    def _expanded(self, expression: Node, expanding: frozenset[str] = frozenset()) -> Node:
        """Returns an expression in terms of a view's columns: without aliases, and without the names of tables."""
        expanded = copy.deepcopy(expression)
        for node in list(filter(column_of, nodes_in(expanded))):
            name = column_of(node)
            meant = self._aliases.get(name)
            if meant is None or name in expanding or node in nodes_in(meant):
                node["column_names"] = node["column_names"][-1:]
            else:
                node.clear()
                node.update(self._expanded(meant, expanding | {name}))
        return expanded


def _ordered_by(node: Node, layout: Layout) -> list[Node]:
    """Returns the expressions whose order decides a node's result."""
    if node.get("show_type") == "SUMMARY":
        selected = (node.get("query") or {}).get("select_list", ())
        return _without_stars(selected, layout)
    if "modifiers" in node:
        branches = [node] if "select_list" in node else [one for one in nodes_in(node) if "select_list" in one]
        lists = [_without_stars(branch["select_list"], layout) for branch in branches]
        orders = [order["expression"] for modifier in node["modifiers"] for order in modifier.get("orders", ())]
        return [one for order in orders for selected in lists for one in _sort_keys(order, selected)]
    if _ORDERS_ARGUMENTS.fullmatch(function_of(node)):
        return arguments_of(node)
    if _ORDERS_SECOND_ARGUMENT.fullmatch(function_of(node)):
        return arguments_of(node)[1:2]
    if node.get("class") == "COMPARISON" and _INEQUALITY.fullmatch(node["type"]):
        return [node["left"], node["right"]]
    if node.get("class") == "BETWEEN":
        return [node["input"]]
    if function_of(node):
        return [order["expression"] for order in node.get("order_bys", node).get("orders", ())]
    return []


def _sort_keys(order: Node, selected: list[Node]) -> list[Node]:
    """Returns what an entry of `order by` stands for. With `all`, the later columns only break ties."""
    if order["class"] == "STAR":
        return selected[:1]
    if order.get("literal", {}).get("kind") == "INTEGER":
        position = int(order["literal"]["text"])
        return selected[position - 1 : position]
    return [order]


def _without_stars(selected: Sequence[Node], layout: Layout) -> list[Node]:
    names = layout.schema(raw=True).names
    columns = [{"class": "COLUMN_REF", "type": "COLUMN_REF", "column_names": [name]} for name in names]
    return [column for one in selected for column in (columns if one["class"] == "STAR" else [one])]
