"""Reads from DuckDB's plan what a query does with the values of the marked type.

DuckDB has resolved all aliases, subqueries and `group by all` by then, and a value keeps its type on its way through
them. The plan's JSON is no stable interface, so its reading is tried on known queries before it is trusted.
"""

from __future__ import annotations

import functools
import json
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

import duckdb

from zbroker.data.queries.column_types.fields import MARKED_SCALE, MARKED_WIDTH, SQL_TYPES
from zbroker.data.queries.column_types.mixed_types import Use
from zbroker.data.queries.statement import Node, nodes_in

KNOWN_QUERIES: dict[str, set[Use]] = {
    "select v, count(*) from t group by all order by all": {"tells apart", "sorts"},
    "select count(distinct v), first(v), v::varchar from t group by 3": {"tells apart", "becomes text"},
    "select avg(v), max(v) from t where v <> 'n/a'": {"calculates", "picks", "meets text", "meets word"},
    "select 1 from t a join t b using (v) where a.v = 17 or a.v = b.n": {"tells apart", "meets integer", "converts"},
}
"""Over a table `t` with the marked column `v` and the double `n`."""

_KEYS = ("groups", "distinct_targets", "partitions")
_SET_OPERATIONS = ("LOGICAL_UNION", "LOGICAL_EXCEPT", "LOGICAL_INTERSECT")
_EQUALITY = re.compile(r"COMPARE_(NOT)?EQUAL|COMPARE_(NOT_)?(IN|DISTINCT_FROM)|contains|list_contains|list_has")
_PICKS = re.compile(r"COMPARE_\w+|min|max|least|greatest")
_PICKS_BY_SECOND = re.compile(r"arg_?(min|max)\w*|(min|max)_by")
_TELLS_APART = re.compile(r"mode|histogram|approx_count_distinct|list_(distinct|unique)")
_PASSES_ON = re.compile(
    r"OPERATOR_(IS_NULL|IS_NOT_NULL|COALESCE)|WINDOW_(LAG|LEAD|\w+_VALUE)|count|first|last|any_value|arbitrary|list"
    r"|array_agg|len|length|array_length|(list|array)_(extract|value)|struct_pack|row"
)
_INTEGERS = re.compile(r"U?((TINY|SMALL|BIG|HUGE)INT|INTEGER)")
_NUMBER = re.compile(r"[-+]?[\d.]+")


class UnreadablePlan(Exception):
    """DuckDB shows no plan for the query, or one of an unknown form."""


def find_uses(connection: duckdb.DuckDBPyConnection, sql: str) -> Counter[Use]:
    """Returns how often a query makes each use of the marked values. Raises `UnreadablePlan`."""
    if not _reads_known_queries():
        raise UnreadablePlan(f"zbroker cannot read the plans of DuckDB {duckdb.__version__}")
    return uses_in_plan(connection, sql)


def uses_in_plan(connection: duckdb.DuckDBPyConnection, sql: str) -> Counter[Use]:
    """Does the same as `find_uses`, but trusts the plan's form."""
    [(text,)] = connection.execute("select json_serialize_plan(?)", [sql]).fetchall()
    plan = json.loads(text)
    if plan.get("error"):
        raise UnreadablePlan("DuckDB shows no plan for this kind of query")
    try:
        nodes = list(nodes_in(plan))
        uses = Counter(use for node in nodes for use in (*_uses_by_operator(node), *_uses_by_expression(node)))
    except (LookupError, TypeError, AttributeError):
        raise UnreadablePlan(f"zbroker cannot read this plan of DuckDB {duckdb.__version__}") from None
    if uses["becomes text"] and any(node.get("type") in _SET_OPERATIONS for node in nodes):
        uses["meets text"] += 1  # a union with text looks like a cast
    return uses


@functools.cache
def _reads_known_queries() -> bool:
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.execute(f"create table t (v {SQL_TYPES['marked']}, n double)")
        try:
            return all(set(uses_in_plan(connection, sql)) == uses for sql, uses in KNOWN_QUERIES.items())
        except (UnreadablePlan, duckdb.ProgrammingError):
            return False


def _uses_by_operator(node: Node) -> Iterator[Use]:
    if any(_is_marked(key) for name in _KEYS for key in node.get(name) or ()):
        yield "tells apart"
    if "null_order" in node and _is_marked(node["expression"]):
        yield "sorts"
    if "comparison" in node and _is_marked(node["left"]):  # a join's condition
        yield "tells apart" if _EQUALITY.fullmatch(node["comparison"]) else "picks"


def _uses_by_expression(node: Node) -> Iterator[Use]:
    if "expression_class" not in node:
        return
    operands = node.get("children", [])
    name = node.get("qname", {}).get("path", [""])[-1]
    marked = list(filter(_is_marked, operands))

    def is_one_of(pattern: re.Pattern[str]) -> bool:
        return bool(pattern.fullmatch(node["type"]) or pattern.fullmatch(name))

    if node["type"] == "OPERATOR_CAST":
        yield from _uses_by_cast(node, operands[0])
    elif not marked:
        return
    elif is_one_of(_EQUALITY):
        if sum(one["type"] != "OPERATOR_CAST" for one in marked) > 1:
            yield "tells apart"
    elif is_one_of(_PICKS_BY_SECOND):
        if _is_marked(operands[1]):
            yield "picks"
    elif is_one_of(_PICKS):
        yield "picks"
    elif not is_one_of(_PASSES_ON) and not is_one_of(_TELLS_APART):
        yield "calculates"
    elif is_one_of(_TELLS_APART) or node.get("aggregate_type") == "DISTINCT" or node.get("distinct"):
        yield "tells apart"


def _uses_by_cast(cast: Node, operand: Node) -> Iterator[Use]:
    """DuckDB casts the operands of a comparison, a union or a `case` to a common type, which shows what they meet."""
    if _is_marked(operand) and _is_json(cast):
        yield "calculates"
    elif _is_marked(operand):
        yield "becomes text" if _element_type(cast)["id"] == "VARCHAR" else "converts"
    elif not _is_marked(cast) or operand.get("value", {}).get("is_null"):
        return
    elif _element_type(operand)["id"] == "VARCHAR":
        yield "meets text"
        if operand["type"] == "VALUE_CONSTANT" and not _NUMBER.fullmatch(operand["value"]["value"]):
            yield "meets word"
    elif operand["type"] == "VALUE_CONSTANT" and _INTEGERS.fullmatch(_element_type(operand)["id"]):
        yield "meets integer"
    else:
        yield "converts"


def _element_type(expression: Node) -> Any:
    """Returns an expression's type, or for a list, the type of its innermost items."""
    kind = expression.get("return_type") or expression.get("value", {}).get("type") or {"id": ""}
    while kind["id"] == "LIST":
        kind = kind["type_info"]["child_type"]
    return kind


def _is_json(expression: Node) -> bool:
    return bool((_element_type(expression).get("type_info") or {}).get("alias") == "JSON")


def _is_marked(expression: Node) -> bool:
    details = _element_type(expression).get("type_info") or {}
    return (details.get("width"), details.get("scale")) == (MARKED_WIDTH, MARKED_SCALE)
