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
from typing import Any, NamedTuple

import duckdb

from zbroker.data.queries.column_types.fields import MARKED_SCALE, MARKED_WIDTH, PLAIN_NUMBER, SQL_TYPES
from zbroker.data.queries.column_types.mixed_types import Use
from zbroker.data.queries.statement import Node, nodes_in

KNOWN_QUERIES: dict[str, set[Use]] = {
    "select v, count(*) from t group by all order by all": {"tells apart", "sorts"},
    "select count(distinct v), first(v), v::varchar from t group by 3": {"tells apart", "becomes text"},
    "select avg(v), max(v) from t where v <> 'n/a'": {"calculates", "picks", "meets word"},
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
    r"|array_agg|len|length|array_length|(list|array)_(extract|value)|struct_pack|row|to_json|json_(object|array)"
)
_INTEGERS = re.compile(r"U?((TINY|SMALL|BIG|HUGE)INT|INTEGER)")
_DIGITS = re.compile(f"{PLAIN_NUMBER}|true|false")


class UnreadablePlan(Exception):
    """DuckDB shows no plan for the query, or one of an unknown form."""


class Plan(NamedTuple):
    """What a plan shows.

    Attributes:
        uses: how often the query makes each use of the marked values.
        converted_words: how many constants such as 'n/a' it casts from text to another type. That fails when it runs.
    """

    uses: Counter[Use]
    converted_words: int


def read_plan_of(connection: duckdb.DuckDBPyConnection, sql: str) -> Plan:
    """Returns what a query's plan shows. Raises `UnreadablePlan`."""
    if not _reads_known_queries():
        raise UnreadablePlan(f"zbroker cannot read the plans of DuckDB {duckdb.__version__}")
    return read_trusted_plan(connection, sql)


def read_trusted_plan(connection: duckdb.DuckDBPyConnection, sql: str) -> Plan:
    """Does the same as `read_plan_of`, but trusts the plan's form."""
    [(text,)] = connection.execute("select json_serialize_plan(?)", [sql]).fetchall()
    plan = json.loads(text)
    if plan.get("error"):
        raise UnreadablePlan("DuckDB shows no plan for this kind of query")
    try:
        nodes = list(nodes_in(plan))
        uses = Counter(use for node in nodes for use in (*_uses_by_operator(node), *_uses_by_expression(node)))
        converted_words = sum(map(_converts_word, nodes))
    except (LookupError, TypeError, AttributeError):
        raise UnreadablePlan(f"zbroker cannot read this plan of DuckDB {duckdb.__version__}") from None
    if uses["becomes text"] and any(node.get("type") in _SET_OPERATIONS for node in nodes):
        uses["meets text"] += 1  # a union with text looks like a cast
    return Plan(uses, converted_words)


@functools.cache
def _reads_known_queries() -> bool:
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.execute(f"create table t (v {SQL_TYPES['marked']}, n double)")
        try:
            return all(set(read_trusted_plan(connection, sql).uses) == uses for sql, uses in KNOWN_QUERIES.items())
        except (UnreadablePlan, duckdb.ProgrammingError):
            return False


def _uses_by_operator(node: Node) -> Iterator[Use]:
    if any(_has_marked(key) for name in _KEYS for key in node.get(name) or ()):
        yield "tells apart"
    if "null_order" in node and _is_marked(node.get("expression", {})):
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

    if (node.get("aggregate_type") == "DISTINCT" or node.get("distinct")) and any(map(_has_marked, operands)):
        yield "tells apart"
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
    elif is_one_of(_TELLS_APART):
        yield "tells apart"
    elif not is_one_of(_PASSES_ON):
        yield "calculates"


def _uses_by_cast(cast: Node, operand: Node) -> Iterator[Use]:
    """DuckDB casts the operands of a comparison, a union or a `case` to a common type, which shows what they meet."""
    if _is_marked(operand) and _is_json(cast):
        yield "calculates"
    elif _is_marked(operand):
        yield "becomes text" if _element_type(cast)["id"] == "VARCHAR" else "converts"
    elif not _is_marked(cast) or operand.get("value", {}).get("is_null"):
        return
    elif (text := _constant_text(operand)) is not None:
        yield "meets digits" if _DIGITS.fullmatch(text) else "meets word"
    elif _element_type(operand)["id"] == "VARCHAR":
        yield "meets text"
    elif operand["type"] == "VALUE_CONSTANT" and _INTEGERS.fullmatch(_element_type(operand)["id"]):
        yield "meets integer"
    else:
        yield "converts"


def _converts_word(node: Node) -> bool:
    if node.get("type") != "OPERATOR_CAST" or node["return_type"]["id"] == "VARCHAR":
        return False
    text = _constant_text(node["children"][0])
    return text is not None and not _DIGITS.fullmatch(text) and not text.startswith("[")


def _constant_text(expression: Node) -> str | None:
    is_text = expression["type"] == "VALUE_CONSTANT" and expression["value"]["type"]["id"] == "VARCHAR"
    return expression["value"].get("value") if is_text else None


def _element_type(expression: Node) -> Any:
    """Returns an expression's type, or for a list, the type of its innermost items."""
    kind = expression.get("return_type") or expression.get("value", {}).get("type") or {"id": ""}
    while kind["id"] == "LIST":
        kind = kind["type_info"]["child_type"]
    return kind


def _is_json(expression: Node) -> bool:
    return bool((_element_type(expression).get("type_info") or {}).get("alias") == "JSON")


def _is_marked(expression: Node) -> bool:
    """Returns whether an expression has the marked type, or is a list of such values."""
    return _is_marked_type(_element_type(expression).get("type_info") or {})


def _has_marked(expression: Node) -> bool:
    """Returns whether the marked type is anywhere in an expression's type, as in that of `(shop, id)`."""
    return any(map(_is_marked_type, nodes_in(expression.get("return_type"))))


def _is_marked_type(details: Node) -> bool:
    return (details.get("width"), details.get("scale")) == (MARKED_WIDTH, MARKED_SCALE)
