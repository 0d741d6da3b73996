"""Defines how SQL represents a sent value, and builds the expressions that take such a value apart. Pure.

A column in DuckDB has one type, but a field may have values of any kind. So such a field has the struct type `SENT`.
`zn` is the number that the value is or spells. `zt` is its text, and null if that is just the number's spelling. `zk`
is its kind.

| sent | zn | zt | zk |
|---|---|---|---|
| 17 | 17 | null | NUMBER |
| "17" | 17 | null | TEXT |
| "1.10" | 1.1 | "1.10" | TEXT |
| "n/a" | null | "n/a" | TEXT |
| 9007199254740993 | 9007199254740992 | "9007199254740993" | NUMBER |
| NaN | null | "nan" | NUMBER |

So two values are equal if their `zn` and `zt` are. A whole number that a double would round keeps its digits in `zt`. A
NaN or an infinity has no `zn`, so no calculation takes it.

Building the struct only to take it apart again would be slow. So `Parts` has a separate SQL expression for each aspect
of a value, and the functions `of_…` derive these directly from a double, a text, JSON and so on. They have nothing to
do with the parts that cache records.

All functions take and return SQL. There, the code of its first character gives JSON's kind: 34 is a quote, 116 is
`t`, 102 is `f`, 91 is `[` and 123 is `{`. A double keeps the digits of a JSON number of up to 15 characters, so only a
longer one may need its text.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable
from typing import NamedTuple

from zbroker.formats.record_table import EXACT_IN_FLOAT

SENT = "STRUCT(zn DOUBLE, zt VARCHAR, zk TINYINT)"
NUMBER_TEXT = r"-?(0|[1-9]\d*)(\.\d+)?"
"""The texts that a calculation takes. With a leading zero, digits are a code."""
WHOLE_MAX = "1e30"
"""Larger numbers count as inexact, so that no sum of whole numbers overflows."""
NOT_FINITE = ("nan", "inf", "-inf")
"""How doubles that are not finite are spelt."""
NO_NUMBER = "null::double"
NO_TEXT = "null::varchar"
NO_WHOLE = "null::hugeint"

_WHOLE_DOUBLE_MAX = "1e19"
"""From here on, a double does not count as a whole number, and is spelt as DuckDB spells it."""
_FINITE_DIGITS_MAX = 308
"""A number with at most so many digits is finite as a double, so shorter texts need no test."""
_DOUBLE_ERROR = 1e-15
"""A double times a power of ten differs from its digits times that power by less than this share."""
_NAME = re.compile(r"\w+")
_OF_COLUMNS = re.compile(r"(?:zb__\d+_\w++|::double|[\d .()+*/-]){1,60}")
"""Short arithmetic of columns, which is faster repeated than bound by `let`. A subquery's token ends with its `_`."""
_VARIABLE = re.compile(r"zb__v(\d+)")


class Kind(enum.IntEnum):
    """JSON's kinds of values."""

    NUMBER = 0
    TEXT = 1
    BOOLEAN = 2
    LIST = 3
    OBJECT = 4


class Parts(NamedTuple):
    """An SQL expression for each aspect of one value. An operation uses the cheapest, and DuckDB computes no other.

    Attributes:
        n, t, k, packed: the members of `SENT`, and all three as that type.
        present: null if and only if the value is.
        text, json: its spelling, without and with the quotes of a text.
        whole: its number as a HUGEINT, if that is whole.
        plain: its number, if that has no quotes and a double holds it. It may be null for any value.
        inside: JSON that has the value's members or items, if there are any. A text may be such JSON too.
    """

    n: str
    t: str
    k: str
    packed: str
    present: str
    text: str
    json: str
    whole: str
    plain: str
    inside: str


PART_TYPES = Parts(
    "DOUBLE", "VARCHAR", "TINYINT", SENT, "TINYINT", "VARCHAR", "VARCHAR", "HUGEINT", "DOUBLE", "VARCHAR"
)


def let(operand: str, body: Callable[[str], str]) -> str:
    """Returns an expression that may use an operand several times, but spells and computes it once.

    SQL has no local variables, so a lambda over a list of one item serves as one. `body` gets the variable's name.
    """
    if _NAME.fullmatch(operand):
        return body(operand)
    variable = _variable_for(operand)
    return _bound(operand, variable, body(variable))


def parts_of(operand: str, build: Callable[[str], Parts]) -> Parts:
    """Returns the parts that a function builds from a name, for an operand of any length."""
    if _NAME.fullmatch(operand):
        return build(operand)
    variable = _variable_for(operand)
    return Parts(*(_bound(operand, variable, part) for part in build(variable)))


def _variable_for(operand: str) -> str:
    return f"zb__v{max(map(int, _VARIABLE.findall(operand)), default=0) + 1}"


def _bound(operand: str, variable: str, body: str) -> str:
    pieces = re.split(rf"\b{variable}\b", body)
    if len(pieces) == 1 or (len(pieces) == 2 and "lambda" not in body and "try(" not in body):
        return f"({operand})".join(pieces)
    return f"list_transform([{operand}], lambda {variable}: {body})[1]"


def when(condition: str, value: str) -> str:
    """Returns a value that is null unless a condition holds."""
    return f"case when {condition} then {value} end"


def pack(n: str, t: str, k: str, present: str) -> str:
    """Returns a value of the type `SENT`."""
    return when(f"{present} is not null", f"struct_pack(zn := {n}, zt := {t}, zk := ({k})::tinyint)")


def spelling(double: str) -> str:
    """Returns a double's text, which is `4` for 4.0."""
    return let(double, lambda n: f"case when {_is_whole(n)} then {n}::hugeint::varchar else {n}::varchar end")


def decimal_of(double: str, target: str, word: str) -> str:
    """Returns a double's cast to a DECIMAL, by its digits. DuckDB's own makes 1.00 of 1.005, and invents last digits.

    All branches give the same result, and the cheapest comes first. Spelling is slow, and is left for a double of many
    digits that lies near a tie, or is coarser than the decimal.
    """
    width, _, places = target.removeprefix("DECIMAL(").removesuffix(")").partition(",")

    def cast(n: str) -> str:
        units, digits = f"{n} * 1e{places}", f"{n}::varchar"
        if width == places:  # DuckDB wants room for the 5 of "5e-05" before the point
            digits = f"{word}({digits} as decimal(38, {places}))" if width != "38" else n
        is_clear = f"abs({units} - round({units})) + abs({n}) * {10 ** int(places) * _DOUBLE_ERROR:g} < 0.5"
        is_short = f"abs({n}) < 1e9 and round({n} * 1e6) / 1e6 = {n}"  # no other 15 digits give this double
        return (
            f"case when {is_clear} then {word}({n} as {target}) "
            f"when {is_short} then {word}({n}::decimal(18, 6) as {target}) "
            f"when {_is_whole(n)} then {word}({n}::hugeint as {target}) else {word}({digits} as {target}) end"
        )

    return cast(f"({double})") if _OF_COLUMNS.fullmatch(double) else let(double, cast)


def _is_whole(n: str) -> str:
    return f"{n} = trunc({n}) and abs({n}) < {_WHOLE_DOUBLE_MAX}"


def finite(double: str) -> str:
    """Returns a double, or null in place of NaN and infinity."""
    return when(f"isfinite({double})", double)


def has_too_many_digits(text: str) -> str:
    """Returns whether a text is a number beyond the range of doubles."""
    is_long = f"strlen({text}) > {_FINITE_DIGITS_MAX} and regexp_full_match({text}, '{NUMBER_TEXT}')"
    return when(is_long, f"isinf(try_cast({text} as double))")


def number_in(text: str, form: str = NUMBER_TEXT) -> str:
    """Returns the finite number that a text of some form spells."""
    number = f"try_cast({text} as double)"
    is_finite = f"(strlen({text}) <= {_FINITE_DIGITS_MAX} or isfinite({number}))"
    return when(f"regexp_full_match({text}, '{form}') and {is_finite}", number)


def whole_in(text: str, n: str) -> str:
    """Returns a number as a HUGEINT. Its text has the digits that the double lacks."""
    has_digits = rf"abs({n}) < {WHOLE_MAX} and regexp_full_match({text}, '-?\d+(\.0+)?')"
    return (
        f"case when abs({n}) >= {EXACT_IN_FLOAT} and {has_digits} then {text}::hugeint "
        f"when {_is_whole(n)} then {n}::hugeint end"
    )


def json_in(text: str) -> str:
    """Returns a text if it is an object or a list in JSON."""
    return when(f"ascii({text}) in (91, 123) and json_valid({text})", text)


def _of_one_kind(name: str, kind: Kind, n: str, t: str, text: str, whole: str) -> Parts:
    k = when(f"{name} is not null", f"{kind:d}::tinyint")
    json = f"to_json({text})::varchar" if kind == Kind.TEXT else text
    plain = when(f"abs({n}) < {EXACT_IN_FLOAT}", n) if kind == Kind.NUMBER else NO_NUMBER
    inside = json_in(text) if kind == Kind.TEXT else NO_TEXT
    return Parts(n, t, k, pack(n, t, f"{kind:d}", name), k, text, json, whole, plain, inside)


def of_double(name: str) -> Parts:
    """Returns the parts of a number that may have a fraction."""
    return _of_one_kind(name, Kind.NUMBER, f"{name}::double", NO_TEXT, spelling(name), _whole(name))


def of_sent_double(name: str) -> Parts:
    """Returns the parts of a field's number that may be a NaN or an infinity."""
    word = _word_for(name)
    return _of_one_kind(name, Kind.NUMBER, finite(name), word, f"coalesce({word}, {spelling(name)})", _whole(name))


def _word_for(double: str) -> str:
    """Returns one of `NOT_FINITE`, or null."""
    return f"case when isnan({double}) then 'nan' when isinf({double}) then {double}::varchar end"


def _whole(double: str) -> str:
    return when(_is_whole(double), f"{double}::hugeint")


def of_integer(name: str) -> Parts:
    """Returns the parts of a whole number."""
    n = f"{name}::double"
    digits = when(f"abs({n}) >= {EXACT_IN_FLOAT}", f"nullif({name}::varchar, {spelling(n)})")
    return _of_one_kind(name, Kind.NUMBER, n, digits, f"{name}::varchar", f"{name}::hugeint")


def of_text(name: str) -> Parts:
    """Returns the parts of a text."""
    n = number_in(name)
    rest = f"nullif({name}, {spelling(n)})"
    return _of_one_kind(name, Kind.TEXT, n, rest, name, let(n, lambda number: whole_in(name, number)))


def of_boolean(name: str) -> Parts:
    """Returns the parts of a boolean."""
    return _of_one_kind(name, Kind.BOOLEAN, NO_NUMBER, f"{name}::varchar", f"{name}::varchar", NO_WHOLE)


def of_container(name: str) -> Parts:
    """Returns the parts of an object or a list, given its JSON."""
    k = when(f"{name} is not null", f"if(ascii({name}) = 91, {Kind.LIST:d}, {Kind.OBJECT:d})::tinyint")
    return Parts(NO_NUMBER, name, k, pack(NO_NUMBER, name, k, name), k, name, name, NO_WHOLE, NO_NUMBER, name)


def of_json(name: str, add_column: Callable[[str, str], str] | None = None) -> Parts:
    """Returns the parts of any JSON but `null`. With a table's `add_column`, its number is parsed only once."""
    first = f"ascii({name})"
    k = f"case {first} when 34 then 1 when 116 then 2 when 102 then 2 when 91 then 3 when 123 then 4 else 0 end"
    k = when(f"{name} is not null", f"{k}::tinyint")
    # DuckDB makes a join of a list of five, and a join loses the order of the rows.
    is_number = f"({first} not in (34, 116, 102) and {first} not in (91, 123))"
    bare = f"try_cast({name} as double)"
    bare = add_column(when(is_number, bare), "DOUBLE") if add_column else bare
    string = rf"if(contains({name}, '\'), json_extract_string({name}, '$'), {name}[2:-2])"
    quoted = parts_of(string, of_text)
    long_digits = f"strlen({name}) > 15 and regexp_full_match({name}, '-?[0-9]+')"

    def either(number: str, text: str, other: str) -> str:
        return f"case when {is_number} then {number} when {first} = 34 then {text} else {other} end"

    n = either(finite(bare), quoted.n, "null")
    t = either(f"if({long_digits}, nullif({name}, {spelling(bare)}), {_word_for(bare)})", quoted.t, name)
    return Parts(
        n,
        t,
        k,
        pack(n, t, k, name),
        present=when(f"{name} is not null", "0::tinyint"),
        text=either(f"if({long_digits}, {name}, {spelling(bare)})", string, name),
        json=name,
        whole=either(let(bare, lambda number: whole_in(name, number)), quoted.whole, "null"),
        plain=when(f"{is_number} and (strlen({name}) <= 15 or contains({name}, '.'))", finite(bare)),
        inside=either("null", quoted.inside, name),
    )


def of_members(n: str, t: str, k: str, packed: str = "") -> Parts:
    """Returns the parts of a value, given the members of `SENT`."""
    text = f"coalesce({t}, {spelling(n)})"
    return Parts(
        n,
        t,
        k,
        packed or pack(n, t, k, k),
        present=k,
        text=text,
        json=f"if({k} = {Kind.TEXT:d}, to_json({text})::varchar, {text})",
        whole=whole_in(t, n),
        plain=when(f"{k} = {Kind.NUMBER:d} and {t} is null", n),
        inside=f"if({k} >= {Kind.LIST:d}, {t}, {json_in(t)})",
    )


def of_packed(name: str) -> Parts:
    """Returns the parts of a value of the type `SENT`."""
    n, t, k = (f"struct_extract({name}, '{member}')" for member in ("zn", "zt", "zk"))
    return of_members(n, t, k, name)


def of_number(whole: str, double: str) -> Parts:
    """Returns the parts of a calculated number, given its exact value if that is whole, and its value as a double."""

    def build(pair: str) -> Parts:
        exact, rounded = (f"struct_extract({pair}, '{member}')" for member in "wd")
        return first_of(exact, of_integer(exact), of_double(rounded))

    return parts_of(f"struct_pack(w := {whole}, d := {double})", build)._replace(n=double, whole=whole)


def first_of(name: str, own: Parts, other: Parts) -> Parts:
    """Returns the parts of a value, and those of another value where the first is null."""
    return Parts(*(f"case when {name} is not null then {a} else {b} end" for a, b in zip(own, other, strict=True)))
