"""The messages of PostgreSQL's protocol 3.0, as the chapter "Message Formats" of its manual defines them. Pure."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from zbroker.gateways.sql.pg_types import BY_OID, Column
from zbroker.gateways.sql.sql_error import CHANGED_TYPES, SqlError, State

LOGIN_BYTES_MAX = 10_000
"""Of a message before the login."""
MESSAGE_BYTES_MAX = 1 << 20

CANCEL_REQUEST = 80877102
TLS_REQUEST = 80877103
GSS_REQUEST = 80877104
VERSION = 3 << 16

QUERY = b"Q"
SYNC = b"S"
FLUSH = b"H"
TERMINATE = b"X"
PASSWORD = b"p"
FUNCTION_CALL = b"F"
COPY_KINDS = (b"d", b"c", b"f")
"""Outside a `copy`, the protocol has a server ignore these."""
KINDS = (QUERY, SYNC, FLUSH, TERMINATE, FUNCTION_CALL, b"P", b"B", b"D", b"E", b"C", *COPY_KINDS)

NULL = struct.pack("!i", -1)


class Query(NamedTuple):
    """Runs any number of statements."""

    text: str


class Parse(NamedTuple):
    """Prepares a statement. An oid of 0 leaves a parameter's type open."""

    name: str
    text: str
    parameter_oids: list[int]


class Parameter(NamedTuple):
    """A value for a placeholder."""

    value: bytes | None
    is_binary: bool


class Bind(NamedTuple):
    """Makes a portal of a statement and its parameters. `binary` is for `each_format`."""

    portal: str
    statement: str
    parameters: list[Parameter]
    binary: list[bool]


class Describe(NamedTuple):
    """Asks for the columns of a statement or a portal."""

    is_portal: bool
    name: str


class Execute(NamedTuple):
    """Asks for a portal's next rows; for all of them, unless `rows_max` is positive."""

    portal: str
    rows_max: int


class Close(NamedTuple):
    """Frees a statement or a portal."""

    is_portal: bool
    name: str


Request = Query | Parse | Bind | Describe | Execute | Close


def violation(problem: str) -> SqlError:
    """Returns the error for bytes that are not PostgreSQL's protocol."""
    return SqlError(State.PROTOCOL_VIOLATION, f"expected PostgreSQL's protocol, but {problem}")


class Fields:
    """Reads a message's fields in their order. Each method raises `SqlError` if the field is not there."""

    def __init__(self, body: bytes) -> None:
        self._body = body
        self._position = 0

    def take(self, size: int) -> bytes:
        """Returns the next bytes."""
        end = self._position + size
        if not self._position <= end <= len(self._body):
            raise violation("a message is shorter than its fields")
        taken = self._body[self._position : end]
        self._position = end
        return taken

    def text(self) -> str:
        """Returns a string that ends with a zero byte."""
        end = self._body.find(0, self._position)
        if end < 0:
            raise violation("a string has no end")
        return decode_text(self.take(end + 1 - self._position)[:-1])

    def number(self, size: int, *, signed: bool = False) -> int:
        """Returns an integer of so many bytes."""
        return int.from_bytes(self.take(size), signed=signed)

    def numbers(self, size: int) -> list[int]:
        """Returns a counted list of integers."""
        return [self.number(size) for _ in range(self.number(2))]

    def value(self) -> bytes | None:
        """Returns bytes that follow their length; None for null."""
        size = self.number(4, signed=True)
        return None if size == -1 else self.take(size)

    def check_end(self) -> None:
        """Raises `SqlError` if bytes are left."""
        if self._position != len(self._body):
            raise violation("a message is longer than its fields")


def decode_text(data: bytes) -> str:
    """Returns a client's text, or raises `SqlError`."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise SqlError(State.INVALID_ENCODING, "a text is not UTF-8; set the client's encoding to UTF8") from None


def body_size(length: bytes, size_max: int) -> int:
    """Returns the size of a message's body, given the four bytes of its length."""
    size = int.from_bytes(length) - len(length)
    if not 0 <= size <= size_max:
        raise violation(f"a message has {size:,} bytes, and the limit is {size_max:,}")
    return size


def parse_options(body: bytes) -> dict[str, str]:
    """Returns the options that follow the version in a client's first message."""
    fields = Fields(body)
    options = {name: fields.text() for name in iter(fields.text, "")}
    fields.check_end()
    return options


def parse_request(kind: bytes, body: bytes) -> Request | None:
    """Returns the message of a client who has logged in; None for a message without fields, such as Sync."""
    fields = Fields(body)
    request: Request | None = None
    match kind:
        case b"Q":
            request = Query(fields.text())
        case b"P":
            request = Parse(fields.text(), fields.text(), fields.numbers(4))
        case b"B":
            request = Bind(fields.text(), fields.text(), _parameters(fields), _formats(fields))
        case b"D":
            request = Describe(_is_portal(fields), fields.text())
        case b"E":
            request = Execute(fields.text(), fields.number(4, signed=True))
        case b"C":
            request = Close(_is_portal(fields), fields.text())
        case b"F":
            raise SqlError(State.NOT_SUPPORTED, "the port takes no function calls; use `select`")
        case _ if kind in COPY_KINDS:
            return None
    fields.check_end()
    return request


def each_format(binary: Sequence[bool], count: int) -> list[bool]:
    """Returns for each of some values whether it is binary. No format means text, and one format holds for all."""
    if len(binary) <= 1:
        return [any(binary)] * count
    if len(binary) != count:
        raise SqlError(State.INVALID_VALUE, f"found {len(binary)} formats for {count} values")
    return list(binary)


def _formats(fields: Fields) -> list[bool]:
    codes = fields.numbers(2)
    if not set(codes) <= {0, 1}:
        raise SqlError(State.INVALID_VALUE, f"found the format {max(codes)}, expected 0 for text or 1 for binary")
    return list(map(bool, codes))


def _parameters(fields: Fields) -> list[Parameter]:
    binary = _formats(fields)
    values = [fields.value() for _ in range(fields.number(2))]
    return list(map(Parameter, values, each_format(binary, len(values))))


def _is_portal(fields: Fields) -> bool:
    kind = fields.take(1)
    if kind not in (b"P", b"S"):
        raise violation("a message names neither a statement nor a portal")
    return kind == b"P"


# What the server sends ---


def message(kind: bytes, *fields: bytes) -> bytes:
    """Returns a message with its length."""
    body = b"".join(fields)
    return kind + (len(body) + 4).to_bytes(4) + body


def _string(text: str) -> bytes:
    return text.replace("\0", "\\x00").encode(errors="replace") + b"\0"


ASK_FOR_PASSWORD = message(b"R", (3).to_bytes(4))
LOGGED_IN = message(b"R", bytes(4))
PARSE_COMPLETE = message(b"1")
BIND_COMPLETE = message(b"2")
CLOSE_COMPLETE = message(b"3")
PORTAL_SUSPENDED = message(b"s")
COPY_DONE = message(b"c")


def negotiation(unknown_options: Sequence[str]) -> bytes:
    """Returns the offer of version 3.0, for a client that has asked for more."""
    return message(b"v", struct.pack("!ii", VERSION, len(unknown_options)), *map(_string, unknown_options))


def cancel_key(key: bytes) -> bytes:
    """Returns the message with the eight bytes by which a client can cancel its statement."""
    return message(b"K", key)


def setting(name: str, value: str) -> bytes:
    """Returns the message that reports a setting."""
    return message(b"S", _string(name), _string(value))


def ready(*, is_in_transaction: bool) -> bytes:
    """Returns the message that asks for the next query."""
    return message(b"Z", b"T" if is_in_transaction else b"I")


def parameter_description(oids: Sequence[int]) -> bytes:
    """Returns the message with the types of a statement's parameters."""
    return message(b"t", struct.pack(f"!H{len(oids)}I", len(oids), *oids))


def row_description(columns: Sequence[Column], binary: Sequence[bool] = ()) -> bytes:
    """Returns the message with a result's columns, or the message that there are none."""
    if not columns:
        return message(b"n")
    fields = (
        _string(column.name) + struct.pack("!ihIhih", 0, 0, column.oid, BY_OID[column.oid].size, -1, is_binary)
        for column, is_binary in zip(columns, each_format(binary, len(columns)), strict=True)
    )
    return message(b"T", len(columns).to_bytes(2), *fields)


def cell(value: bytes | None) -> bytes:
    """Returns a value with its length, for `data_rows`."""
    return NULL if value is None else len(value).to_bytes(4) + value


def data_rows(rows: Iterable[Sequence[bytes]], width: int) -> bytes:
    """Returns a message for each row of cells."""
    head = struct.Struct("!cIH").pack
    return b"".join([head(b"D", len(body) + 6, width) + body for body in map(b"".join, rows)])


def copy_start(width: int, *, is_binary: bool) -> bytes:
    """Returns the message that begins the answer to a `copy` of so many columns."""
    return message(b"H", struct.pack(f"!BH{width}H", is_binary, width, *[is_binary] * width))


def copy_data(rows: Iterable[bytes]) -> bytes:
    """Returns a message for each row of a `copy`."""
    head = struct.Struct("!cI").pack
    return b"".join([head(b"d", len(row) + 4) + row for row in rows])


def completion(tag: str) -> bytes:
    """Returns the message that ends a statement's answer. An empty statement has no tag."""
    return message(b"C", _string(tag)) if tag else message(b"I")


def notice(text: str) -> bytes:
    """Returns the message with a note."""
    return _report(b"N", S="NOTICE", V="NOTICE", C="00000", M=text)


def error(failure: SqlError, *, is_fatal: bool = False) -> bytes:
    """Returns the message with an error."""
    level = "FATAL" if is_fatal else "ERROR"
    # JDBC and asyncpg prepare a statement again if the error comes from this routine of PostgreSQL's.
    routine = {"R": "RevalidateCachedQuery"} if str(failure) == CHANGED_TYPES else {}
    return _report(b"E", S=level, V=level, C=failure.state, M=str(failure), **routine)


def _report(kind: bytes, **fields: str) -> bytes:
    return message(kind, *(_string(code + value) for code, value in fields.items()), b"\0")
