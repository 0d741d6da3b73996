"""Builds the SQL that corrects a topic's stored columns while a query reads them. Pure.

A column's type is chosen when its records are stored, and files never change. If the topic later gets a schema with
another type for the field, queries have to show that type for old records too. So the SQL converts each value, and no
value is lost: one that does not convert moves into `_misfits`, and a misfit that converts moves into the column. For
example, a text column becomes a double. "2.55" is then 2.55, and "n/a" is null, with "n/a" in `_misfits`.

The module also repairs invalid JSON in older files, and computes `_number` for topics whose values are no objects.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import msgspec

from zbroker.data.archive.columns import Column, ColumnType, Layout
from zbroker.data.queries.sent_values.parts import finite
from zbroker.data.queries.statement import identifier, literal
from zbroker.formats.record_json import VALUE

NUMBER = "_number"
"""The column that has `_value` as a finite double."""

_INTEGERS = {"integer": "bigint", "unsigned": "ubigint"}
_NUMBER = r'^\s*"?([-+]?(?:(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|nan|NaN|inf|[iI]nfinity))"?\s*$'


def has_column(layout: Layout, name: str) -> bool:
    """Returns whether a field has a column whose name SQL takes for this lower-case name."""
    return any(column.name.casefold() == name for column in layout.columns)


def number_in(text: str) -> str:
    """Returns an expression for the number in a text, or null. A cast alone would also take `1_0` and `INF`."""
    return f"try_cast(regexp_extract({text}, {literal(_NUMBER)}, 1) as double)"


def plain_number(value: str = VALUE) -> str:
    """Returns an expression for the number in a plain value, which may be a NaN or an infinity."""
    # Older files have the byte order mark and the NULs that `plain_text` drops. A binary integer keeps its NULs.
    is_binary = rf"regexp_full_match({value}, if(strlen({value}) in (4, 8), '[-0-9\s]+\x00\x00+', '.\x00+'))"
    text = f"if(suffix({value}, chr(0)) and not {is_binary}, rtrim({value}, chr(0)), {value})"
    return number_in(f"ltrim({text}, chr(65279))")


def with_number(rows: str, layout: Layout) -> str:
    """Returns rows with the column `_number`."""
    number = plain_number() if has_column(layout, VALUE) else "null::double"
    return f"select * replace ({finite(NUMBER)} as {NUMBER}) from (select *, {number} as {NUMBER} from ({rows}))"


def corrected_layout(layout: Layout, declared: Mapping[str, ColumnType]) -> Layout:
    """Returns a layout with the types of the topic's present schema.

    A double does not become an integer, which would lose older fractions. `json` also stands for several types.
    """
    columns = []
    for column in layout.columns:
        wanted = declared.get(column.field, column.type)
        is_kept = wanted == "json" or (column.type, wanted) == ("double", "integer")
        columns.append(column if is_kept else msgspec.structs.replace(column, type=wanted))
    return msgspec.structs.replace(layout, columns=tuple(columns))


def corrected_rows(rows: str, stored: Layout, corrected: Layout, declared: Collection[str] = ()) -> str:
    """Returns rows with the corrected types. Values move between their column and `_misfits`, and none is lost.

    Args:
        declared: the fields whose misfits are converted even if their column keeps its type.
    """
    nested = [identifier(column.name) for column in stored.columns if column.type == "json"]
    if nested:
        repairs = ", ".join(f"{valid_json(name)} as {name}" for name in nested)
        rows = f"select * replace ({repairs}) from ({rows})"
    for old, new in zip(stored.columns, corrected.columns, strict=True):
        if old != new:
            rows = _with_type(rows, old, new.type)
        elif old.field in declared and old.type != "json":
            rows = _with_misfits(rows, old)
    return rows


def misfit_of(column: Column) -> str:
    """Returns an expression for a column's entry in `_misfits`, as JSON."""
    return f"json_extract(_misfits, {pointer(column.field)})"


def pointer(key: str) -> str:
    """Returns the JSON pointer to an object's key, as a constant."""
    return literal("/" + key.replace("~", "~0").replace("/", "~1"))


def _with_type(rows: str, column: Column, wanted: ColumnType) -> str:
    name = identifier(column.name)
    if {column.type, wanted} == {"integer", "unsigned"}:  # much faster than by way of text
        misfit = _converted(f"({misfit_of(column)} ->> '$')", wanted)
        return with_value(rows, column, f"coalesce(try_cast({name} as {_INTEGERS[wanted]}), {misfit})")
    stored = f"{name}::varchar"
    if column.type == "time":  # as Protobuf's JSON has it, with 0, 3 or 6 decimals
        text = f"strftime(make_timestamp(epoch_us({name})), '%Y-%m-%dT%H:%M:%S.%fZ')"
        stored = rf"regexp_replace({text}, '(\.000)?000Z', 'Z')"
    if column.type == "double":
        stored = rf"regexp_replace({stored}, '\.0$', '')"
    return with_value(rows, column, _converted(f"coalesce({stored}, {misfit_of(column)} ->> '$')", wanted))


def _with_misfits(rows: str, column: Column) -> str:
    """Returns rows in which a column also has the misfits that convert to its type, such as "2.55" among numbers."""
    converted = _converted(f"({misfit_of(column)} ->> '$')", column.type)
    return with_value(rows, column, f"coalesce({identifier(column.name)}, {converted})")


def with_value(rows: str, column: Column, value: str) -> str:
    """Returns rows with another value for a column. `_misfits` gets what the column loses, and loses what it gets."""
    name = identifier(column.name)
    # In a patch, null removes the entry.
    patch = f"json_object({literal(column.field)}, {name})"
    patched = f"nullif(json_merge_patch(coalesce(_misfits, '{{}}'), {patch})::varchar, '{{}}')"
    misfits = f"if(({name} is null) = ({value} is null), _misfits, {patched})"
    return f"select * replace ({value} as {name}, {misfits} as _misfits) from ({rows})"


def _converted(text: str, wanted: ColumnType) -> str:
    """Returns an expression for a text as another type; null if that would change the value."""
    whole = rf"regexp_extract({text}, '^(-?\d+)(\.0*)?$', 1)"
    match wanted:
        case "double":
            is_rounded = f"try_cast({whole} as hugeint) <> try_cast({number_in(text)} as hugeint)"
            return f"if({is_rounded}, null, {number_in(text)})"
        case "integer" | "unsigned":
            return f"try_cast({whole} as {_INTEGERS[wanted]})"
        case "time":
            return f"try_cast({text} as timestamptz)"
        case "boolean":
            return f"(case {text} when 'true' then true when 'false' then false end)"
    return text


def valid_json(name: str) -> str:
    r"""Returns an expression that repairs older files, which have `\xb0` for a byte that is not UTF-8.

    A control character, which JSON cannot contain, stands in for escaped backslashes meanwhile.
    """
    repaired = rf"replace(replace(replace({name}, '\\', chr(1)), '\x', '\\x'), chr(1), '\\')"
    return rf"if(contains({name}, '\x'), {repaired}, {name})"
