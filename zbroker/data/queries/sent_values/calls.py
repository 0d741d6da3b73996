"""Chooses the operands that a function gets, so that the call follows the rule for untidy JSON. Pure.

A field may have values of several kinds, while DuckDB's functions need one type. So `upper(v)` gets each value's text,
and `sqrt(v)` gets its number, or null if it has none. `rewritten` tries the rules for operators, aggregates, lists,
texts, JSON and numbers. Apart from operators and a few special cases, a call without an operand from a field stays as
it is.

DuckDB has too many functions to list. For one without a rule, `_by_signature` tries each operand as text, number and
boolean, and asks DuckDB which combinations it can bind. If it accepts exactly one kind for each sent value, that kind
is used. Otherwise no answer is clearly right, and the user is asked for a cast.

The functions here build SQL. `call.render` writes the user's call again, with other operands.
"""

from __future__ import annotations

import itertools
import re

from zbroker.data.queries.sent_values import aggregates, arithmetic, casts, comparisons, lists
from zbroker.data.queries.sent_values.call import Call
from zbroker.data.queries.sent_values.parts import SENT, Kind, let
from zbroker.data.queries.sent_values.values import CONTAINERS, TEXTS, UNKNOWN_TYPE, NeedsCast, Takes, Value

CONCATENATIONS = ("||", "concat", "concat_ws")
_MAKES_JSON = re.compile(r"(row_|array_)?to_json|json_(object|array|quote|group_array|group_object)")
_READS_JSON = re.compile(r"->>?|(from_)?json\w*")
_OF_CONTAINERS = ("json_keys", "json_array_length")
_GIVES_JSON_TEXT = ("->>", "json_extract_string", "json_extract_path_text")
_KEEPS_WHOLE_NUMBERS = ("round", "floor", "ceil", "ceiling", "trunc", "round_even")
_TESTS_DOUBLES = ("isnan", "isinf", "isfinite")
REPEATS_OPERANDS = frozenset((*arithmetic.OPERATORS, *_KEEPS_WHOLE_NUMBERS, "abs", "greatest", "least", "nullif"))
"""The calls whose SQL has a sent operand several times, and whose result may be the next one's operand."""
_PRINTF_FIELD = re.compile(r"%[^a-zA-Z%]*l*([a-zA-Z])")
_FORMAT_FIELD = re.compile(r"\{:?([^{}]*)\}")
_NUMBER_FORMAT = re.compile(r"(.?[<>^])?([-+ 0]\d*,?|\d*,)")
"""What only numbers take, such as `{:,}` and `{:05}`, though no letter says so."""
_COMBINATIONS_MAX = 200
"""`_by_signature` tries at most so many. Each costs a binding, and they grow exponentially with the operands."""
_TYPE_NAMES = {Kind.TEXT: "VARCHAR", Kind.BOOLEAN: "BOOLEAN", Kind.LIST: "JSON", Kind.OBJECT: "JSON"}


def rewritten(call: Call) -> Value | str | None:
    """Returns a call with the operands that it takes; None if it stays as it is."""
    if not call.args:
        return None
    operator = arithmetic.ALIASES.get(call.name, call.name)
    if operator in arithmetic.OPERATORS:
        return _operated(operator, call)
    if call.name in ("date_trunc", "datetrunc") and len(call.args) == 2 and (hour := _hour_of(call)):
        return hour
    if call.name in _TESTS_DOUBLES and (call.args[0].needs_rank or call.args[0].unfiltered):
        return call.with_first(call.args[0].unfiltered or call.args[0].double)
    if not any(one.is_from_field or SENT in one.type for one in call.args):
        return None
    for rule in (_picking, aggregates.rewritten, lists.rewritten, _of_texts, _of_json, _of_numbers):
        if (found := rule(call)) is not None:
            return found
    return _by_signature(call)


def _operated(operator: str, call: Call) -> Value | str | None:
    if len(call.args) == 1:
        return arithmetic.negated(call.args[0]) if operator == "-" else call.render(call.args[0].number().sql)
    if len(call.args) > 2:
        return None
    left, right = call.args
    found = arithmetic.calculated(operator, left, right)
    return None if found == f"{left.sql} {operator} {right.sql}" else found


def _hour_of(call: Call) -> Value | None:
    """Returns an instant's hour. Of the hour that is repeated in autumn, DuckDB would always take the second."""
    part, time = call.args
    if (part.constant or "").lower() not in ("hour", "hours") or time.type != "TIMESTAMP WITH TIME ZONE":
        return None

    def hour_of(instant: str) -> str:
        is_later = f"(epoch_us(zb__hour) > epoch_us({instant}))::integer"
        hour = f"make_timestamptz(epoch_us(zb__hour) - {is_later} * 3600000000)"
        return f"list_transform([date_trunc('hour', {instant})], lambda zb__hour: {hour})[1]"

    return Value(let(f"({time.sql})", hour_of), time.type)


def _picking(call: Call) -> Value | str | None:
    """Handles the functions that pass their operands on."""
    name, args = call.name, call.args
    if name == "if" and len(args) == 3:
        branches = comparisons.merged(args[1:])
        return comparisons.one_of(call.render(args[0].truth, *(one.sql for one in branches)), branches, call.type_of)
    if name == "nullif" and len(args) == 2:
        test = comparisons.compare(args[0], "=", args[1])
        is_plain = test == f"({args[0].sql} = {args[1].sql})"
        sql = call.render(*call.operands) if is_plain else f"(case when {test} then null else {args[0].sql} end)"
        return args[0].elsewhere(sql).but(origin=None)  # no note is to count what the user has taken out
    if name in ("greatest", "least"):
        return _extreme(call)
    if name in ("list_value", "list_pack"):
        return call.render(*(one.sql for one in comparisons.merged([one.storable for one in args])))
    if name in ("struct_pack", "row"):  # as text or JSON, a struct would spell a double 4.0
        is_spelt = [name != "row" and one.type_may_vary and one.type == "DOUBLE" for one in args]
        return call.render(*((one.sent if its else one.storable).sql for one, its in zip(args, is_spelt, strict=True)))
    return None


def _extreme(call: Call) -> Value | str:
    args = call.args
    if any(one.constant is not None and one.is_native_number for one in args):  # a limit, as in `greatest(v, 0)`
        args = [
            one
            if one.is_native_number or not one.type_may_vary
            else arithmetic.exact_number(one.parts.whole, one.number().sql)
            for one in args
        ]
    values = comparisons.merged(args)
    if not any(one.needs_rank for one in values):
        return comparisons.one_of(call.render(*(one.sql for one in values)), values, call.type_of)
    ranks = call.render(*(one.rank(is_max=call.name == "greatest") for one in values if not one.is_null))
    return comparisons.one_of(f"struct_extract({ranks}, 'v')", values, call.type_of)


def _of_texts(call: Call) -> str | None:
    name, first = call.name, call.args[0]
    if name in CONCATENATIONS:
        if any(one.is_list for one in call.args):
            return call.render(*(one.sql for one in comparisons.merged(call.args)))
        return call.render(*(one.spelt for one in call.args))
    if name in ("printf", "format") and first.constant is not None:
        return _format(call, first.constant)
    if name == "typeof" and first.is_sent:
        cases = " ".join(f"when {kind:d} then '{text}'" for kind, text in _TYPE_NAMES.items())
        number = f"when {Kind.NUMBER:d} then if(({first.parts.whole}) is null, 'DOUBLE', 'BIGINT')"
        return f"case {first.parts.k} {number} {cases} end"
    return None


def _format(call: Call, pattern: str) -> str:
    """Returns `printf` or `format` with each operand in the type that its place in the pattern needs."""
    others = call.args[1:]
    fields = (_PRINTF_FIELD if call.name == "printf" else _FORMAT_FIELD).findall(pattern.replace("%%", ""))
    fields = [*fields, *[""] * len(others)]

    for one, field in zip(others, fields, strict=False):
        if one.is_sent and re.search(r"\.\d+$", field):  # that cuts a text, and rounds a number
            raise NeedsCast(f"the format {{:{field}}} needs a letter, as in {{:{field}f}} or {{:{field}s}}")

    def with_numbers_as(letter: str) -> str:
        letters = (letter if _NUMBER_FORMAT.fullmatch(one) else one[-1:] for one in fields)
        return call.render(call.args[0].sql, *map(_formatted, others, letters))

    numbers = [
        one for one, field in zip(others, fields, strict=False) if _NUMBER_FORMAT.fullmatch(field) and one.type_may_vary
    ]
    if not numbers:
        return with_numbers_as("")
    are_whole = " and ".join(f"({one.parts.whole}) is not null" for one in numbers)
    return f"case when {are_whole} then {with_numbers_as('d')} else {with_numbers_as('g')} end"


def _formatted(value: Value, letter: str) -> str:
    if not value.type_may_vary or value.is_decimal:
        return value.sql
    if letter.lower() in ("f", "e", "g"):
        return value.sql if value.type == "DOUBLE" else f"{value.number().sql}::double"
    if letter.lower() in ("d", "i", "x", "o", "b"):
        return value.sql if value.type in ("BIGINT", "UBIGINT") else _integer(value, "bigint")
    return value.text if letter == "s" else value.spelt


def _integer(value: Value, sql_type: str) -> str:
    number = value.number().sql
    if not value.is_native_number:
        number = f"coalesce({value.parts.whole}, try_cast({number} as hugeint))"
    return f"try_cast({number} as {sql_type})"


def _of_json(call: Call) -> Value | str | None:
    name, first = call.name, call.args[0]
    if _MAKES_JSON.fullmatch(name):
        keys = range(0, len(call.args), 2) if name.endswith("object") else ()
        needs = [SENT in one.type or one.kinds == CONTAINERS or one.has_field_doubles for one in call.args]
        operands = [
            one.text if number in keys else casts.as_json(one) if is_needed else one.sql
            for number, (one, is_needed) in enumerate(zip(call.args, needs, strict=True))
        ]
        return call.render(*operands)
    if not _READS_JSON.fullmatch(name) or name == "json_valid":
        return None
    json = first.parts.inside if first.kinds == CONTAINERS else first.sql
    if first.type_may_vary and first.kinds != CONTAINERS:
        json = first.parts.inside if name in _OF_CONTAINERS else f"coalesce({first.parts.inside}, {first.parts.json})"
    found = Value(call.render(json, *(one.spelt for one in call.args[1:])), call.type_of, is_from_field=True)
    return found.but(has_digits=name in _GIVES_JSON_TEXT and found.kinds == TEXTS)


def _of_numbers(call: Call) -> Value | str | None:
    first, *others = call.args
    places = [one.constant or "-" for one in others]
    if call.name == "round" and first.is_exact and (first.is_sent or first.type == "DOUBLE") and others:
        # After `::numeric`, 2.675 is rounded as it is written, and not as the double just below it.
        decimal = call.with_first(f"try_cast({first.number().sql}::varchar as decimal(38, 18))")
        rounded = f"coalesce({decimal}::double, {call.with_first(first.number().sql)})"
        return Value(rounded, "DOUBLE", is_from_field=True)
    if not first.type_may_vary or first.is_native_number:
        return None
    if call.name == "abs":
        return arithmetic.exact_number(call.render(first.parts.whole), call.render(first.number().sql))
    if call.name in _KEEPS_WHOLE_NUMBERS and all(one.isdigit() for one in places):
        double = call.with_first(first.number().sql)
        return arithmetic.exact_number(f"coalesce({first.parts.whole}, {Value(double, 'DOUBLE').parts.whole})", double)
    return None


def _by_signature(call: Call) -> str | None:
    """Gives each operand from a field the one kind that the function accepts there. Raises `NeedsCast` otherwise."""
    has_sent = any(SENT in one.type for one in call.args)
    if not has_sent and call.type_of(call.render(*call.operands)) != UNKNOWN_TYPE:
        return None
    accepted: dict[tuple[str, ...], tuple[tuple[str, str], ...]] = {}
    for choice in itertools.islice(itertools.product(*map(_forms, call.args)), _COMBINATIONS_MAX):
        kinds = tuple(kind for (kind, _), one in zip(choice, call.args, strict=True) if SENT in one.type)
        if kinds not in accepted and call.type_of(call.render(*(sql for _, sql in choice))) != UNKNOWN_TYPE:
            accepted[kinds] = choice
    if len(accepted) == 1:
        [choice] = accepted.values()
        for (kind, _), one in zip(choice, call.args, strict=True):
            if kind == "number" and not one.is_native_number:
                one.record_use(Takes.NUMBERS)
        return call.render(*(sql for _, sql in choice))
    if has_sent:
        raise NeedsCast(
            f"{call.name} needs to know the field's type; cast the field, as in x::double, x::bigint, x::varchar or "
            "x::timestamptz"
        )
    return None  # DuckDB explains it


def _forms(value: Value) -> list[tuple[str, str]]:
    """Returns an operand as each kind, with its own type first."""
    if SENT in value.type and value.is_list:
        return [
            (kind, casts.converted(value.but(origin=None), f"{name}[]", "try_cast"))
            for kind, name in (("text", "VARCHAR"), ("number", "DOUBLE"))
        ]
    if not value.type_may_vary:
        return [("", value.sql)]
    value = value.but(origin=None)
    numbers = [value.number().sql, _integer(value, "bigint"), _integer(value, "integer")]
    forms = [
        ("text", f"({value.parts.text})"),
        *(("number", sql) for sql in numbers),
        ("boolean", f"({value.sent.truth})"),
    ]
    if value.is_sent:
        return forms
    own = {Kind.NUMBER: "number", Kind.BOOLEAN: "boolean"}.get(min(value.kinds), "text")
    return [(own, value.sql), *sorted(forms, key=lambda form: form[0] != own)]
