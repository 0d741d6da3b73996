"""Finds the period to which a query's `where` clause limits its table, so that other files can be left out.

DuckDB has to decode each file's footer to skip the file, and through a view it skips none for `_timestamp::date`.
A period may be too wide, since DuckDB still applies the clause. So whatever is not understood here sets no limit.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator, Sequence
from datetime import date
from typing import NamedTuple

from zbroker.archive.seal import ALL_TIMES
from zbroker.client.periods import EARLIEST, LATEST, Period
from zbroker.queries.expressions import CLOCK_NAMES, Expressions, column_of, reads_clock
from zbroker.queries.statement import Node, nodes_in

DAY_MS = 86_400_000
MARGIN_MS = 2 * DAY_MS
"""Covers the query's time zone, and a zone in the constant."""

_TIME = re.compile(r"(\d{4}-\d\d-\d\d)([ T][0-2]\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-][01]\d(:\d\d)?)?)?", re.ASCII)
_TIME_TYPES = ("date", "timestamp", "timestamptz")
_LEFT_IS_LATER = ("COMPARE_EQUAL", "COMPARE_GREATERTHAN", "COMPARE_GREATERTHANOREQUALTO")
_LEFT_IS_EARLIER = ("COMPARE_EQUAL", "COMPARE_LESSTHAN", "COMPARE_LESSTHANOREQUALTO")


class AskedPeriods(NamedTuple):
    """The times for which a query needs a topic's records."""

    own: Period
    """What the topic's own conditions are known to select."""
    mentioned: Sequence[Period]
    """The query's `mentioned_periods`. A join may look for matches in these periods."""


def period_of(nodes: Sequence[Node], expressions: Expressions | None = None, *, is_fetched_now: bool = False) -> range:
    """Returns the timestamps that can matter to a query, in ms, given all nodes of its tree.

    Args:
        expressions: computes the limits that are not literals.
        is_fetched_now: if False, the clock gives the period no end, since the result may be computed days later.
    """
    if _hides_clock(nodes):
        expressions = None
    since = ALL_TIMES.start
    until = ALL_TIMES.stop
    for earlier, later, _ in _ordered_pairs(_conditions(nodes)):
        if _is_timestamp(later) and (day := _day_of(earlier, expressions)) is not None:
            since = max(since, day - MARGIN_MS)
        is_fixed = is_fetched_now or not reads_clock(later)
        if is_fixed and _is_timestamp(earlier) and (day := _day_of(later, expressions)) is not None:
            until = min(until, day + DAY_MS + MARGIN_MS)
    return range(since, until)


def asked_period(nodes: Sequence[Node], expressions: Expressions) -> Period:
    """Returns the period that a query's `where` clause selects now, without the margin for skipping files."""
    limits = list(_limits([] if _hides_clock(nodes) else _conditions(nodes), expressions))
    since = max((limit.since for limit in limits), default=EARLIEST)
    until = min((limit.until for limit in limits), default=LATEST)
    return Period(since, until)


def mentioned_periods(nodes: Sequence[Node], expressions: Expressions) -> list[Period]:
    """Returns a period for each limit that a `where` or `on` clause sets on any table's `_timestamp`."""
    if _hides_clock(nodes):
        return []
    clauses = [copy.deepcopy(node[part]) for node in nodes for part in ("where_clause", "condition") if node.get(part)]
    for node in nodes_in(clauses):
        if column_of(node) == "_timestamp":
            del node["column_names"][:-1]
    return list(_limits(list(_operands(clauses)), expressions))


def _operands(conditions: Sequence[Node]) -> Iterator[Node]:
    """Yields the conditions that `and` and `or` combine, at any depth."""
    for condition in conditions:
        if condition.get("type") in ("CONJUNCTION_AND", "CONJUNCTION_OR"):
            yield from _operands(condition["children"])
        else:
            yield condition


def _limits(conditions: Sequence[Node], expressions: Expressions) -> Iterator[Period]:
    """Yields a period with one open end for each comparison of `_timestamp` with a constant."""
    for earlier, later, is_strict in _ordered_pairs(conditions):
        if _is_timestamp(later) and (equal := _equal_times(later, earlier, expressions)):
            yield Period(equal.stop if is_strict else equal.start, LATEST)
        if _is_timestamp(earlier) and (equal := _equal_times(earlier, later, expressions)):
            # A date is less than its own noon.
            is_excluded = is_strict and expressions.time(later) == equal.start
            yield Period(EARLIEST, equal.start if is_excluded else equal.stop)


def _equal_times(timestamp: Node, limit: Node, expressions: Expressions) -> range | None:
    """Returns the times at which `_timestamp` or its cast equals a limit; None if the limit is no constant."""
    cast = _cast_of(timestamp) or "timestamptz"
    start = expressions.time(limit, f"::{cast}")
    if start is None:
        return None
    stop = expressions.time(limit, "::date + 1") if cast == "date" else start + 1
    return None if stop is None else range(start, stop)


def _hides_clock(nodes: Sequence[Node]) -> bool:
    return any(str(node.get("alias")).casefold() in CLOCK_NAMES for node in nodes)


def selecting_conditions(nodes: Sequence[Node]) -> list[Node]:
    """Returns the conditions on time, key and partition that hold for each row that matters to a query."""
    allowed = {"", "_timestamp", "_key", "_partition", *(() if _hides_clock(nodes) else CLOCK_NAMES)}
    return [one for one in _conditions(nodes) if allowed.issuperset(map(column_of, nodes_in(one)))]


def excludes_partition(nodes: Sequence[Node], expressions: Expressions, partition: int) -> bool:
    """Returns whether a query's `where` clause is known to select no row of a partition."""
    row = f"(select {partition} as _partition)"
    return any(
        expressions.value(f"select count(*) from {row} where {expressions.text(condition)}", condition) == 0
        for condition in _conditions(nodes)
        if set(map(column_of, nodes_in(condition))) == {"", "_partition"}
    )


def _conditions(nodes: Sequence[Node]) -> list[Node]:
    """Returns the parts of the `where` clause of a query's only table."""
    tables = [node for node in nodes if node.get("type") in ("BASE_TABLE", "TABLE_FUNCTION")]
    if len(tables) != 1 or tables[0]["column_name_alias"] or any(node.get("sample") for node in nodes):
        return []
    clause = next((node.get("where_clause") for node in nodes if node.get("from_table") is tables[0]), None)
    if clause is None:
        return []
    clause = copy.deepcopy(clause)
    table = tables[0]["alias"] or tables[0].get("qualified_name", {}).get("path", [""])[-1]
    for node in filter(column_of, nodes_in(clause)):
        if [name.casefold() for name in node["column_names"][:-1]] == [table.casefold()]:
            del node["column_names"][0]
    return list(clause["children"]) if clause["type"] == "CONJUNCTION_AND" else [clause]


def _ordered_pairs(conditions: Sequence[Node]) -> Iterator[tuple[Node, Node, bool]]:
    """Yields pairs of expressions of which the first is at most the second, and whether the first has to be less."""
    for condition in conditions:
        kind = condition.get("type")
        is_strict = kind in ("COMPARE_LESSTHAN", "COMPARE_GREATERTHAN")
        if kind == "CONJUNCTION_AND":
            yield from _ordered_pairs(condition["children"])
        if kind == "COMPARE_BETWEEN":
            yield condition["lower"], condition["input"], False
            yield condition["input"], condition["upper"], False
        if kind in _LEFT_IS_EARLIER:
            yield condition["left"], condition["right"], is_strict
        if kind in _LEFT_IS_LATER:
            yield condition["right"], condition["left"], is_strict


def _is_timestamp(expression: Node) -> bool:
    return [name.lower() for name in _without_cast(expression).get("column_names", ())] == ["_timestamp"]


def _day_of(expression: Node, expressions: Expressions | None) -> int | None:
    """Returns the start of a constant's date in UTC, in ms; None if the expression is no such constant."""
    found = _TIME.fullmatch(_without_cast(expression).get("literal", {}).get("text", ""))
    if found is None:
        time = None if expressions is None else expressions.time(expression)
        return None if time is None else time - time % DAY_MS
    try:
        return (date.fromisoformat(found[1]) - date(1970, 1, 1)).days * DAY_MS
    except ValueError:
        return None


def _cast_of(expression: Node) -> str:
    is_cast = expression["type"] == "OPERATOR_CAST"
    return str(expression.get("type_expr", {}).get("type_name", "")).lower() if is_cast else ""


def _without_cast(expression: Node) -> Node:
    if _cast_of(expression) in _TIME_TYPES:
        child: Node = expression["child"]
        return child
    return expression
