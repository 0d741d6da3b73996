"""Computes a query's result in DuckDB, and encodes its rows as PostgreSQL's messages, in text or in binary.

Converting each value in Python would be slow. So the query is wrapped in SQL that turns each value into its bytes, with
their length in front, and Python only joins these *cells* into messages. Only a binary `numeric` is converted in
Python. In the tables of SQL below, `{0}` stands for the value.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence

import duckdb

from zbroker.base.units import format_size
from zbroker.data.queries.statement import identifier, literal
from zbroker.gateways.sql import pg_types, wire
from zbroker.gateways.sql.database.unbound import Result, Unbound
from zbroker.gateways.sql.pg_types import BY_OID, Column, PgType
from zbroker.gateways.sql.sql_error import CHANGED_TYPES, SqlError, State

ROWS_MAX = 1_000_000
COLUMNS_MAX = 1664
"""PostgreSQL's own limit, on which drivers rely."""
_ROWS_AT_ONCE = 256
"""Each row exists several times on its way to the server. With wide rows, more of them would exhaust the memory."""

_FLOAT_TEXT = (
    "case when isfinite({0}) then {0}::varchar when isnan({0}) then 'NaN' when {0} > 0 then 'Infinity' "
    "when {0} < 0 then '-Infinity' end"
)
_TEXT = {
    pg_types.BOOL: "left({0}::varchar, 1)",
    pg_types.BYTEA: r"'\x' || lower(hex({0}))",
    pg_types.FLOAT4: _FLOAT_TEXT,
    pg_types.FLOAT8: _FLOAT_TEXT,
    pg_types.JSON: "to_json({0})::varchar",
    pg_types.INTERVAL: "replace({0}::varchar, 'month', 'mon')",
}
"""The types whose text is not DuckDB's."""

_MICROSECONDS = (
    f"case when isfinite({{0}}) then epoch_us({{0}}) - 946684800000000 when {{0}} = 'infinity' then {2**63 - 1} "
    f"when {{0}} = '-infinity' then -{2**63 - 1} - 1 end::bigint::bit::blob"
)
_BINARY = {
    pg_types.BOOL: "{0}::tinyint::bit::blob",
    pg_types.BYTEA: "{0}",
    pg_types.INT2: "{0}::smallint::bit::blob",
    pg_types.INT4: "{0}::integer::bit::blob",
    pg_types.INT8: "{0}::bigint::bit::blob",
    pg_types.FLOAT4: "{0}::bit::blob",
    pg_types.FLOAT8: "{0}::bit::blob",
    pg_types.DATE: (
        f"case when isfinite({{0}}) then {{0}} - date '2000-01-01' when {{0}} = 'infinity' then {2**31 - 1} "
        f"when {{0}} = '-infinity' then -{2**31} end::integer::bit::blob"
    ),
    pg_types.TIME: "epoch_us({0})::bit::blob",
    pg_types.TIMESTAMP: _MICROSECONDS,
    pg_types.TIMESTAMPTZ: _MICROSECONDS,
    pg_types.INTERVAL: (
        "(hour({0}) * 3600000000 + minute({0}) * 60000000 + microsecond({0}))::bit::blob"
        " || day({0})::integer::bit::blob || (12 * year({0}) + month({0}))::integer::bit::blob"
    ),
    pg_types.UUID: "unhex(replace({0}::varchar, '-', ''))",
}
"""The types whose binary form is not their text, except `numeric`. DuckDB's bits have the highest byte first."""
_CELL = r"coalesce(octet_length({0})::integer::bit::blob || {0}, '\xFF\xFF\xFF\xFF'::blob)"
_EXACT_TYPES = (pg_types.INT2, pg_types.INT4, pg_types.INT8, pg_types.NUMERIC)


Piece = tuple[int, bytes]
"""A number of rows, and their messages."""


def columns_of(result: Result, names: Sequence[str] = ()) -> list[Column]:
    """Returns a result's columns as a client sees them, with other names if there are any."""
    names = names or result.columns
    if len(names) > COLUMNS_MAX:
        raise SqlError(State.TOO_LARGE, f"a result has at most {COLUMNS_MAX:,} columns")
    kinds = (pg_types.type_of(str(kind)) for kind in result.types)
    return [Column(name, kind.oid) for name, kind in zip(names, kinds, strict=True)]


def as_described(result: Result, described: Sequence[Column]) -> Result:
    """Returns a result with the types that its client was sent. It fails instead of changing a value.

    A field whose numbers are all whole is an integer in some periods, and a double in others.
    """
    columns = columns_of(result)
    if [column.oid for column in columns] == [column.oid for column in described]:
        return result
    if len(columns) != len(described):
        raise SqlError(State.NOT_SUPPORTED, CHANGED_TYPES)
    cells = []
    for number, (kind, column, wanted) in enumerate(zip(result.types, columns, described, strict=True), 1):
        cell = f"#{number}"
        if column.oid != wanted.oid:
            if wanted.oid != pg_types.FLOAT8.oid or BY_OID[column.oid] not in _EXACT_TYPES:
                raise SqlError(State.NOT_SUPPORTED, CHANGED_TYPES)
            is_exact = f"try_cast({cell}::double as {kind}) is not distinct from {cell}"
            cell = f"if({is_exact}, {cell}::double, error({literal(CHANGED_TYPES)}))"
        cells.append(f"{cell} as {identifier(column.name)}")
    return (result.bound() if isinstance(result, Unbound) else result).project(", ".join(cells))


def messages(result: Result, binary: Sequence[bool]) -> Iterator[Piece]:
    """Computes a result, and yields a message for each row. Raises `SqlError`."""
    width = len(result.columns)
    return ((len(rows), wire.data_rows(rows, width)) for rows in cells_of(result, binary))


def cells_of(result: Result, binary: Sequence[bool]) -> Iterator[Sequence[Sequence[bytes]]]:
    """Computes a result, and yields some rows at a time. Each value follows its length."""
    kinds = [BY_OID[column.oid] for column in columns_of(result)]
    formats = list(zip(kinds, wire.each_format(binary, len(kinds)), strict=True))
    values = (f"{_bytes_of(*form).format(f'#{number}')} as c{number}" for number, form in enumerate(formats, 1))
    cells = (_CELL.format(f"c{number}") for number in range(1, len(formats) + 1))
    encoded = result.project(", ".join(values)).project(", ".join(cells))
    numerics = [place for place, form in enumerate(formats) if form == (pg_types.NUMERIC, True)]
    for rows in batches(encoded):
        yield [_with_numerics(row, numerics) for row in rows] if numerics else rows


def send_within_limits(pieces: Iterable[Piece], size_max: int, send: Callable[[bytes], None]) -> int:
    """Passes messages on, and returns the number of rows. Raises `SqlError`."""
    count = size = 0
    for rows, data in pieces:
        count += rows
        size += len(data)
        if count > ROWS_MAX or size > size_max:
            limit = f"{ROWS_MAX:,} rows" if count > ROWS_MAX else format_size(size_max)
            raise SqlError(State.TOO_LARGE, f"the result has more than {limit}; group it, or choose a shorter period")
        send(data)
    return count


def batches(encoded: Result) -> Iterator[list[tuple[bytes, ...]]]:
    """Computes a result whose values are bytes, and yields some rows at a time."""
    try:
        rows = iter(encoded.iter_rows())
        while batch := list(itertools.islice(rows, _ROWS_AT_ONCE)):
            yield batch
    except duckdb.InvalidInputException as error:
        if CHANGED_TYPES in str(error):
            raise SqlError(State.NOT_SUPPORTED, CHANGED_TYPES) from None
        raise


def text_of(kind: PgType) -> str:
    """Returns the SQL for a value's text, with `{0}` for the value."""
    return _TEXT.get(kind, "{0}::varchar")


def _bytes_of(kind: PgType, is_binary: bool) -> str:
    """Returns the SQL for a value's bytes, with `{0}` for the value."""
    if is_binary and kind in _BINARY:
        return _BINARY[kind]
    return f"encode({text_of(kind)})"


def _with_numerics(row: tuple[bytes, ...], places: Sequence[int]) -> list[bytes]:
    cells = list(row)
    for place in places:
        if cells[place] != wire.NULL:
            cells[place] = wire.cell(_binary_numeric(cells[place][4:].decode()))
    return cells


def _binary_numeric(text: str) -> bytes:
    """Returns a count, a weight, a sign and a scale, and then digits of the base 10,000 without zeros at their ends."""
    whole, _, fraction = text.lstrip("-").partition(".")
    fraction_digits = -(-len(fraction) // 4)
    number = int(whole + fraction.ljust(4 * fraction_digits, "0"))
    digits: list[int] = []
    while number:
        number, digit = divmod(number, 10_000)
        digits.insert(0, digit)
    weight = len(digits) - fraction_digits - 1 if digits else 0
    while digits and not digits[-1]:
        digits.pop()
    sign = 0x4000 if text.startswith("-") else 0
    return struct.pack(f"!HhHH{len(digits)}H", len(digits), weight, sign, len(fraction), *digits)
