"""Rewrites comparisons by the rule for untidy JSON, and gives several values a common type. Pure.

DuckDB would cast both sides of a comparison to one type. It would then fail at "n/a" beside a number, and take "9" for
greater than "100". By the rule:

- `=` holds between 17, 17.0 and "17". "n/a" is simply unequal to any number.
- `<` and its like compare numbers with numbers, and texts with texts. `v > 5` is true for "9", and null for "n/a".
- Beside a time, or a literal time with a zone, a text is read as a time.

Whole numbers beyond 2**53 are compared exactly. Where the operands' types make DuckDB's own comparison right, it stays.

The branches of `case`, `coalesce` and `union` need one type too. `merged` turns them into sent values if their kinds
differ, and `one_of` describes the result. All functions here build SQL.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence

from zbroker.data.archive.traits import DIGITS
from zbroker.data.queries.sent_values import casts, inside
from zbroker.data.queries.sent_values.parts import NUMBER_TEXT, SENT, Kind, when
from zbroker.data.queries.sent_values.values import BOOLEANS, INTEGERS, NUMBERS, TEXTS, Takes, Value
from zbroker.formats.record_table import EXACT_IN_FLOAT

OPERATORS = {
    "COMPARE_EQUAL": "=",
    "COMPARE_NOTEQUAL": "<>",
    "COMPARE_LESSTHAN": "<",
    "COMPARE_GREATERTHAN": ">",
    "COMPARE_LESSTHANOREQUALTO": "<=",
    "COMPARE_GREATERTHANOREQUALTO": ">=",
    "COMPARE_DISTINCT_FROM": "is distinct from",
    "COMPARE_NOT_DISTINCT_FROM": "is not distinct from",
}
BY_SIZE = ("<", ">", "<=", ">=")

_ZONED_TIME = re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d(:\d\d(\.\d+)?)? ?(Z|[-+]\d\d(:?\d\d)?)")
_NOT_FINITE = re.compile(r"nan|[-+]?inf(inity)?", re.IGNORECASE)
_DOUBLE_DIGITS = 15
"""A double tells apart all numbers of up to so many digits, so a comparison with such a literal needs no exact form."""
_TRUTHS = {"true": True, "t": True, "1": True, "false": False, "f": False, "0": False}


def is_zoned_time(text: object) -> bool:
    """Returns whether a literal is a time in ISO 8601 with a zone, so that texts are compared with it as times."""
    return isinstance(text, str) and _ZONED_TIME.fullmatch(text) is not None


def compare(a: Value, operator: str, b: Value) -> str:
    """Returns a comparison."""
    if a.row and len(a.row) == len(b.row) and (test := _of_rows(list(zip(a.row, b.row, strict=True)), operator)):
        return test
    field, literal = (b, a) if a.constant is not None else (a, b)
    if operator not in BY_SIZE:
        _record_compared(field, literal)
    if _follows_rule(a, b):
        if operator in BY_SIZE:
            return _by_size(a, operator, b)
        if needs_rule_to_equal(field, literal):
            return f"(({equals_any(field, [literal])}) {operator} true)"
    x, y = comparable(a, operator, b)
    return f"({x} {operator} {y})"


def _of_rows(pairs: Sequence[tuple[Value, Value]], operator: str) -> str | None:
    """Returns a comparison of two rows, member by member; None if DuckDB's own comparison is right."""
    if all(compare(x, "=", y) == f"({x.sql} = {y.sql})" and not x.needs_rank for x, y in pairs):
        return None
    if operator not in BY_SIZE:
        equal = "is not distinct from" if "distinct" in operator else "="
        return f"(({' and '.join(compare(x, equal, y) for x, y in pairs)}) {operator} true)"
    test = compare(pairs[-1][0], operator, pairs[-1][1])
    for x, y in reversed(pairs[:-1]):
        test = f"({compare(x, operator[0], y)} or {compare(x, '=', y)} and {test})"
    return test


def comparable(a: Value, operator: str, b: Value) -> tuple[str, str]:
    """Returns two operands that DuckDB compares as the rule does, for a join or a subquery."""
    if not _follows_rule(a, b):
        return _beside_other_type(a, b), _beside_other_type(b, a)
    if operator in BY_SIZE:
        return a.number(Takes.COMPARED_NUMBERS).sql, b.number(Takes.COMPARED_NUMBERS).sql
    if _have_same_type(a, b):
        return a.sql, b.sql
    if any(one.type == "VARCHAR" for one in (a, b)):
        return f"({a.parts.text})", f"({b.parts.text})"
    return a.key, b.key


def may_compare_texts(a: Value, b: Value) -> bool:
    """Returns whether a comparison by size may also compare two texts. `comparable` handles only numbers there."""
    return _follows_rule(a, b) and Kind.TEXT in a.kinds & b.kinds


def in_order(a: Value, operator: str, b: Value) -> str:
    """Returns a comparison by size that has only one inequality, as an ASOF join needs."""
    if not (_follows_rule(a, b) and a.needs_rank and b.needs_rank) and (
        _have_same_type(a, b) or not may_compare_texts(a, b)
    ):
        x, y = (a.sql, b.sql) if _have_same_type(a, b) else comparable(a, operator, b)
        return f"({x} {operator} {y})"
    x, y = (when(f"{one.present} is not null", f"row({', '.join(one.sent.sort_keys)})") for one in (a, b))
    return f"({a.sort_number} is null) = ({b.sort_number} is null) and {x} {operator} {y}"


def _follows_rule(a: Value, b: Value) -> bool:
    """Returns whether two operands have JSON's kinds, and DuckDB might compare them otherwise than the rule."""
    if not (a.kinds and b.kinds) or any(is_zoned_time(one.constant) for one in (a, b)):
        return False
    if _have_same_type(a, b):
        return a.has_digits or b.has_digits
    return a.type_may_vary or b.type_may_vary


def _have_same_type(a: Value, b: Value) -> bool:
    return not a.is_sent and (a.type == b.type or (a.is_native_number and b.is_native_number))


def _beside_other_type(value: Value, other: Value) -> str:
    is_text = value.is_sent or (value.kinds == TEXTS and value.constant is None)
    if is_text and (other.is_time or is_zoned_time(other.constant)):
        return f"({value.time(other.type if other.is_time else 'TIMESTAMPTZ')})"
    if value.type_may_vary and other.is_list and not value.kinds.isdisjoint({Kind.LIST}):
        return inside.items(value).sql if SENT in other.type else casts.converted(value, other.type, "try_cast")
    return value.text if value.is_sent else value.sql


def _by_size(a: Value, operator: str, b: Value) -> str:
    """Compares numbers with numbers, and texts with texts."""
    a, b = (_as_number_literal(one) if other.is_native_number else one for one, other in ((a, b), (b, a)))
    if a.is_native_number and b.is_native_number:
        return f"({a.sql} {operator} {b.sql})"
    for field, literal in ((a, b), (b, a)):
        if literal.kinds == TEXTS and literal.constant is not None and not re.fullmatch(DIGITS, literal.constant):
            field.record_use(Takes.TEXTS)
    has_number = NUMBERS in (a.kinds, b.kinds)
    x, y = (_number_of(one) if has_number else one.sort_number for one in (a, b))
    test = f"{x} {operator} {y}"
    if not any(_is_short_literal(one) for one in (a, b)):
        exact = f"coalesce(({a.parts.whole}) {operator} ({b.parts.whole}), {test})"
        test = f"case when abs({x}::double) >= {EXACT_IN_FLOAT} then {exact} else {test} end"
    if has_number:
        return f"({test})"
    u, v = (
        when(f"({one.parts.k}) <> {Kind.NUMBER:d}", one.parts.text) if one.is_sent else one.parts.text for one in (a, b)
    )
    return f"coalesce({test}, ({u}) {operator} ({v}))"


def _number_of(value: Value) -> str:
    return (
        value.number(Takes.COMPARED_NUMBERS).sql if value.type_may_vary or value.is_native_number else value.sort_number
    )


def _is_short_literal(value: Value) -> bool:
    return value.constant is not None and len(value.constant) <= _DOUBLE_DIGITS and "e" not in value.constant.lower()


def _as_number_literal(value: Value) -> Value:
    if value.kinds == TEXTS and value.constant is not None and re.fullmatch(NUMBER_TEXT, value.constant):
        return Value(f"({value.constant})", "DOUBLE" if "." in value.constant else "HUGEINT", value.constant)
    if value.kinds == TEXTS and value.constant is not None and _NOT_FINITE.fullmatch(value.constant):
        return Value(f"({value.sql}::double)", "DOUBLE", value.constant)
    return value


def _record_compared(field: Value, literal: Value) -> None:
    """Records that the query compares a field with a text. No note then counts that text as left out."""
    if field.origin and literal.constant is not None and literal.kinds == TEXTS:
        field.origin.compared.add(literal.constant)


def needs_rule_to_equal(field: Value, other: Value) -> bool:
    """Returns whether the other value is a literal with which DuckDB's own `=` would be wrong."""
    return other.constant is not None and _follows_rule(field, other) and not _have_same_type(field, other)


def equals_any(field: Value, literals: Sequence[Value]) -> str:
    """Returns whether a value equals one of some literals. The value's SQL is not repeated for each of them."""
    lists: dict[Kind, dict[tuple[str, str], list[str]]] = {kind: {} for kind in sorted(field.kinds)}
    for literal in literals:
        _record_compared(field, literal)
        for kind, by_form in lists.items():
            if found := _sought(field, kind, literal):
                own, sought = found
                # In one list, numbers of different lengths would be cast to a common type.
                form = re.sub(r"\d", "0", sought.sql) if sought.kinds == NUMBERS else ""
                by_form.setdefault((own, form), []).append(sought.sql)
    if field.is_native_number and lists[Kind.NUMBER]:
        return _is_in_any(lists[Kind.NUMBER])
    tests = {kind: f"coalesce({_is_in_any(found)}, false)" if found else "false" for kind, found in lists.items()}
    cases = (f"when {kind:d} then {test}" for kind, test in tests.items())
    return f"case {field.parts.k} {' '.join(cases)} end"


def _is_in_any(lists: Mapping[tuple[str, str], Sequence[str]]) -> str:
    # DuckDB would make a join of `in`, and a join loses the order of the rows.
    tests = (
        f"list_contains([{', '.join(sought)}], {own})" if len(sought) > 1 else f"{own} = {sought[0]}"
        for (own, _), sought in lists.items()
    )
    return " or ".join(tests)


def _sought(field: Value, kind: Kind, literal: Value) -> tuple[str, Value] | None:
    """Returns what has to be equal for a value of one kind to equal a literal; None if no such value does.

    A dashboard's variables come in quotes, so '20.0' also means the number 20.
    """
    assert literal.constant is not None
    truth = _TRUTHS.get(literal.constant.lower())
    if kind == Kind.BOOLEAN:
        return None if truth is None else (f"({field.parts.text})", casts.text_literal(str(truth).lower()))
    if kind > Kind.BOOLEAN and not literal.constant.startswith(("[", "{")):
        return None
    if kind != Kind.NUMBER and literal.kinds != NUMBERS:
        return f"({field.parts.text})", Value(f"{literal.sql}::varchar", "VARCHAR")
    number = _as_number_literal(literal)
    if literal.kinds == BOOLEANS:
        number = Value(str(int(bool(truth))), "INTEGER", str(int(bool(truth))))
    if number.kinds != NUMBERS:
        return None
    if field.is_sent and _NOT_FINITE.fullmatch(literal.constant):
        return field.double, number
    is_long = number.type in INTEGERS and not _is_short_literal(number)
    return field.sql if field.is_native_number else f"({field.parts.whole if is_long else field.parts.n})", number


def merged(values: Sequence[Value]) -> list[Value]:
    """Returns values that can share a type, as the branches of a `case` or a `union` must."""
    given = [one for one in values if not one.is_null]
    if any(SENT in one.type and one.is_list for one in given) or (
        any(one.is_list for one in given) and any(one.type_may_vary for one in given)
    ):
        return [_as_sent_list(one) for one in values]
    if not any(one.type_may_vary for one in given):
        return list(values)
    if other := next((one for one in given if not one.kinds), None):
        return [_as_type_of(one, other) for one in values]
    fields = [one for one in given if one.constant is None]
    # A literal is written for the field's type, as in `coalesce(n, '0')` and `coalesce(is_on, 0)`.
    natives = {_literal_kinds(one, fields) for one in given}
    if len(natives) > 1 or any(one.is_sent for one in given):
        return [one if one.is_null else one.sent for one in values]
    if any(one.is_decimal and not one.is_exact for one in given):
        return [
            one.elsewhere(f"{one.sql}::double").but(typed="DOUBLE")
            if one.type_may_vary and one.type in INTEGERS
            else one
            for one in values
        ]
    return list(values)


def _literal_kinds(value: Value, fields: Sequence[Value]) -> frozenset[Kind]:
    wanted = fields[0].kinds
    if value.constant is None:
        return value.kinds
    fits = _as_number_literal(value).kinds == NUMBERS if wanted == NUMBERS else value.constant.lower() in _TRUTHS
    return wanted if fits and wanted in (NUMBERS, BOOLEANS) else value.kinds


def _as_sent_list(value: Value) -> Value:
    if not value.is_list or SENT in value.type:
        return inside.items(value)
    item = value.item("zb__each").sent
    return item.in_list(f"list_transform({value.sql}, lambda zb__each: {item.sql})")


def _as_type_of(value: Value, other: Value) -> Value:
    if not value.type_may_vary or value.is_native_number:
        return value
    sql = value.time(other.type) if other.is_time else casts.converted(value, other.type, "try_cast")
    return Value(f"({sql})", "TIMESTAMP WITH TIME ZONE" if other.type.startswith(("DATE", "TIMESTAMP")) else other.type)


def one_of(sql: str, values: Sequence[Value], type_of: Callable[[str], str]) -> Value:
    """Returns an expression that picks one of some merged values."""
    given = [one for one in values if not one.is_null]
    has_one_type = len({one.type for one in given}) == 1
    origins = {one.origin for one in given if one.constant is None and one.is_from_field}
    return Value(
        sql,
        given[0].type if has_one_type else type_of,
        origin=origins.pop() if len(origins) == 1 else None,
        is_from_field=any(one.is_from_field for one in given),
        is_field_text=any(one.is_field_text for one in given),
        is_exact=any(one.is_exact for one in given),
        is_padded=any(one.is_padded for one in given),
        has_digits=has_one_type and any(one.has_digits for one in given),
        known_kinds=frozenset().union(*(one.kinds for one in given)) if has_one_type else None,
    )
