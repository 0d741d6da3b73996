"""Recognizes the constant times in a query that mean the same moment in every time zone.

Only the period that `where` selects is read from the log. But `zbroker.query` returns a lazy result, and its caller may
change the connection's zone before fetching it. A limit such as `'2026-03-03'` or `now() - interval 1 day` may then
move, so `scope` reads a margin beside it. `'2026-03-03T00:00:00Z'` and `now() - interval 24 hour` need no margin.

An expression that is not understood here counts as depending on the zone, which only costs time.
"""

from __future__ import annotations

import re
from datetime import datetime

from zbroker.data.queries.expressions import Expressions, arguments_of, column_of, function_of
from zbroker.data.queries.statement import Node

_WITH_OFFSET = re.compile(r".*\d:\d\d(\.\d+)? ?(Z|UTC|[-+]\d\d(:?\d\d)?)")


def is_instant(time: Node, expressions: Expressions) -> bool:
    """Returns whether a constant time is the same in every zone, as `now() - interval 5 minute` is."""
    function = function_of(time)
    arguments = arguments_of(time)
    if function in ("now", "get_current_timestamp") or column_of(time) == "current_timestamp":
        return True
    if function == "ago":
        return _has_fixed_length(arguments[0], expressions)
    if function in ("+", "-") and len(arguments) == 2:
        return is_instant(arguments[0], expressions) and _has_fixed_length(arguments[1], expressions)
    if function == "to_timestamp":
        return arguments[0]["class"] in ("CONSTANT", "PARAMETER")
    if time["class"] == "CAST":
        is_with_zone = str(time.get("type_expr", {}).get("type_name", "")).lower() == "timestamptz"
        return is_with_zone and is_instant(time["child"], expressions)
    value = expressions.constant(time)
    if isinstance(value, datetime):
        return value.tzinfo is not None
    return isinstance(value, str) and _WITH_OFFSET.fullmatch(value) is not None


def _has_fixed_length(interval: Node, expressions: Expressions) -> bool:
    """Returns whether an interval has no days and months, whose lengths follow the zone's calendar."""
    parts = f"date_part(['year', 'month', 'day'], ({expressions.text(interval)})::interval)"
    return bool(expressions.value(f"select {parts} = {{'year': 0, 'month': 0, 'day': 0}}", interval))
