"""Finds the columns whose type can change without a change to what a query computes.

A result is computed when its caller fetches it, so an overflow comes too late for a second attempt, and `7 // 2` has
another value than `7.0 // 2` without any error. So the syntax tree decides beforehand, and whatever is not known to be
harmless depends on the type. Values are followed by their names alone: a name stands for every column and every alias
that has it.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from zbroker.data.queries.expressions import (
    Expressions,
    arguments_of,
    column_named,
    column_of,
    function_of,
    table_names,
    unqualified,
)
from zbroker.data.queries.statement import Node, literal, nodes_in

Change = Literal["whole", "unsigned", "time"]
"""From a double to an integer, from a signed to an unsigned integer, or from text to a time."""

_PICKS_FIRST = re.compile(
    r"min|max|first|last|any_value|mode|arg_?(min|max)(_null)?|(min|max)_by|(first|last|nth)_value|quantile(_disc)?"
    r"|list|array_agg|unnest"
)
_PICKS_ANY = ("least", "greatest", "ifnull", "nullif")
_COUNTS = ("count", "approx_count_distinct")
_STATISTICS = r"/|avg|mean|median|quantile_cont|stddev\w*|var_\w+|variance|corr|covar_\w+|regr_\w+"
_OF_DOUBLES = rf"{_STATISTICS}|floor|ceil(ing)?|sqrt|ln|log\d*|exp|pow(er)?|isnan|isfinite|to_timestamp"
_SAME_RESULT: dict[Change, str] = {"whole": _OF_DOUBLES, "unsigned": _OF_DOUBLES, "time": r"(?!)"}
_SHOWS_TYPE: dict[Change, str] = {
    "whole": r"typeof|epoch_ms|make_timestamp_(ms|ns)|hex|bin|chr",
    "unsigned": r"typeof|hex|bin",
    "time": r"typeof|epoch\w*|date_?(trunc|part|diff|sub)|time_bucket|strftime|timezone|year|month|day\w*|hour|minute",
}
"""Functions that name their argument's type, or may need the new type."""
_STAYS_WHOLE: dict[Change, tuple[str, ...]] = {
    "whole": ("+", "-", "sum", "abs", "round", "trunc"),
    "unsigned": ("sum",),
    "time": (),
}
_INTEGERS = r"U?((TINY|SMALL|BIG|HUGE)INT|INTEGER|INT\d*)"
_TIMES = "TIMESTAMPTZ|TIMESTAMP WITH TIME ZONE"
_TEXTS = "VARCHAR|TEXT|STRING"
_SAME_CAST: dict[Change, str] = {
    "whole": rf"{_INTEGERS}|DOUBLE|FLOAT|DECIMAL|BOOL(EAN)?",
    "unsigned": rf"{_INTEGERS}|DOUBLE|FLOAT|DECIMAL|BOOL(EAN)?|{_TEXTS}",
    "time": _TIMES,
}
_COMPARES = re.compile(r"COMPARE_\w+")
_EXACT_LITERALS = ("NULL_LITERAL", "INTEGER")
_TESTS = ("OPERATOR_IS_NULL", "OPERATOR_IS_NOT_NULL")
_NOT_FOLLOWED = ("RECURSIVE_CTE_NODE", "PIVOT", "POSITIONAL_REFERENCE")
_HAS_ZONE_OR_SPACE = re.compile(r"\d \d|:[\d.]+(Z|[-+][\d:]+)$")


class _Roles(NamedTuple):
    """What an expression does with its operands.

    Attributes:
        passed: they get a common type, which is also the result's type.
        compared: they get a common type, which the result does not show.
        dependent: with another type, the result may differ.
    """

    passed: Sequence[Node] = ()
    compared: Sequence[Node] = ()
    dependent: Sequence[Node] = ()


class ColumnUses:
    """How a query uses the columns that may get one kind of change.

    Args:
        nodes: all nodes of the query's syntax tree.
        views: the names of the topics' views in SQL, which have the types before the change.
        columns: the names of those columns, in lower case.

    Attributes:
        dependent: the columns on whose types the answer may depend.
        calculated: those of the dependent columns that an operator such as `-` may get.
        shown: the columns whose types may be visible in the result.
    """

    def __init__(
        self,
        nodes: Sequence[Node],
        expressions: Expressions,
        views: Sequence[str],
        change: Change,
        columns: Collection[str],
    ) -> None:
        self._expressions = expressions
        self._views = views
        self._change = change
        self._columns = set(columns)
        self._aliases = _aliases(nodes)
        self._tables = table_names(nodes)
        self._printed = set(map(id, _printed_texts(nodes))) if change == "whole" else set()
        self.dependent: set[str] = set()
        self.calculated: set[str] = set()
        self.shown: set[str] = set()
        if not columns:
            return
        if not _can_follow(nodes, self._aliases.keys() | self._columns):
            self.dependent.update(columns)
            if not nodes or any(map(_is_operator, nodes)):
                self.calculated.update(columns)
        for node in nodes:
            self._visit(node)

    def _visit(self, node: Node) -> None:
        self.shown |= self._columns_in(node.get("select_list", ()))
        shows_type = re.fullmatch(_SHOWS_TYPE[self._change], function_of(node)) or self._is_exact_product(node)
        if shows_type or id(node) in self._printed:
            self.shown |= self._columns_in(_operands(node))
        for name in self._columns if node.get("ref_type") == "NATURAL" else node.get("using_columns", ()):
            self._check_common_type([column_named(name)], is_result=False)
        for united in _united(node):
            self._check_common_type(united, is_result=True)
        has_range = any(re.fullmatch(r"EXPR_\w+_RANGE", node.get(side, "")) for side in ("start", "end"))
        if has_range and self._change != "time":  # a window's frame is calculated in the type of its order
            self.dependent |= self._columns_in(order["expression"] for order in node["orders"])
        roles = self._roles(node)
        if len(roles.passed) > 1:
            self._check_common_type(roles.passed, is_result=True)
        self._check_common_type(roles.compared, is_result=False)
        dependent = self._columns_in(roles.dependent)
        self.dependent |= dependent
        if _is_operator(node):
            self.calculated |= dependent

    def _roles(self, node: Node) -> _Roles:
        kind = node.get("class")
        if kind in (None, "STAR") or node["type"] in _TESTS or id(node) in self._printed:
            return _Roles()
        if self._is_exact_product(node):
            return _Roles()
        if function_of(node):
            return self._roles_in_call(function_of(node), arguments_of(node))
        if kind == "CASE":
            return _Roles(passed=[*(check["then_expr"] for check in node["case_checks"]), node["else_expr"]])
        if kind == "SUBQUERY":
            selected = [one for branch in _branches(node["subquery"]["node"]) for one in branch]
            if node.get("child"):
                return _Roles(compared=[node["child"], *selected])
            return _Roles(passed=selected if node["subquery_type"] == "SCALAR" else ())
        if node["type"] == "OPERATOR_COALESCE":
            return _Roles(passed=_operands(node))
        if _COMPARES.fullmatch(node["type"]):
            return _Roles(compared=_operands(node))
        return _Roles() if _is_cast(node, _SAME_CAST[self._change]) else _Roles(dependent=_operands(node))

    def _is_exact_product(self, node: Node) -> bool:
        """Returns whether a node multiplies by a decimal. As a double, a whole number would make that inexact."""
        return self._change == "whole" and function_of(node) == "*" and self._is_decimal(node)

    def _is_decimal(self, node: Node, aliases_seen: frozenset[str] = frozenset()) -> bool:
        name = column_of(node)
        if name:
            meant = () if name in aliases_seen else self._aliases.get(name, ())
            return any(self._is_decimal(one, aliases_seen | {name}) for one in meant)
        if function_of(node) in ("*", "+", "-") or node["type"] == "OPERATOR_COALESCE":
            return any(self._is_decimal(one, aliases_seen) for one in _operands(node))
        return _is_cast(node, "DECIMAL")

    def _roles_in_call(self, name: str, arguments: list[Node]) -> _Roles:
        if _PICKS_FIRST.fullmatch(name):
            return _Roles(passed=arguments[:1])
        if name in ("lag", "lead"):
            # The default is cast to the value's type, which would round a double.
            is_exact = all(one.get("literal", {}).get("kind") in _EXACT_LITERALS for one in arguments[2:])
            return _Roles(passed=arguments[::2]) if is_exact else _Roles(dependent=arguments)
        if name == "if":
            return _Roles(passed=arguments[1:])
        if name in _PICKS_ANY or name in _STAYS_WHOLE[self._change]:
            return _Roles(passed=arguments)
        if name in _COUNTS or re.fullmatch(f"{_SAME_RESULT[self._change]}|{_SHOWS_TYPE[self._change]}", name):
            return _Roles()
        return _Roles(dependent=arguments)

    def _sources(self, expressions: Iterable[Node]) -> Iterator[Node]:
        """Yields the names, constants and other expressions from which some expressions take their types."""
        waiting = list(expressions)
        seen: set[str] = set()
        while waiting:
            node = waiting.pop()
            name = column_of(node)
            if node["class"] == "STAR":
                waiting += map(column_named, {*self._columns, *self._aliases} - seen)
            elif passed := self._roles(node).passed:
                waiting += passed
            elif not name:
                yield node
            elif name not in seen:
                seen.add(name)
                waiting += self._aliases.get(name, ())
                yield node

    def _columns_in(self, expressions: Iterable[Node]) -> set[str]:
        return self._columns.intersection(map(column_of, self._sources(expressions)))

    def _check_common_type(self, operands: Sequence[Node], *, is_result: bool) -> None:
        columns = self._columns_in(operands) - self.dependent
        if columns and not all(self._suits(one, is_result=is_result) for one in self._sources(operands)):
            self.dependent |= columns

    def _suits(self, source: Node, *, is_result: bool) -> bool:
        """Returns whether a value means the same beside a column's old type and beside its new type."""
        kind = source.get("literal", {}).get("kind")
        constant = self._expressions.constant(source)
        if kind in _EXACT_LITERALS:
            return self._change != "unsigned" or not is_result or not str(constant).startswith("-")
        if isinstance(constant, str) and kind != "NUMERIC":  # it is cast to the column's type, and '2.5' would be 3
            return self._is_same_time(constant) if self._change == "time" else constant.isdecimal()
        if self._change == "time" and column_of(source) in self._columns:
            return True
        types = self._types_of(source)
        if not types:  # an alias is judged by its own sources
            return column_of(source) in self._aliases or not (is_result or self._change == "time")
        if self._change == "time":
            return all(re.fullmatch(_TIMES, one) for one in types)
        # An integer and 0.5 give a DECIMAL, which Python cannot add to a float.
        suitable = f"{_INTEGERS}|DOUBLE" if is_result else rf"({_INTEGERS}|DOUBLE|DECIMAL\(.*\))(\[\])?"
        return all(re.fullmatch(suitable, one) for one in types)

    def _types_of(self, expression: Node) -> set[str]:
        """Returns an expression's type in each view that has all of its columns."""
        text = self._expressions.text(unqualified(expression, self._tables))
        queries = (f"select typeof((select {text} from {view} limit 0))" for view in self._views)
        return {self._expressions.value(sql, expression) for sql in queries} - {None}

    def _is_same_time(self, text: str) -> bool:
        """Returns whether a text is a time, unless it meant another time when it was compared with text in UTC."""
        time = f"try_cast({literal(text)} as timestamptz)"
        in_utc = f"timezone('UTC', try_cast({literal(text)} as timestamp))"
        meant = time if _HAS_ZONE_OR_SPACE.search(text) else in_utc  # with a space, it never compared rightly as text
        return bool(self._expressions.value(f"select {time} = {meant}", []))


def _is_operator(node: Node) -> bool:
    return function_of(node) in ("+", "-", "*", "//", "%", "<<", ">>", "&", "|")


def _is_cast(node: Node, types: str) -> bool:
    return re.fullmatch(types, node.get("type_expr", {}).get("type_name", ""), re.IGNORECASE) is not None


def _operands(node: Node) -> list[Node]:
    direct = [one for one in node.values() if isinstance(one, dict) and one.get("class") not in (None, "TYPE")]
    return [*direct, *node.get("children", ()), *arguments_of(node)]


def _branches(query: Node) -> list[list[Node]]:
    """Returns a query's select list, or those of a union's branches."""
    if "select_list" in query:
        return [query["select_list"]]
    return [branch for child in query.get("children", ()) for branch in _branches(child)]


def _united(node: Node) -> list[Sequence[Node]]:
    """Returns the groups of expressions that a union may put into one column."""
    if node.get("type") != "SET_OPERATION_NODE":
        return []
    branches = _branches(node)
    selected = [one for branch in branches for one in branch]
    if "BY_NAME" in node["setop_type"] or any(one["class"] == "STAR" for one in selected):
        return [selected]
    return list(zip(*branches, strict=False))


def _aliases(nodes: Sequence[Node]) -> dict[str, list[Node]]:
    """Returns the expressions for which each name may stand."""
    aliases = defaultdict(list)
    for node in nodes:
        if node.get("class") and node.get("alias"):
            aliases[node["alias"].casefold()].append(node)
        for entry in node.get("replace_list", ()):
            aliases[entry["key"].casefold()].append(entry["value"])
        for united in _united(node):
            for name in {one["alias"].casefold() or column_of(one) for one in united} - {""}:
                aliases[name] += united
    return dict(aliases)


def _printed_texts(nodes: Sequence[Node]) -> Iterator[Node]:
    """Yields the conversions to text that only fill the result, where 74 is to replace 74.0."""
    if not nodes:
        return
    query = nodes[0]["statements"][0]["node"]
    waiting = []
    for selected in query.get("select_list", ()):
        others = [one for one in query["select_list"] if one is not selected]
        named = set(map(column_of, nodes_in([others, query["where_clause"], query["having"], query["qualify"]])))
        if selected["alias"].casefold() not in named - {""}:
            waiting.append(selected)
    while waiting:
        node = waiting.pop()
        if function_of(node) in ("||", "concat", "concat_ws", "string_agg") or _is_cast(node, _TEXTS):
            yield node
            waiting += _operands(node)


def _can_follow(nodes: Sequence[Node], known: Collection[str]) -> bool:
    """Returns whether a query reaches the topics' values only by the names of columns and by aliases."""
    tables = {node.get(key, "").casefold() for node in nodes if "sample" in node for key in ("alias", "table_name")}
    for node in nodes:
        name = column_of(node)
        is_row_or_unnamed = name and name not in known and (name in tables or "(" in name)
        renames = node.get("column_name_alias") or node.get("aliases") or node.get("type") == "EXPRESSION_LIST"
        if renames and any(column_of(one) or one.get("type") == "BASE_TABLE" for one in nodes_in(node)):
            return False
        if is_row_or_unnamed or node.get("type") in _NOT_FOLLOWED or function_of(node) == "query":
            return False
        if node.get("class") == "STAR" and (node.get("rename_list") or node["alias"]):
            return False
    return bool(nodes)
