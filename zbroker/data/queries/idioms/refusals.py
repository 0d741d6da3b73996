"""Refuses the idioms of PostgreSQL that zbroker does not translate, each with what to write instead. Pure.

Some are functions and operators that DuckDB lacks, where its own error would not help. Others are worse, because DuckDB
would run them and silently give another answer. For example, `x / 60 * 60` rounds down to a multiple of 60 in
PostgreSQL, whose `/` divides integers. In DuckDB it is just `x`. The checks raise `InvalidRequest`, or return hints and
facts for their callers' errors.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from zbroker.data.queries.expressions import arguments_of, function_of
from zbroker.data.queries.sent_values.syntax import shape_of
from zbroker.data.queries.statement import Node, literal, nodes_in
from zbroker.errors import InvalidRequest

_FILL = "join generate_series(start, end, interval 1 hour) with the grouped rows"
_MISSING = {
    "clock_timestamp": "now()",
    "statement_timestamp": "now()",
    "div": "a // b",
    "every": "bool_and(x)",
    "initcap": "upper(left(x, 1)) || lower(substr(x, 2)) for one word",
    "json_agg": "to_json(list(x))",
    "json_each_text": "json_each(x)",
    "json_array_elements": "unnest(x)",
    "json_array_elements_text": "unnest(x)",
    "json_object_agg": "json_group_object(name, x)",
    "json_object_keys": "unnest(json_keys(x))",
    "json_typeof": "json_type(x), whose names differ",
    "justify_hours": "to_seconds(epoch(x) % 86400) + to_days((epoch(x) // 86400)::integer)",
    "justify_interval": "to_seconds(epoch(x) % 86400) + to_days((epoch(x) // 86400)::integer)",
    "make_interval": "n * interval 1 second, or another unit",
    "num_nulls": "(a is null)::integer + (b is null)::integer",
    "regexp_match": "regexp_extract(x, pattern, 1)",
    "regexp_substr": "substring(x from pattern)",
    "to_number": "x::double",
    "time_bucket_gapfill": f"time_bucket, and {_FILL}",
    "locf": "arg_max(x, time) over (order by time)",
    "interpolate": "fill(x) over (order by time)",
}
"""The functions that DuckDB lacks, each with what to write instead."""
_NO_SYNTAX = {
    r"#>": "for x #>> '{a,b}', write x.a.b",
    r"\s\?[|&]?\s*'": "for x ? 'a', write json_exists(x, 'a')",
    r"like\s+(any|all)\b": "for `like any`, write x like 'a%' or x like 'b%'",
    r"\bbetween\s+symmetric\b": "for `between symmetric`, write x between least(a, b) and greatest(a, b)",
    r"\)\s*overlaps\s*\(": "for (a, b) overlaps (c, d), write a < d and c < b",
}
"""Patterns of the syntax that DuckDB cannot parse, each with its hint."""
_TEXTS = {
    ("date_trunc", 0, r"(?i)^(centur|millenn)"): "databases disagree on a century's start; write year(t) // 100",
    ("regexp_matches", 1, r"^(\\.|[^\\])*?\\[mMy]"): r"for the edge of a word, write \b",
    ("regexp_replace", 2, r"^(\\.|[^\\])*?\\&"): r"for the whole match, write \0",
    ("@>", 1, r'^\s*\{\s*"'): "@> takes only lists; compare the member, as in x.state = 'on'",
}
"""By a function, the number of its argument, and a pattern for that argument."""
_MOMENTS = {"now": "now()", "today": "current_date", "yesterday": "current_date - 1", "tomorrow": "current_date + 1"}
_AMBIGUOUS_ZONE = r"(?!(?:utc|uct|gmt|z|zulu|est|mst|hst|am|pm|ad|bc)$)(?:[a-z]{3,4}|[a-z]*[-+](?![0:]+$)[\d:]+)"
_ZONE_IN_TIME = re.compile(r"\d{4}-\d\d-\d\d[ T][\d:.]+ ([a-z]\S*)", re.IGNORECASE)
_INTEGERS = re.compile(r"(small|big)?int(eger|[248])?", re.IGNORECASE)
_FRACTIONS = re.compile(r"float[48]?|double|real|dec(imal)?|numeric", re.IGNORECASE)


def check_exists(name: str) -> None:
    """Raises `InvalidRequest` for a function that only PostgreSQL or TimescaleDB has."""
    if instead := _MISSING.get(name.replace("jsonb_", "json_")):
        raise InvalidRequest(f"there is no function {name}; write {instead}")


def check_texts(name: str, texts: Sequence[str | None]) -> None:
    """Raises `InvalidRequest` if a call has a constant text that only PostgreSQL understands."""
    for (function, number, pattern), message in _TEXTS.items():
        if function == name and re.search(pattern, "".join(filter(None, texts[number : number + 1])), re.DOTALL):
            raise InvalidRequest(message)


def syntax_hints(sql: str) -> list[str]:
    """Returns a hint for each of PostgreSQL's operators in SQL that DuckDB cannot parse."""
    code = re.sub(r"'[^']*'", "''", sql)
    return [hint for pattern, hint in _NO_SYNTAX.items() if re.search(pattern, code, re.IGNORECASE)]


def check_zone(zone: str | None) -> None:
    """Raises `InvalidRequest` for a zone that PostgreSQL and DuckDB read differently.

    In PostgreSQL, UTC+2 lies west of Greenwich, and CET has no summer time.
    """
    if zone and re.fullmatch(_AMBIGUOUS_ZONE, zone, re.IGNORECASE):
        raise InvalidRequest(
            f"databases disagree on the time zone {literal(zone)}; write a name such as 'Europe/Berlin', or "
            "'Etc/GMT-2' for always two hours ahead of UTC"
        )


def check_time(text: str | None) -> None:
    """Raises `InvalidRequest` for a time such as '2026-07-01 12:00 CET', or 'today'."""
    if instead := _MOMENTS.get((text or "").lower()):
        raise InvalidRequest(f"'{text}' is no time; write {instead}")
    if text and (found := _ZONE_IN_TIME.fullmatch(text)):
        check_zone(found[1])


def is_false_bucket(product: Node) -> bool:
    """Returns whether a product is `x / n * n` or `x / 5 * interval '5 min'`, which need a whole quotient."""
    factors = arguments_of(product)
    return len(factors) == 2 and (_undoes(*factors) or _undoes(*reversed(factors)))


def _undoes(quotient: Node, factor: Node) -> bool:
    """Returns whether `factor` is the divisor of `quotient`, and PostgreSQL might drop the quotient's fraction."""
    is_rounded = _is_cast_to_integer(quotient)
    if is_rounded:
        quotient = quotient["child"]
    if function_of(quotient) != "/" or len(arguments_of(quotient)) != 2:
        return False
    dividend, divisor = arguments_of(quotient)
    if is_rounded and not _is_cast_to_integer(dividend):  # PostgreSQL rounds a fraction too
        return False
    if _has_fraction(quotient):
        return False
    if _shape(divisor) == _shape(factor):
        return True
    number = divisor.get("literal", {}).get("text", "")
    is_interval = function_of(factor).startswith("to_") or _type_of(factor).lower() == "interval"
    texts = [one["literal"].get("text", "") for one in nodes_in(factor) if "literal" in one]
    return is_interval and number.isdigit() and [re.findall(r"[\d.]+", one) for one in texts] == [[number]]


def _has_fraction(node: Node) -> bool:
    """Returns whether the SQL itself shows that a number is not whole, so that PostgreSQL's `/` keeps fractions too."""
    if function_of(node) in ("+", "-", "*", "/"):
        return any(map(_has_fraction, arguments_of(node)))
    has_point = "." in str(node.get("literal", {}).get("text", ""))
    return has_point or function_of(node) == "avg" or _FRACTIONS.fullmatch(_type_of(node)) is not None


def _shape(node: Node) -> str:
    """Returns what tells an expression from others, apart from the casts around it."""
    return _shape(node["child"]) if node["class"] == "CAST" else shape_of(node)


def _type_of(node: Node) -> str:
    return str(node.get("type_expr", {}).get("type_name", ""))


def _is_cast_to_integer(node: Node) -> bool:
    return _INTEGERS.fullmatch(_type_of(node)) is not None
