"""Gives a result's sent values types that can leave DuckDB."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import duckdb

from zbroker.data.queries.sent_values.arithmetic import FACTOR_PLACES
from zbroker.data.queries.sent_values.casts import each_sent
from zbroker.data.queries.sent_values.parts import SENT, Kind, when
from zbroker.data.queries.sent_values.values import Value
from zbroker.data.queries.statement import identifier

NO_READINGS = ("", "n/a", "na", "nan", "none", "null", "unknown", "unavailable")
"""What devices send in place of a number."""

Place = tuple[str, ...]
"""The steps from a column to a sent value inside it."""


class Typing(NamedTuple):
    """How a result's columns get their types.

    Attributes:
        padded: the numbers of the decimal columns whose last places may be needless.
        usual_type: returns the type for a column without values, given its number.
        drops_no_readings: whether `NO_READINGS` among numbers become null, since text would blank a chart.
        rows_max: further rows are left out.
        wanted: for some columns, the type that a client expects.
    """

    padded: Sequence[int]
    usual_type: Callable[[int], str]
    drops_no_readings: bool = False
    rows_max: int | None = None
    wanted: Sequence[str | None] = ()


def with_variants(result: duckdb.DuckDBPyRelation) -> duckdb.DuckDBPyRelation:
    """Returns a result in which each value has its own type, for JSON and for a view's rows."""
    if not any(SENT in str(kind) for kind in result.types):
        return result
    return _converted(result, result.columns, lambda _number, value, _place: _variant(value))


def _variant(value: Value) -> str:
    whole = f"coalesce(try_cast({value.parts.whole} as bigint)::variant, ({value.parts.whole})::variant)"
    number = f"coalesce({whole}, {value.parts.t}::variant, {value.parts.n}::variant)"
    return (
        f"case {value.parts.k} when {Kind.NUMBER:d} then {number} when {Kind.BOOLEAN:d} then ({value.parts.t} = 'true')"
        f"::variant else {value.text}::variant end"
    )


def _converted(
    result: duckdb.DuckDBPyRelation, names: Sequence[str], convert: Callable[[int, Value, Place], str]
) -> duckdb.DuckDBPyRelation:
    # A lambda cannot refer to a column by its position.
    numbered = _numbered(result)
    cells = [
        each_sent(f"c{number}", kind, lambda value, place, number=number: convert(number, value, place))  # type: ignore[misc]
        for number, kind in enumerate(result.types)
    ]
    return numbered.project(", ".join(f"{cell} as {identifier(name)}" for cell, name in zip(cells, names, strict=True)))


def without_text(
    connection: duckdb.DuckDBPyConnection, result: duckdb.DuckDBPyRelation, view: str
) -> duckdb.DuckDBPyRelation:
    """Returns a result that is read through a view, so that an error at its fetch quotes no rewritten SQL."""
    _numbered(result).create_view(view)
    cells = (f"c{number} as {identifier(name)}" for number, name in enumerate(result.columns))
    return connection.sql(f"select {', '.join(cells)} from {view}")


def _numbered(result: duckdb.DuckDBPyRelation) -> duckdb.DuckDBPyRelation:
    return result.project(", ".join(f"#{number + 1} as c{number}" for number in range(len(result.columns))))


def with_column_types(
    connection: duckdb.DuckDBPyConnection, result: duckdb.DuckDBPyRelation, table: str, typing: Typing
) -> duckdb.DuckDBPyRelation:
    """Returns a result in which each column has one type. If values decide that, they go to a temporary table."""
    if not typing.padded and not any(SENT in str(kind) for kind in result.types):
        return result
    columns = ", ".join(f"null::{kind} as c{number}" for number, kind in enumerate(result.types))
    connection.execute(f"create or replace temp table {table} as select {columns} limit 0")
    (result if typing.rows_max is None else result.limit(typing.rows_max)).insert_into(table)

    def convert(number: int, value: Value, place: Place) -> str:
        values = f"select c{number} as v from {table}"
        for step in place:
            values = f"select {step.format('v')} as v from ({values})"
        wanted = typing.wanted[number] if number < len(typing.wanted) and not place else None
        if wanted == "VARCHAR":
            return as_type(value, wanted)
        found = type_of_values(connection, values, drops_no_readings=typing.drops_no_readings)
        if found is None:  # a chart of one broken sensor is empty, but a list of states is not
            found = wanted or typing.usual_type(number)
        return as_type(value, found)

    cells = [f"c{number}" for number in range(len(result.columns))]
    for number in typing.padded:
        places = int(str(result.types[number]).removesuffix(")").partition(",")[2])
        fewer = range(places % FACTOR_PLACES, places, FACTOR_PLACES)
        tests = ", ".join(f"bool_and(c{number} = round(c{number}, {one})) is not false" for one in fewer)
        [fits] = connection.execute(f"select {tests} from {table}").fetchall()
        cells[number] += next((f"::decimal(38, {one})" for one, is_fit in zip(fewer, fits, strict=True) if is_fit), "")
    return _converted(connection.sql(f"select {', '.join(cells)} from {table}"), result.columns, convert)


def type_of_values(connection: duckdb.DuckDBPyConnection, values: str, *, drops_no_readings: bool) -> str | None:
    """Returns the type that holds all sent values in the column `v` of a query; None without any."""
    v = Value("v", SENT).parts
    is_reading = (
        f"{v.k} <> {Kind.TEXT:d} or coalesce(lower({v.t}) not in {NO_READINGS}, true)" if drops_no_readings else "true"
    )
    [(kinds, has_words, has_fractions, has_digits, is_large)] = connection.execute(f"""
        select list(distinct {v.k}) filter ({is_reading}), bool_or(not ({is_reading})),
            bool_or(({v.whole}) is null) filter ({is_reading}), bool_or({v.t} is not null) filter ({is_reading}),
            bool_or(abs({v.n}) >= 9.2e18)
        from ({values}) where v is not null
    """).fetchall()
    if not kinds:
        return None
    if kinds == [Kind.NUMBER] and not has_fractions:
        return "HUGEINT" if is_large else "BIGINT"
    if kinds == [Kind.NUMBER] and not has_digits:
        return "DOUBLE"
    return "BOOLEAN" if kinds == [Kind.BOOLEAN] and not has_words else "VARCHAR"


def as_type(value: Value, sql_type: str) -> str:
    """Returns a sent value as a type from `type_of_values`."""
    match sql_type:
        case "BIGINT" | "HUGEINT":
            return f"({value.parts.whole})::{sql_type}"
        case "DOUBLE":
            return value.parts.n
        case "BOOLEAN":
            return when(f"{value.parts.k} = {Kind.BOOLEAN:d}", f"{value.parts.t} = 'true'")
    return value.text
