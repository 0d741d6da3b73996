"""A field at any depth of a topic's values, and the SQL that converts its JSON to a type. Pure.

A stored column and its entry in `_misfits` together have every value that was sent, so any type can be made of them.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from zbroker.data.archive.columns import Column
from zbroker.data.queries.column_types import corrections
from zbroker.data.queries.statement import identifier, literal
from zbroker.formats.record_table import EXACT_IN_FLOAT

PlainType = Literal["integer", "double", "boolean", "text", "strings", "integer variant", "double variant"]
"""`text` and the variants hold every value, and `strings` holds only JSON's strings.

DuckDB neither compares nor sorts an integer with a double inside a VARIANT, so a variant has only one of the two.
"""
StandIn = Literal["null", "opaque", "marked"]
"""Types that exist only to learn what a query does with a field."""
FieldType = PlainType | StandIn | Literal["stored", "json", "list", "object", "map"]
"""`json` has the objects and lists of a column that is stored with another type, or all values inside JSON."""

CONTAINERS: Final = ("list", "object", "map")
MARKED_WIDTH = 37
MARKED_SCALE = 11
SQL_TYPES: dict[FieldType, str] = {
    "integer": "bigint",
    "double": "double",
    "boolean": "boolean",
    "text": "varchar",
    "strings": "varchar",
    "json": "varchar",
    "integer variant": "variant",
    "double variant": "variant",
    "null": '"NULL"',  # suits nearly every expression
    "opaque": 'struct("\x01" integer)',  # can be shown, cast and read as JSON, but has no length and no elements
    "marked": f"decimal({MARKED_WIDTH}, {MARKED_SCALE})",  # no other value in a plan has this type
}
RECORD_COLUMNS = "_key, _timestamp, _partition, _offset"

PLAIN_NUMBER = r"-?(0|[1-9]\d{0,14})(\.\d+)?"
"""Text that counts as a number. "007" is a code, and "nan" would spoil a mean."""


class Member(NamedTuple):
    """An object's field: its name in SQL, and its spellings in JSON."""

    name: str
    keys: tuple[str, ...]

    def value_in(self, parent: str) -> str:
        """Returns an expression for the member's JSON, given an expression for the object's JSON."""
        return f"coalesce({', '.join(f'json_extract({parent}, {corrections.pointer(key)})' for key in self.keys)})"


Step = Member | Literal["items", "values"]
"""Leads to an object's field, to a list's items, or to a map's values."""


class Field(NamedTuple):
    """The values at one path of a topic's records.

    Attributes:
        spellings: the further columns that have the same field in other letter case.
    """

    topic: str
    column: Column
    spellings: tuple[Column, ...] = ()
    path: tuple[Step, ...] = ()

    @property
    def name(self) -> str:
        """The last name by which SQL reaches the field. A list's items have the list's name."""
        return self.names[-1]

    @property
    def label(self) -> str:
        """The field's name in messages, such as `air.celsius`."""
        return ".".join(self.names)

    @property
    def names(self) -> list[str]:
        """The names that lead to the field, from its column on."""
        return [self.column.name, *(step.name for step in self.path if isinstance(step, Member))]

    def child(self, step: Step) -> Field:
        """Returns the field one step further in."""
        return self._replace(path=(*self.path, step))

    def with_spellings(self, rows: str) -> str:
        """Returns rows in which the field's column and its misfits also have the values of its other spellings."""
        name = identifier(self.column.name)
        for other in self.spellings:
            is_same_type = other.type == self.column.type
            cell = f"coalesce({name}, {identifier(other.name)})" if is_same_type else name
            misfit = corrections.misfit_of(other) if is_same_type else f"try_cast({json_of(other)} as json)"
            patch = f"json_object({literal(self.column.field)}, {misfit}, {literal(other.field)}, null)"
            misfits = f"if({misfit} is null, _misfits, json_merge_patch(coalesce(_misfits, '{{}}'), {patch})::varchar)"
            rows = f"select * replace ({cell} as {name}, {misfits} as _misfits) from ({rows})"
        return rows

    def values(self, rows: str) -> str:
        """Returns a row for each value or null of the field, with `RECORD_COLUMNS` and the JSON as `value`."""
        values = f"select {RECORD_COLUMNS}, {json_of(self.column)} as value from ({self.with_spellings(rows)})"
        for step in self.path:
            values = f"select * replace ({_step_into('value', step)} as value) from ({values})"
        return values


def json_of(column: Column) -> str:
    """Returns an expression for a field's JSON as text, whether it is in its column or in `_misfits`."""
    name = identifier(column.name)
    stored = corrections.valid_json(name) if column.type == "json" else f"to_json({name})::varchar"
    return f"coalesce({stored}, try({corrections.misfit_of(column)})::varchar)"


def _step_into(value: str, step: Step) -> str:
    match step:
        case "items":
            return f"unnest(try(from_json({value}, '[\"json\"]')))"
        case "values":
            return f"unnest(try(json_extract({value}, '$.*')))"
    return f"try({step.value_in(value)})"


def column_as(wanted: PlainType, column: Column) -> str:
    """Returns an expression for a column's values and misfits as a type. It spares most rows the way through JSON."""
    name = identifier(column.name)
    misfit = json_as(wanted, f"try({corrections.misfit_of(column)})")
    match column.type, wanted:
        case ("text", "text" | "strings") | ("json", "text"):
            stored = name
        case "double", "text":
            stored = _double_as_text(name)
        case "double", "integer variant":
            stored = f"try_cast({name} as bigint)::variant"
        case "double", "double variant":
            stored = f"{name}::variant"
        case _ if column.type == wanted:
            stored = name
        case _:
            stored = json_as(wanted, f"to_json({name})")
    return f"coalesce({stored}, {misfit})"


def json_as(wanted: PlainType, value: str) -> str:
    """Returns an expression for a JSON value as a type; null if the type cannot hold the value."""
    raw = f"{value}::varchar"
    converted = _by_parsing(wanted, value)
    # Most values are short numbers, which a cast reads several times faster.
    if wanted in ("integer", "integer variant"):
        number = f"try_cast({raw} as bigint)"
        is_plain = f"{number}::varchar = {raw}"
    elif wanted in ("double", "double variant"):
        number = f"try_cast({raw} as double)"
        is_plain = f"{number} is not null and (strlen({raw}) < 16 or contains({raw}, '.'))"
    else:
        return converted
    return f"if({is_plain}, {number}::{SQL_TYPES[wanted]}, {converted})"


def _by_parsing(wanted: PlainType, value: str) -> str:
    text = f"({value} ->> '$')"
    match wanted:
        case "double":
            return f"if({is_number(value)}, try_cast({text} as double), null)"
        case "integer":
            return f"try_cast(regexp_extract({text}, '^(-?(0|[1-9]\\d*))(\\.0+)?$', 1) as bigint)"
        case "boolean":
            return f"(case {text} when 'true' then true when 'false' then false end)"
        case "strings":
            return f"if(json_type({value}) = 'VARCHAR', {text}, null)"
        case "text":
            return f"if(json_type({value}) = 'DOUBLE', regexp_replace({text}, '\\.0$', ''), {text})"
    return _as_variant(wanted, json_as("text", value))


def is_number(value: str) -> str:
    """Returns the condition that a JSON value is a number or plainly spells one, which a double does not round."""
    text = f"({value} ->> '$')"
    is_rounded = rf"regexp_full_match({text}, '-?\d{{16,}}') and abs(try_cast({text} as double)) >= {EXACT_IN_FLOAT}"
    return f"if({is_json_number(value)}, not ({is_rounded}), regexp_full_match({text}, {literal(PLAIN_NUMBER)}))"


def is_json_number(value: str) -> str:
    """Returns the condition that a JSON value is a number without quotes."""
    return f"json_type({value}) in ('UBIGINT', 'BIGINT', 'DOUBLE')"


def _double_as_text(number: str) -> str:
    is_whole = f"abs({number}) <= {EXACT_IN_FLOAT} and {number} = trunc({number})"
    return f"if({is_whole}, {number}::bigint::varchar, {number}::varchar)"


def _as_variant(wanted: PlainType, text: str) -> str:
    """Returns an expression for a text as a VARIANT. 17 and "17" become one value, but "1.1" and "1.10" stay apart."""
    if wanted == "integer variant":
        number = f"try_cast({text} as bigint)"
        spelling = f"{number}::varchar"
    else:
        number = f"try_cast({text} as double)"
        spelling = f"if(isfinite({number}), {_double_as_text(number)}, null)"
    return f"""(case
        when {spelling} = {text} then {number}::variant
        when {text} in ('true', 'false') then ({text} = 'true')::variant
        else {text}::variant
    end)"""
