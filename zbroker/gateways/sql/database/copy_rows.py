"""Writes a result as `copy … to stdout` does in PostgreSQL: as text, as CSV or in binary."""

from __future__ import annotations

import contextlib
import re
import struct
import threading
from collections.abc import Iterator, Sequence
from time import monotonic

import duckdb

from zbroker.data.queries.statement import literal
from zbroker.gateways.sql import pg_types, wire
from zbroker.gateways.sql.copy_statement import CopyFormat
from zbroker.gateways.sql.database import rows
from zbroker.gateways.sql.database.unbound import Result
from zbroker.gateways.sql.pg_types import BY_OID, Column, PgType
from zbroker.gateways.sql.sql_error import CHANGED_TYPES, SqlError, State

DESCRIBED_MAX = 256
DESCRIBED_S = 60.0

_SIGNATURE = b"PGCOPY\n\xff\r\n\0" + bytes(8)
_END = struct.pack("!h", -1)
_ESCAPES = {"\\": "\\", "\b": "b", "\f": "f", "\n": "n", "\r": "r", "\t": "t", "\v": "v"}
_PLAIN_DIGITS = {pg_types.FLOAT4: 6, pg_types.FLOAT8: 15}
"""PostgreSQL gives a number an exponent if it has more digits before its point."""


class Described:
    """The columns that clients were sent for the last queries. Thread-safe.

    Binary rows name no types. So Polars' drivers have a query described, and then read its `copy` with those types.
    If a fraction arrived in between, they would take the bits of doubles for integers. ConnectorX copies on other
    connections, and describes only the first of several parts, which differ in the numbers that limit them.
    """

    def __init__(self) -> None:
        self._columns: dict[int, tuple[float, list[Column]]] = {}
        self._lock = threading.Lock()

    def note(self, sql: str, columns: list[Column]) -> None:
        """Keeps a query's columns."""
        with self._lock:
            for key in _keys_of(sql):
                self._columns.pop(key, None)
                self._columns[key] = (monotonic(), columns)
            while len(self._columns) > DESCRIBED_MAX:
                del self._columns[next(iter(self._columns))]

    def of(self, sql: str) -> list[Column] | None:
        """Returns the columns of a query that was just described."""
        with self._lock:
            found = filter(None, map(self._columns.get, _keys_of(sql)))
            return next((columns for at, columns in found if at > monotonic() - DESCRIBED_S), None)


@contextlib.contextmanager
def explaining_types() -> Iterator[None]:
    """Says what to do if a `copy` lacks the described types. Its user has prepared no statement."""
    try:
        yield
    except SqlError as error:
        if str(error) != CHANGED_TYPES:
            raise
        problem = (
            "the rows do not fit the types that the driver was told; run it again, or cast fields, as in x::float8"
        )
        raise SqlError(error.state, problem) from None


def _keys_of(sql: str) -> tuple[int, int]:
    return hash(sql), hash(re.sub(r"-?\b[0-9]+(?= <= )|(?<= < )-?[0-9]+\b", "?", sql))


def messages(
    connection: duckdb.DuckDBPyConnection, result: Result, names: Sequence[str], form: CopyFormat
) -> Iterator[rows.Piece]:
    """Computes a result, and yields a message for each row. Raises `SqlError`."""
    if form.kind == "binary":
        yield from _binary_messages(result)
        return
    if unknown := set(form.quoted) - set(names):
        raise SqlError(State.INVALID_QUERY, f"force_quote names {min(unknown)!r}, which is no column of the result")
    kinds = [BY_OID[column.oid] for column in rows.columns_of(result)]
    if form.has_header:
        header = connection.sql(f"select {', '.join(map(literal, names))}")
        [(line,)] = _lines(header, [pg_types.TEXT] * len(names), form, [False] * len(names)).iter_rows()
        yield 0, wire.copy_data([line])
    quoted = [form.quotes_all or name in form.quoted for name in names]
    for batch in rows.batches(_lines(result, kinds, form, quoted)):
        yield len(batch), wire.copy_data(line for (line,) in batch)


def _binary_messages(result: Result) -> Iterator[rows.Piece]:
    """Drivers expect the signature in the message of the first row."""
    first = _SIGNATURE
    width = len(result.columns).to_bytes(2)
    for batch in rows.cells_of(result, [True]):
        bodies = [width + b"".join(cells) for cells in batch]
        bodies[0], first = first + bodies[0], b""
        yield len(batch), wire.copy_data(bodies)
    yield 0, wire.copy_data([first + _END])


def _lines(result: Result, kinds: Sequence[PgType], form: CopyFormat, quoted: Sequence[bool]) -> Result:
    texts = (f"{_text_of(kind, f'#{number}')} as c{number}" for number, kind in enumerate(kinds, 1))
    cells = [
        _in_csv(f"c{number}", form, is_quoted=is_quoted, is_alone=len(kinds) == 1)
        if form.kind == "csv"
        else _escaped(f"c{number}", form)
        for number, is_quoted in enumerate(quoted, 1)
    ]
    line = ", ".join(f"coalesce({cell}, {literal(form.null)})" for cell in cells)
    return result.project(", ".join(texts)).project(f"encode(concat_ws({literal(form.delimiter)}, {line}) || chr(10))")


def _text_of(kind: PgType, value: str) -> str:
    """Returns the SQL for a value's text. In a file, which has no types, `2.0` and `2` are read differently."""
    text = rows.text_of(kind).format(value)
    if kind not in _PLAIN_DIGITS:
        return text
    # DuckDB begins to write exponents later.
    whole = f"split_part(abs({value})::varchar, '.', 1)"
    digits = rf"regexp_replace(rtrim(replace({value}::varchar, '.', ''), '0'), '(\d)(\d)', '\1.\2')"
    return (
        f"case when abs({value}) >= 1e{_PLAIN_DIGITS[kind]} and contains({text}, '.') and not contains({text}, 'e') "
        f"then {digits} || printf('e+%02d', len({whole}) - 1) "
        rf"else regexp_replace({text}, '\.0$', '') end"
    )


def _escaped(text: str, form: CopyFormat) -> str:
    escapes = _ESCAPES | {form.delimiter: _ESCAPES.get(form.delimiter, form.delimiter)}
    escaped = text
    for sign, letter in escapes.items():
        escaped = f"replace({escaped}, chr({ord(sign)}), chr(92) || chr({ord(letter)}))"
    return f"if({_has_any(text, ''.join(escapes))}, {escaped}, {text})"


def _in_csv(text: str, form: CopyFormat, *, is_quoted: bool, is_alone: bool) -> str:
    escaped = text
    for sign in dict.fromkeys((form.escape, form.quote)):
        escaped = f"replace({escaped}, {literal(sign)}, {literal(form.escape + sign)})"
    quoted = f"{literal(form.quote)} || {escaped} || {literal(form.quote)}"
    if is_quoted:
        return quoted
    # A line with only a backslash and a point would end the data.
    special = ", ".join(map(literal, [form.null, "\\."] if is_alone else [form.null]))
    has_sign = _has_any(text, f"\r\n{form.delimiter}{form.quote}")
    return f"if({has_sign} or {text} in ({special}), {quoted}, {text})"


def _has_any(text: str, signs: str) -> str:
    pattern = "".join(rf"\x{ord(sign):02x}" for sign in signs)
    return f"regexp_matches({text}, '[{pattern}]')"
