"""Rewrites `+`, `-`, `*`, `/`, `//` and `%`, so that they follow the rule for untidy JSON. Pure.

An operator takes the numbers among a field's values, including texts such as "4.00", and gives null for the others. Its
result for one record must not depend on the type that other records have given the field. Doubles alone would break
that, since they round whole numbers above 2**53. So a calculation with a sent value is made twice, with whole numbers
and with doubles, and the first counts wherever it has a result. `v + 1` is then exactly 9007199254740993 for
9007199254740992, 2.5 for "1.5", and null for "n/a". `/` and calculations with a decimal are made only once.

For the same reason, a product of fields is widened so that it does not overflow, and a field's zero as the divisor of
`//` or `%` gives null. A field that multiplies an explicit decimal becomes a decimal, so that sums of money are exact.
Beside a time, a field is a factor, a number of days or another time.

The functions here build SQL. Where they return None, DuckDB's own operator is right.
"""

from __future__ import annotations

import re

from zbroker.data.queries.sent_values import parts
from zbroker.data.queries.sent_values.parts import NUMBER_TEXT, SENT, WHOLE_MAX, let, when
from zbroker.data.queries.sent_values.values import INTEGERS, NUMBERS, TEXTS, Takes, Value, of_parts
from zbroker.formats.record_table import EXACT_IN_FLOAT

OPERATORS = frozenset(("+", "-", "*", "/", "//", "%"))
ALIASES = {"add": "+", "subtract": "-", "multiply": "*", "divide": "//", "mod": "%"}
FACTOR_PLACES = 9
"""A field that multiplies a decimal becomes a decimal with so many places."""

_CHAINED = ("+", "-", "*")
"""The operators of a long calculation. No value makes them fail."""
_INSTANT = "TIMESTAMP WITH TIME ZONE"
_SMALL_FACTOR = 1000
"""A whole number of up to 2**53 times this factor still fits a BIGINT, so the product needs no wider type."""


def exact_number(whole: str, double: str) -> Value:
    """Returns a calculated number, given its exact value if that is whole, and its value as a double."""
    return of_parts(parts.of_number(whole, double), NUMBERS)


def negated(value: Value) -> Value | None:
    """Returns `-value`; None if DuckDB's own operator is right."""
    if not value.type_may_vary or value.is_native_number:
        return Value(f"(-{value.sql}::hugeint)", "HUGEINT") if _is_unsigned(value) else None
    return exact_number(f"-({value.parts.whole})", f"-{value.number().sql}")


def calculated(operator: str, left: Value, right: Value) -> Value | str | None:
    """Returns the result of an operator; None if DuckDB's own operator is right."""
    if left.is_time or right.is_time:
        return _with_time(operator, left, right)
    if left.type_may_vary or right.type_may_vary:
        left, right = _as_number_literal(left), _as_number_literal(right)
    if not all(one.type_may_vary or one.is_native_number or one.is_null for one in (left, right)):
        return None
    a, b = left.number(), right.number()
    if operator == "*" and (product := _decimal_product(left, right) or _decimal_product(right, left)):
        return product
    if operator == "/" or any(one.is_decimal or one.is_null for one in (left, right)):
        x, y = (_beside(one, other) for one, other in ((a, b), (b, a)))
        return _of_numbers(operator, x, y, is_whole=False, divisor=right)
    if a is left and b is right:
        if operator in ("*", "-") and _may_overflow(operator, a, b):
            return f"{a.sql}::hugeint {operator} {b.sql}"
        return _of_numbers(operator, a.sql, b.sql, is_whole={a.type, b.type} <= INTEGERS, divisor=right)
    double = f"({_of_numbers(operator, f'{a.sql}::double', b.sql, is_whole=False, divisor=right)})"
    whole = _of_numbers(operator, f"({left.parts.whole})", f"({right.parts.whole})", is_whole=True, divisor=right)
    if operator == "*":
        result = exact_number(when(f"abs({double}) < {WHOLE_MAX}", whole), double)
    else:
        result = exact_number(whole, f"coalesce(({whole})::double, {double})")
    # Like a column of an outer join, the result is null without its table's row, so it can be such a column too.
    tables = {one.add_column for one in (left, right) if one.constant is None}
    add_column = tables.pop() if len(tables) == 1 and operator in _CHAINED else None
    return result.but(is_exact=left.is_exact or right.is_exact, add_column=add_column)


def continued(operator: str, left: Value, right: Value) -> Value | None:
    """Returns a long calculation with one more operand; None unless that is a step with sent numbers.

    `calculated` repeats its operands' SQL, so `a + b + c + …` would grow exponentially. Here the operands form a list,
    and `list_reduce` applies the SQL of one step to all of them.
    """
    left, right = _as_number_literal(left), _as_number_literal(right)
    are_numbers = all((one.type_may_vary or one.is_native_number) and not one.is_decimal for one in (left, right))
    if operator not in _CHAINED or not are_numbers or (left.is_native_number and right.is_native_number):
        return None
    terms = (*(left.terms or [("", _as_term(left))]), (operator, _as_term(right)))
    members = [f"struct_extract(zb__{side}, 'v')" for side in ("left", "right")]
    operands = [Value(sql, SENT, known_parts=parts.of_packed(sql)) for sql in members]
    cases = []
    for sign in sorted({sign for sign, _ in terms[1:]}):
        step = calculated(sign, *operands)
        assert isinstance(step, Value)
        cases.append(f"when '{sign}' then {step.sql}")
    body = f"struct_pack(o := '', v := case struct_extract(zb__right, 'o') {' '.join(cases)} end)"
    listed = ", ".join(f"struct_pack(o := '{sign}', v := {sql})" for sign, sql in terms)
    sql = f"struct_extract(list_reduce([{listed}], lambda zb__left, zb__right: {body}), 'v')"
    is_exact = left.is_exact or right.is_exact
    return Value(sql, SENT, is_from_field=True, is_exact=is_exact, known_kinds=NUMBERS, terms=terms)


def _as_term(value: Value) -> str:
    """Returns an operand with the type `SENT`, as a column if it can be one."""
    if not value.is_native_number:
        value.record_use(Takes.NUMBERS)
    is_column = value.is_sent and value.origin is not None
    return value.add_column(value.sent.sql, SENT) if value.add_column and not is_column else value.sent.sql


def _of_numbers(operator: str, x: str, y: str, *, is_whole: bool, divisor: Value) -> str:
    if operator in ("//", "%") and divisor.is_from_field:  # one record's zero must not stop the query
        y = let(y, lambda number: f"nullif({number}, 0)")
    return f"trunc({x} / {y})" if operator == "//" and not is_whole else f"{x} {operator} {y}"


def _as_number_literal(value: Value) -> Value:
    """Returns 2 for '2', as a dashboard's variable is written."""
    if value.kinds == TEXTS and value.constant is not None and re.fullmatch(NUMBER_TEXT, value.constant):
        is_whole = "." not in value.constant
        return Value(f"({value.constant}{'' if is_whole else '::double'})", "BIGINT" if is_whole else "DOUBLE")
    return value


def _beside(number: Value, other: Value) -> str:
    """Returns a double beside a literal such as 0.5, as it would be if the field had a fraction."""
    is_widened = number.is_from_field and number.type in INTEGERS and other.is_decimal and not other.is_exact
    return f"{number.sql}::double" if is_widened else number.sql


def _decimal_product(factor: Value, decimal: Value) -> Value | None:
    """Returns a field times a decimal that the user has asked for, as a decimal; None for other operands."""
    is_field = factor.is_sent or (factor.origin is not None and factor.type not in INTEGERS and not factor.is_decimal)
    if not (is_field and decimal.is_decimal and decimal.is_exact):
        return None
    factor.record_use(Takes.FACTORS)
    places = int(decimal.type.removesuffix(")").partition(",")[2]) + FACTOR_PLACES
    # Outside of `try`, the user's own cast can still fail, and an operand may be an aggregate or a subquery.
    pair = f"struct_pack(f := {as_factor(factor)}, d := {decimal.sql})"
    sql = let(pair, lambda both: f"try(({both}['f'] * {both}['d'])::decimal(38, {places}))")
    return Value(sql, f"DECIMAL(38,{places})", is_from_field=True, is_exact=True, is_padded=True)


def as_factor(field: Value) -> str:
    """Returns a field's number as a decimal; null from 1e19 on.

    With more digits, one device's error value would overflow the sum or the cast of the products.
    """
    target = f"DECIMAL(28,{FACTOR_PLACES})"
    number = field.number().sql
    if field.is_native_number:
        return parts.decimal_of(number, target, "try_cast")
    short = let(number, lambda n: when(f"abs({n}) < {EXACT_IN_FLOAT}", parts.decimal_of(n, target, "try_cast")))
    return f"coalesce({short}, try_cast({field.parts.whole} as {target}))"


def _is_unsigned(value: Value) -> bool:
    return value.is_from_field and value.type == "UBIGINT"


def _may_overflow(operator: str, a: Value, b: Value) -> bool:
    if not {a.type, b.type} <= INTEGERS - {"HUGEINT"}:
        return False
    if operator == "-":
        return _is_unsigned(a) or _is_unsigned(b)
    is_small = any(
        other.constant is not None and abs(float(other.constant)) <= _SMALL_FACTOR
        for one, other in ((a, b), (b, a))
        if one.origin is not None and not one.origin.is_long
    )
    return (a.is_from_field or b.is_from_field) and not is_small


def _with_time(operator: str, left: Value, right: Value) -> str | None:
    (x, x_type), (y, y_type) = (_beside_time(operator, one, other) for one, other in ((left, right), (right, left)))
    are_moments = all(kind.startswith(("TIMESTAMP", "DATE", "VARCHAR")) for kind in (x_type, y_type))
    if operator == "-" and are_moments and _INSTANT in (x_type, y_type):
        # DuckDB would count the days of the calendar, which have 23 or 25 hours when the clocks change.
        return " - ".join(f"make_timestamp(epoch_us({one}::timestamptz))" for one in (x, y))
    return f"{x} {operator} {y}"


def _beside_time(operator: str, value: Value, time: Value) -> tuple[str, str]:
    """Returns an operand and its type: a factor of an interval, a number of days, or another time."""
    if not value.type_may_vary:
        return value.sql, value.type
    if operator not in ("+", "-"):
        return value.number().sql, "DOUBLE"
    if time.type == "DATE" and (value.is_sent or value.is_native_number):
        return f"try_cast({value.number().sql} as integer)", "INTEGER"
    return (value.sql, value.type) if value.is_native_number else (f"({value.time()})", _INSTANT)
