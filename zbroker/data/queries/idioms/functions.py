"""Translates those of PostgreSQL's functions and casts whose translation depends on their operands' types. Pure.

For example, DuckDB has no `to_char`, and what replaces it differs for a time, an interval and a number. The rewriter
calls `rewritten` for each call, after it has rewritten the operands and so knows their types. `RULES` has a function
for each idiom. That returns the SQL which gives PostgreSQL's answer, or None if DuckDB's own function does, or it
raises an error that says what to write.

The other public functions adjust operands where the two databases differ: how numbers and booleans become text, and
that `date_trunc` of a date is a time with a zone. `forms` has the idioms that need no types.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from zbroker.data.queries.expressions import function_of
from zbroker.data.queries.idioms import number_formats, refusals, time_formats
from zbroker.data.queries.sent_values import parts
from zbroker.data.queries.sent_values.call import Call
from zbroker.data.queries.sent_values.scopes import Rewriting
from zbroker.data.queries.sent_values.values import UNKNOWN_TYPE, Value
from zbroker.data.queries.statement import Node
from zbroker.errors import InvalidRequest

INSTANT = "TIMESTAMP WITH TIME ZONE"

_MONTHS = re.compile(r"to_(months|years)\(\D*[1-9]|[1-9]\d* *(mon|y)", re.IGNORECASE)
_BELOW_A_DAY = re.compile(r"(hour|minute|(milli|micro)?second)s?", re.IGNORECASE)


def rewritten(call: Call) -> Value | None:
    """Returns a call with PostgreSQL's meaning; None if DuckDB's is the same. Raises `InvalidRequest`."""
    rule = RULES.get((call.name, len(call.args)))
    if rule is None:
        return None
    if any(one.type == UNKNOWN_TYPE for one in call.args):  # DuckDB explains that operand
        return next(one for one in call.args if one.type == UNKNOWN_TYPE) if call.name in _ONLY_POSTGRESQL else None
    return rule(call)


def spelt(value: Value, use: Node, rewriting: Rewriting) -> Value:
    """Returns a value that `use` turns into text. PostgreSQL spells a double 4, and `round(x::numeric, 2)` 4.00."""
    if places := rewriting.places.get(value.sql):
        rewriting.redefine(use, "a rounded number keeps its zeros in a text", "round(x::double, n)")
        return Value(f"printf('%.{places}f', {value.number().sql}::double + 0)", "VARCHAR")
    if value.type == "DOUBLE" and not value.is_from_field:
        rewriting.redefine(use, "a whole double has no .0 in a text", "format('{}', x)")
        return Value(f"({parts.spelling(value.sql)})", "VARCHAR")
    return value


def with_short_booleans(value: Value, use: Node, rewriting: Rewriting) -> Value:
    """Returns an operand of `concat`, where PostgreSQL spells a boolean t or f."""
    if parts.Kind.BOOLEAN not in value.kinds:
        return value
    if value.is_sent:
        rewriting.is_changed = True
        sql = f"if(({value.parts.k}) = {parts.Kind.BOOLEAN:d}, left({value.parts.t}, 1), {value.text})"
    else:
        rewriting.redefine(use, "a boolean is t or f in concat", "x::text")
        sql = f"left({value.sql}::varchar, 1)"
    return Value(sql, "VARCHAR", is_from_field=value.is_from_field)


def with_dates_as_instants(call: Node, args: list[Value], rewriting: Rewriting) -> list[Value]:
    """Returns a call's operands. For a date, `date_trunc` and `generate_series` give a time with a zone."""
    number = {("date_trunc", 2): 1, ("generate_series", 3): 0}.get((function_of(call), len(args)))
    if number is None or args[number].type != "DATE" or any(one.type == "TIMESTAMP" for one in args):
        return args
    rewriting.redefine(call, f"{function_of(call)} of a date is a time with a zone", "day::timestamp")
    return [_time(one) if at == number else one for at, one in enumerate(args)]


def places_of(name: str, args: list[Value]) -> int | None:
    """Returns how many places a call's result shows as text, if PostgreSQL would have a decimal and DuckDB has none."""
    if name not in ("round", "trunc") or len(args) != 2 or not args[0].is_exact or args[0].is_decimal:
        return None
    return int(args[1].constant) if re.fullmatch(r"1?\d", args[1].constant or "") and args[1].constant else None


def _constant(call: Call, number: int, example: str) -> str:
    value = call.args[number]
    # A prepared statement's parameters are null while its columns are found.
    if value.constant is None and not _is_null(value):
        raise InvalidRequest(f"{call.name} needs a constant text there, such as '{example}'")
    return example if value.constant is None else value.constant


def _is_null(value: Value) -> bool:
    return value.is_null or value.sql.strip("()").upper().startswith("CAST(NULL AS")


def _time(value: Value) -> Value:
    """Returns an operand as a time. A text or a date is a time in the query's zone."""
    if value.type.startswith("TIMESTAMP"):
        return value
    return Value(f"({value.time()})" if value.type_may_vary else f"({value.sql}::timestamptz)", INSTANT)


def _to_char(call: Call) -> Value:
    value, pattern = call.args[0], _constant(call, 1, "YYYY-MM-DD")
    is_number_format = number_formats.is_number_format(pattern)
    if _is_null(call.args[1]):
        sql = "null::varchar"
    elif value.type == "INTERVAL":
        sql = time_formats.formatted_interval(value.sql, pattern)
    elif value.type == "TIME":
        sql = time_formats.formatted_time(f"(date '2000-01-01' + {value.sql})", pattern, has_zone=False)
    elif (value.is_native_number and not value.type_may_vary) or (is_number_format and not value.is_time):
        sql = number_formats.formatted_number(value.number().sql, pattern)
    else:
        time = _time(value)
        sql = time_formats.formatted_time(time.sql, pattern, has_zone=time.type == INSTANT)
    return Value(sql, "VARCHAR")


def _to_timestamp(call: Call) -> Value:
    text, pattern = call.args[0], _constant(call, 1, "YYYY-MM-DD")
    given = "null::varchar" if _is_null(call.args[1]) else f"({text.text})::varchar"
    time = time_formats.parsed_time(given, pattern, is_constant=text.constant is not None)
    kind = "DATE" if call.name == "to_date" else INSTANT
    return Value(f"({time})::{kind}", kind)


def _date_bin(call: Call) -> Value:
    width, given, origin = call.args
    if _MONTHS.search(width.sql):
        raise InvalidRequest("date_bin takes no months or years; write date_trunc('month', t)")
    time = _time(given)
    if time.type != INSTANT and origin.type != INSTANT:
        return Value(f"time_bucket({width.sql}::interval, {time.sql}, {origin.sql}::timestamp)", "TIMESTAMP")
    # In UTC, since a bin has a fixed length, also when the clocks change.
    times = ", ".join(f"make_timestamp(epoch_us({one.sql}::timestamptz))" for one in (time, _time(origin)))
    return Value(f"make_timestamptz(epoch_us(time_bucket({width.sql}::interval, {times})))", INSTANT)


def _date_trunc(call: Call) -> Value:
    part, given, zone = call.args
    refusals.check_zone(zone.constant)
    time = f"{_time(given).sql}::timestamptz"
    if not _BELOW_A_DAY.fullmatch(_constant(call, 0, "day")):
        return Value(f"timezone({zone.text}, date_trunc({part.sql}, timezone({zone.text}, {time})))", INSTANT)
    # The way back from a local time would merge the hour that is repeated in autumn.
    local = f"timezone({zone.text}, {time})"
    rest = f"epoch_us({local}) - epoch_us(date_trunc({part.sql}, {local}))"
    return Value(f"make_timestamptz(epoch_us({time}) - ({rest}))", INSTANT)


def _at_time_zone(call: Call) -> Value | None:
    zone, time = call.args
    refusals.check_zone(zone.constant)
    if zone.type == "INTERVAL":
        raise InvalidRequest("a time zone is a name, such as 'Europe/Berlin', or 'Etc/GMT-2' for UTC plus two hours")
    if time.type == "DATE":
        raise InvalidRequest(
            "databases disagree on a date `at time zone`; for its midnight there, write day::timestamp at time zone"
        )
    return None


def _width_bucket(call: Call) -> Value:
    x, low, high, count = (f"({one.number().sql})::double" for one in call.args)
    place = f"floor({count} * ({x} - {low}) / nullif({high} - {low}, 0))"
    sql = parts.let(
        place, lambda at: f"case when {at} < 0 then 0 when {at} >= {count} then {count} + 1 else {at} + 1 end"
    )
    return Value(f"try_cast({sql} as integer)", "INTEGER")


def _bucket_among(call: Call) -> Value:
    """Returns `width_bucket(x, limits)`, which is the number of the limits that are at most `x`."""
    x, limits = call.args
    value = _time(x) if limits.type.startswith(("TIMESTAMP", "DATE")) else x.number()
    both = f"[struct_pack(x := {value.sql}, limits := {limits.sql})]"
    count = "len(list_filter(zb__both.limits, lambda zb__limit: zb__limit <= zb__both.x))"
    return Value(
        f"list_transform({both}, lambda zb__both: if(zb__both.x is null, null, {count}))[1]::integer", "INTEGER"
    )


def _minus(call: Call) -> Value | None:
    """Returns the interval between two times of day; None for other operands."""
    if [one.type for one in call.args] != ["TIME", "TIME"]:
        return None
    return Value(f"to_microseconds({' - '.join(f'epoch_us({one})' for one in call.operands)})", "INTERVAL")


def _sum(call: Call) -> Value | None:
    """Returns the sum of intervals, with months, days and microseconds added separately; None for other operands."""
    [x] = call.operands
    if call.args[0].type != "INTERVAL" or call.is_distinct:
        return None
    months, days = call.render(f"12 * year({x}) + month({x})"), call.render(f"day({x})")
    rest = call.render(f"hour({x}) * 3600000000 + minute({x}) * 60000000 + microsecond({x})")
    return Value(
        f"to_months({months}::integer) + to_days({days}::integer) + to_microseconds({rest}::bigint)", "INTERVAL"
    )


RULES: dict[tuple[str, int], Callable[[Call], Value | None]] = {
    ("to_char", 2): _to_char,
    ("to_timestamp", 2): _to_timestamp,
    ("to_date", 2): _to_timestamp,
    ("date_bin", 3): _date_bin,
    ("date_trunc", 3): _date_trunc,
    ("timezone", 2): _at_time_zone,
    ("width_bucket", 4): _width_bucket,
    ("width_bucket", 2): _bucket_among,
    ("-", 2): _minus,
    ("sum", 1): _sum,
}
"""By a function's name and its number of arguments."""
_ONLY_POSTGRESQL = {name for name, _ in RULES} - {"timezone", "-", "sum"}
