"""Turns a query's result into rows with a key, a time and a value, as the view's topic has them."""

from __future__ import annotations

from typing import NamedTuple

import duckdb

from zbroker.client.periods import Period
from zbroker.data.queries.json_rows import distinct_names, json_cells, json_row
from zbroker.data.queries.statement import literal
from zbroker.data.views.definition import Definition, digest_of
from zbroker.errors import InvalidRequest
from zbroker.formats.row_versions import NO_PERIODS, NULL_KEY

ROWS_MAX = 1_000_000
ONLY_KEY = "all"
"""The key of a view with one row."""
_HOUR = "time_bucket(interval 1 hour, _timestamp, timestamptz '2026-01-01')"
"""`date_trunc` would merge the hour that is repeated in autumn."""


class Rows(NamedTuple):
    """A result with the columns `key`, `time` and `value`. Without `--each`, the time is 0.

    Attributes:
        key_fields: the columns that identify a row.
        time_field: the column that assigns a row to its period.
        layout: is equal for two definitions if they give the same thing the same key and period.
        decimals: the columns of the type DECIMAL.
    """

    relation: duckdb.DuckDBPyRelation
    key_fields: list[str]
    time_field: str
    layout: str
    decimals: list[str]


def rows_of(result: duckdb.DuckDBPyRelation, definition: Definition, grouped: list[str]) -> Rows:
    """Returns a result's rows. `grouped` are the columns of its GROUP BY."""
    names = distinct_names(result.columns)
    keys = [_column(field, names) for field in definition.key_fields] or grouped
    time = "0::bigint"
    time_field = ""
    layout = NO_PERIODS
    if definition.each:
        time_field = _time_field(names, list(map(str, result.types)), definition)
        time = f"epoch_ms(try_cast(#{names.index(time_field) + 1} as timestamptz))"
        keys = [*keys, time_field]
        layout = digest_of([list(dict.fromkeys(keys)), definition.each, definition.time_zone.casefold()])
    keys = list(dict.fromkeys(keys))
    cells = dict(zip(names, json_cells(result, drops_zero_fractions=True), strict=True))
    key = literal(ONLY_KEY)
    if len(keys) == 1:
        key = f"coalesce({cells[keys[0]]} ->> '$', {literal(NULL_KEY.decode())})"
    elif keys:
        key = f"json_array({', '.join(cells[name] for name in keys)})::varchar"
    value = json_row(result, drops_zero_fractions=True)
    decimals = [name for name, kind in zip(names, result.types, strict=True) if kind.id == "decimal"]
    return Rows(result.project(f"{key} as key, {time} as time, {value} as value"), keys, time_field, layout, decimals)


def _column(field: str, names: list[str]) -> str:
    found = [name for name in names if name == field] or [name for name in names if name.casefold() == field.casefold()]
    if not found:
        raise InvalidRequest(f"--key-field names {field!r}, and the result has the columns {', '.join(names)}")
    return found[0]


def _time_field(names: list[str], types: list[str], definition: Definition) -> str:
    for name, kind in zip(names, types, strict=True):
        if kind.startswith(("DATE", "TIMESTAMP")) and not kind.endswith("]"):
            return name
    truncated = f"date_trunc('{definition.each}', _timestamp)"
    raise InvalidRequest(
        f"with --each, the result needs a column with a date or a time, which assigns a row to its {definition.each}; "
        f"add {_HOUR if definition.each == 'hour' else truncated}"
    )


def store(connection: duckdb.DuckDBPyConnection, rows: Rows, table: str, periods: int = 1) -> None:
    """Runs the query, and replaces a temporary table with its rows."""
    limit = periods * ROWS_MAX
    connection.execute(f"create or replace temp table {table} (key varchar, time bigint, value varchar)")
    rows.relation.limit(limit + 1).insert_into(table)
    if connection.execute(f"select count(*) from {table}").fetchall()[0][0] > limit:
        connection.execute(f"drop table {table}")
        raise InvalidRequest(
            f"the result has more than {limit:,} rows; check the SQL's joins, or split the result with --each"
        )


def within(period: Period) -> str:
    """Returns the condition that a row's time is in a period."""
    return f"time >= ({period.since}) and time < ({period.until})"


def check_keys(connection: duckdb.DuckDBPyConnection, rows: Rows, table: str, period: Period) -> None:
    """Raises `InvalidRequest` if two of a period's rows have the same key."""
    sql = f"select min(value), max(value) from {table} where {within(period)} group by key having count(*) > 1 limit 1"
    if found := connection.execute(sql).fetchall():
        what = (
            f"two rows have the same {' and '.join(rows.key_fields)}" if rows.key_fields else "there are several rows"
        )
        one, other = map(shortened, found[0])
        raise InvalidRequest(f"{what}; name all columns that identify a row with --key-field: {one} and {other}")


def find_stray(connection: duckdb.DuckDBPyConnection, table: str, allowed: Period) -> str | None:
    """Returns a row whose time is null or outside a period, if there is such a row."""
    found = connection.execute(f"select value from {table} where ({within(allowed)}) is not true limit 1").fetchall()
    return shortened(found[0][0]) if found else None


def shortened(row: str) -> str:
    """Returns as much of a row as a message can show."""
    return row if len(row) <= 120 else f"{row[:119]}…"
