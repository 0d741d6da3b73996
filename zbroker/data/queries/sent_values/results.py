"""Converts the sent values in a query's result to types that its reader can use.

Within the rewritten query, a sent value is a struct, which no user should see. There are two ways out:

- `with_variants` gives each cell its own type, as a VARIANT. That suits JSON output and a view's rows.
- `with_column_types` gives each column one type, as Python, CSV, Parquet and the SQL port need. The type depends on the
  result's values, so the query runs at once, into a temporary table. 1 and 2 give BIGINT, 1 and 2.5 give DOUBLE, and 1
  and "off" give VARCHAR.

The second also drops needless places from decimals. A field that multiplies a decimal adds `FACTOR_PLACES` places to
the product, and these go again if they are zero in all rows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import duckdb
from duckdb.sqltypes import DuckDBPyType

from zbroker.data.queries.sent_values.arithmetic import FACTOR_PLACES
from zbroker.data.queries.sent_values.casts import each_sent
from zbroker.data.queries.sent_values.parts import NOT_FINITE, SENT, Kind, when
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
        doubles: the numbers of the columns that a schema declares as doubles.
        is_for_calculations: whether NaN and infinity among numbers become null.
    """

    padded: Sequence[int]
    usual_type: Callable[[int], str]
    drops_no_readings: bool = False
    rows_max: int | None = None
    wanted: Sequence[str | None] = ()
    doubles: Sequence[int] = ()
    is_for_calculations: bool = False


class Result(NamedTuple):
    """A bound query, with its columns and types.

    They are kept here because after any write to the database, asking the relation would make DuckDB bind it again.
    """

    connection: duckdb.DuckDBPyConnection
    sql: str
    parameters: Any
    relation: duckdb.DuckDBPyRelation
    columns: list[str]
    types: list[DuckDBPyType]

    @property
    def has_sent(self) -> bool:
        """Whether any column has sent values."""
        return any(SENT in str(kind) for kind in self.types)

    @property
    def numbered(self) -> str:
        """The query as a table with the columns `c0` and so on, since the user's names may repeat."""
        return f"({self.sql}\n) as zb__rows({', '.join(f'c{number}' for number in range(len(self.columns)))})"


def bind(connection: duckdb.DuckDBPyConnection, sql: str, parameters: Any = None) -> Result:
    """Has DuckDB check a query's names and find its types."""
    relation = connection.sql(sql, params=parameters)
    return Result(connection, sql, parameters, relation, relation.columns, relation.types)


def with_variants(result: Result) -> duckdb.DuckDBPyRelation:
    """Returns a result in which each value has its own type, for JSON and for a view's rows."""
    if not result.has_sent:
        return result.relation
    cells = _converted(result, lambda _number, value, _place: _variant(value))
    return result.connection.sql(f"select {_named(result, cells)} from {result.numbered}", params=result.parameters)


def _variant(value: Value) -> str:
    whole = f"coalesce(try_cast({value.parts.whole} as bigint)::variant, ({value.parts.whole})::variant)"
    digits = when(f"{value.parts.t} not in {NOT_FINITE}", value.parts.t)
    number = f"coalesce({whole}, ({digits})::variant, {value.double}::variant)"
    return (
        f"case {value.parts.k} when {Kind.NUMBER:d} then {number} when {Kind.BOOLEAN:d} then ({value.parts.t} = 'true')"
        f"::variant else {value.text}::variant end"
    )


def _converted(result: Result, convert: Callable[[int, Value, Place], str]) -> list[str]:
    return [each_sent(f"c{number}", kind, partial(convert, number)) for number, kind in enumerate(result.types)]


def _named(result: Result, cells: Sequence[str]) -> str:
    return ", ".join(f"{cell} as {identifier(name)}" for cell, name in zip(cells, result.columns, strict=True))


def without_text(result: Result, view: str) -> duckdb.DuckDBPyRelation:
    """Returns a result that is read through a view, so that an error at its fetch quotes no rewritten SQL."""
    result.connection.sql(f"from {result.numbered}", params=result.parameters).create_view(view)
    cells = [f"c{number}" for number in range(len(result.columns))]
    return result.connection.sql(f"select {_named(result, cells)} from {view}")


def with_column_types(result: Result, table: str, typing: Typing) -> duckdb.DuckDBPyRelation:
    """Returns a result in which each column has one type. If values decide that, they go to a temporary table."""
    if not typing.padded and not result.has_sent:
        return result.relation
    connection = result.connection
    limit = "" if typing.rows_max is None else f"limit {typing.rows_max}"
    connection.execute(f"create or replace temp table {table} as from {result.numbered} {limit}", result.parameters)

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
        if found == "DOUBLE" and typing.is_for_calculations:
            return value.parts.n
        return as_type(value, "DOUBLE" if number in typing.doubles and not place else found)

    cells = _converted(result, convert)
    for number in typing.padded:
        places = int(str(result.types[number]).removesuffix(")").partition(",")[2])
        fewer = range(places % FACTOR_PLACES, places, FACTOR_PLACES)
        tests = ", ".join(f"bool_and(c{number} = round(c{number}, {one})) is not false" for one in fewer)
        [fits] = connection.execute(f"select {tests} from {table}").fetchall()
        cells[number] += next((f"::decimal(38, {one})" for one, is_fit in zip(fewer, fits, strict=True) if is_fit), "")
    return connection.sql(f"select {_named(result, cells)} from {table}")


def type_of_values(connection: duckdb.DuckDBPyConnection, values: str, *, drops_no_readings: bool) -> str | None:
    """Returns the type that holds all sent values in the column `v` of a query; None without any."""
    v = Value("v", SENT).parts
    # The limit 9.2e18 lies just below the largest BIGINT.
    is_reading = (
        f"{v.k} <> {Kind.TEXT:d} or coalesce(lower({v.t}) not in {NO_READINGS}, true)" if drops_no_readings else "true"
    )
    [(kinds, has_words, has_fractions, has_digits, is_large)] = connection.execute(f"""
        select list(distinct {v.k}) filter ({is_reading}), bool_or(not ({is_reading})),
            bool_or(({v.whole}) is null) filter ({is_reading}),
            bool_or({v.t} not in {NOT_FINITE}) filter ({is_reading}), bool_or(abs({v.n}) >= 9.2e18)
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
            return value.double
        case "BOOLEAN":
            return when(f"{value.parts.k} = {Kind.BOOLEAN:d}", f"{value.parts.t} = 'true'")
    return value.text
