"""Rewrites casts, so that they follow the rule for untidy JSON. Pure.

A cast must give the same result for a record, whichever type the other records have given its field. So `v::varchar` of
4 is "4" even if the column has doubles, and `v::double` of "n/a" is null instead of failing the query. A cast to a
number takes more than a calculation does, such as "007" and booleans. A cast to a time still fails for other texts, and
a number that is too large for its target is still an error.

Sent values can also lie inside DuckDB's lists, structs and maps, as after `list(v)`. `each_sent` converts them there.

The functions here build SQL. Their argument `word` is "cast" or "try_cast", as the user has written it.
"""

from __future__ import annotations

import re
from collections.abc import Callable

import duckdb
from duckdb.sqltypes import DuckDBPyType

from zbroker.data.queries.sent_values import arithmetic, inside
from zbroker.data.queries.sent_values.parts import NUMBER_TEXT, SENT, Kind, decimal_of, json_in, let, when
from zbroker.data.queries.sent_values.values import FLOATS, INTEGERS, NUMBERS, TEXTS, Takes, Value
from zbroker.data.queries.statement import identifier, literal

_DECIMAL_WIDTH = 18
"""The digits of DuckDB's DECIMAL if no width is given."""
_DECIMAL_WIDTH_MAX = 38
"""The most digits that DuckDB's DECIMAL can have."""


def cast(value: Value, target: str, word: str) -> Value:
    """Returns a cast as a `Value`, with what is known about its result, such as the NaN that it hides from `isnan`."""
    unfiltered = value.double if value.is_sent else value.unfiltered
    if target in FLOATS and value.is_from_field and value.type == "JSON":  # as after `->`
        unfiltered = f"try_cast({value.sql} as double)"
        value = Value(f"json_extract_string({value.sql}, '$')", "VARCHAR", is_from_field=True)
    result = Value(f"({converted(value, target, word)})", target)
    if target == "VARCHAR":
        return result.but(is_field_text=value.is_from_field or value.is_sent or value.is_field_text)
    if target in FLOATS and value.is_field_text and value.type == "VARCHAR" and not value.type_may_vary:
        return Value(f"({let(result.sql, lambda x: when(f'isfinite({x})', x))})", target, unfiltered=result.sql)
    if target in FLOATS and unfiltered is not None:
        return result.but(unfiltered=f"coalesce({result.sql}, {unfiltered})")
    return result.but(is_exact=result.is_decimal)


def converted(value: Value, target: str, word: str) -> str:
    """Returns a cast's SQL. A cast to a number or a boolean takes that kind, and a cast to a time fails for others."""
    wanted = Value("", target)
    if target == "JSON" and value.has_field_doubles:
        return as_json(value)
    if target == "VARCHAR" and value.is_list and value.has_field_doubles:
        return f"list_transform({value.sql}, lambda zb__each: {value.item('zb__each').text})::varchar"
    has_sent_inside = SENT in value.type and not value.is_sent
    if value.is_list and wanted.is_list and (has_sent_inside or value.has_field_doubles):
        item = converted(value.item("zb__each"), target.removesuffix("[]"), word)
        return f"list_transform({value.sql}, lambda zb__each: {item})"
    if has_sent_inside:
        if target == "VARCHAR":
            return f"({each_sent(value.sql, duckdb.sqltype(value.type), lambda one, _place: one.text)})::varchar"
        return f"{word}({as_json(value)} as {target})"
    if wanted.is_decimal and value.type == "DOUBLE":
        return decimal_of(value.sql, target, word)
    if target == "INTERVAL" and value.type_may_vary:  # a number counts seconds, as its text does
        return f"{word}({value.text} as {target})"
    if not value.type_may_vary or (value.is_native_number and (target != "VARCHAR" or value.type != "DOUBLE")):
        return f"{word}({value.sql} as {target})"
    if wanted.kinds == NUMBERS and value.type != "BOOLEAN":
        if word == "cast":
            value.record_use(Takes.CAST_NUMBERS)
        return number_cast(value, target, word)
    if target == "BOOLEAN" and value.type != target:
        return value.truth
    if wanted.is_list and target != "JSON[]":
        return converted(inside.items(value), target, word)
    is_sent_text = value.kinds == TEXTS and value.origin is not None
    if (value.is_sent and target.startswith(("STRUCT", "MAP", "JSON"))) or (is_sent_text and target == "JSON"):
        indented = let(f"ltrim({value.text}, ' ' || chr(9) || chr(10) || chr(13))", json_in)
        return f"{word}(coalesce({value.parts.inside}, {indented}, {value.parts.json})::json as {target})"
    return f"{word}({value.spelt} as {target})"


def number_cast(value: Value, target: str, word: str) -> str:
    """Returns a cast to a number. Unlike a calculation, it also takes "007", "1e3", "0x1F" and booleans."""

    def of_text(text: str) -> str:
        is_number = f"isfinite(try_cast({text} as double))"
        truth = f"when {text} = 'true' then 1 when {text} = 'false' then 0"
        other = f"try_cast(try_cast({text} as ubigint) as {target})"
        return f"case when {is_number} then {word}({text} as {target}) {truth} else {other} end::{target}"

    if not value.is_sent:
        return let(value.sql, of_text)
    number, rest = value.parts.n, value.parts.t
    if target in INTEGERS:  # DuckDB rounds a text's half away from zero, and a double's to the even number
        number = f"if(({value.parts.k}) = {Kind.TEXT:d}, round({number}), {number})"
    plain = decimal_of(number, target, word) if Value("", target).is_decimal else f"{word}({number} as {target})"
    return f"case when ({rest}) is null then {plain} else {let(rest, of_text)} end"


def with_all_digits(value: Value, word: str) -> Value:
    """Returns `value::numeric`. DuckDB would round to three places, where PostgreSQL keeps the number as it is."""
    if value.is_null:  # as a double, it would round the decimals in the other branches of a `case` or a `union`
        return cast(value, "DECIMAL(18,0)", word)
    if value.constant is not None and re.fullmatch(NUMBER_TEXT, value.constant):
        places = len(value.constant.partition(".")[2])
        if len(value.constant) <= _DECIMAL_WIDTH_MAX:
            return cast(value, f"DECIMAL({max(len(value.constant), _DECIMAL_WIDTH)},{places})", word)
    if value.type in INTEGERS or value.is_decimal:
        return value.but(is_exact=True)
    double = cast(value, "DOUBLE", word)
    if value.type_may_vary and (value.is_sent or value.kinds == TEXTS):
        return arithmetic.exact_number(value.parts.whole, double.sql).but(is_exact=True)
    return double.but(is_exact=True, is_from_field=True)


def as_json(value: Value) -> str:
    """Returns a value of any type as JSON."""
    if value.is_list and value.has_field_doubles:
        return f"to_json(list_transform({value.sql}, lambda zb__each: {as_json(value.item('zb__each'))}))"
    if SENT not in value.type and not value.type_may_vary:
        return f"to_json({value.sql})"
    if value.type_may_vary:
        return f"({value.parts.json})::json"
    kind = duckdb.sqltype(value.type)
    return f"to_json({each_sent(value.sql, kind, lambda one, _place: as_json(one))})"


def each_sent(
    sql: str, kind: DuckDBPyType, convert: Callable[[Value, tuple[str, ...]], str], place: tuple[str, ...] = ()
) -> str:
    """Returns an expression with each sent value converted, also inside lists and structs.

    Args:
        convert: also gets the SQL of the steps to the value, each with `{}` for the value before.
    """
    if str(kind) == SENT:
        return convert(Value(sql, SENT), place)
    if SENT not in str(kind):
        return sql
    if kind.id in ("list", "array"):
        item = f"zb__each{len(place)}"
        body = each_sent(item, _child(kind, 0), convert, (*place, "unnest({})"))
        return f"list_transform({sql}, lambda {item}: {body})"
    if kind.id == "map":
        entries = duckdb.list_type(duckdb.struct_type({"key": _child(kind, 0), "value": _child(kind, 1)}))
        return f"map_from_entries({each_sent(f'map_entries({sql})', entries, convert, (*place, 'map_entries({})'))})"

    def rebuilt(struct: str) -> str:
        members = []
        for number, (name, _) in enumerate(kind.children):
            step = f"struct_extract_at({{}}, {number + 1})"
            member = each_sent(step.format(struct), _child(kind, number), convert, (*place, step))
            members.append(f"{identifier(name)} := {member}" if name else member)
        return when(f"{struct} is not null", f"{'struct_pack' if kind.children[0][0] else 'row'}({', '.join(members)})")

    return let(sql, rebuilt)


def _child(kind: DuckDBPyType, number: int) -> DuckDBPyType:
    child = kind.children[number][1]
    assert isinstance(child, DuckDBPyType)
    return child


def text_literal(text: str) -> Value:
    """Returns a text as a constant."""
    return Value(literal(text), "VARCHAR", text)
