"""Writes a client's parameters into a statement as constants, and finds the types of those that it has left open.

DuckDB would run a query with real parameters each time it is bound, and choosing the columns' types binds it often.
"""

from __future__ import annotations

import contextlib
import datetime
import re
import struct
import uuid
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal

import duckdb

from zbroker.data.queries.expressions import Expressions, arguments_of, function_of, table_names, unqualified
from zbroker.data.queries.statement import Node, literal, syntax_nodes
from zbroker.gateways.sql import pg_types
from zbroker.gateways.sql.pg_types import BY_OID, PgType
from zbroker.gateways.sql.sql_error import SqlError, State
from zbroker.gateways.sql.sql_text import tokens
from zbroker.gateways.sql.wire import Fields, Parameter, decode_text

EPOCH = datetime.datetime(2000, 1, 1)

_UNKNOWN = (0, 705)
_TEXTS = (18, 19, 1042, 1043, *_UNKNOWN)
"""`"char"`, `name`, `char`, `varchar`, and the two ways to leave a type open."""
_OIDS = 1028
_JSONB = 3802
_TYPES = BY_OID | dict.fromkeys(_TEXTS, pg_types.TEXT) | {26: pg_types.INT8, _JSONB: pg_types.JSON}
_ELEMENTS = {one.array_oid: one for one in pg_types.TYPES} | {1015: pg_types.TEXT, _OIDS: pg_types.INT8}
_WANTS_LIST = re.compile(r"\b(any|all|some|unnest)\s*\(\s*\Z", re.IGNORECASE)
_CAST_TO_LIST = re.compile(r"\s*::[\w ]+\[\]")
_CAST_TO_OIDS = re.compile(r"\$(\d+)::oid\[\]")
_ELEMENT = r'\s*(?:"((?:[^"\\]|\\.)*+)"|([^\s,"{}\\][^,"{}\\]*+))\s*'
_ARRAY = re.compile(rf"\{{(?:{_ELEMENT}(?:,{_ELEMENT})*+)?\}}", re.DOTALL)
_DECIMAL = re.compile(r"[-+]?[0-9]+(\.[0-9]*)?([eE][-+]?[0-9]{1,3})?")


def with_values(sql: str, oids: Sequence[int], parameters: Sequence[Parameter]) -> str:
    """Returns a statement with a constant for each placeholder. Raises `SqlError`."""

    def constant(index: int, *, is_list: bool) -> str:
        try:
            return _constant(oids[index], parameters[index], is_list=is_list)
        except (ValueError, ArithmeticError, struct.error, SqlError) as error:
            raise SqlError(State.INVALID_VALUE, f"the parameter ${index + 1} cannot be read: {error}") from None

    return _replaced(sql, len(parameters), constant)


def with_nulls(sql: str, oids: Sequence[int]) -> str:
    """Returns a statement with a null of each parameter's type."""

    def null(index: int, *, is_list: bool) -> str:
        oid = oids[index]
        if oid in _ELEMENTS:
            return f"null::{_cast_name(_ELEMENTS[oid])}[]"
        if oid in _UNKNOWN or oid not in _TYPES:
            return "[]" if is_list else "null"
        return f"null::{_cast_name(_TYPES[oid])}"

    return _replaced(sql, len(oids), null)


def has_open_types(oids: Sequence[int]) -> bool:
    """Returns whether the client has left a parameter's type to the server."""
    return any(oid in _UNKNOWN for oid in oids)


def infer_oids(connection: duckdb.DuckDBPyConnection, sql: str, oids: Sequence[int], tables: list[str]) -> list[int]:
    """Returns a type for each parameter. An open one has the type of its cast, or of what it is compared with, or text.

    Args:
        sql: with its placeholders. The guards have passed it with nulls in their places.
        tables: the names of its tables in SQL.
    """
    nodes = syntax_nodes(connection, sql)

    def type_of(expression: Node) -> str | None:
        text = with_nulls(Expressions(connection).text(unqualified(expression, table_names(nodes))), oids)
        for table in ["(select 1)", *tables]:
            with contextlib.suppress(duckdb.ProgrammingError):
                return str(connection.sql(f"select {text} from {table}").types[0])
        return None

    # asyncpg asks the catalog about each array type but a few. If its question had a `bigint[]`, it would never end.
    found = dict.fromkeys(_CAST_TO_OIDS.findall(sql), _OIDS)
    for parameter, partner, is_list in _partners(nodes):
        if parameter["identifier"] not in found and (name := "BIGINT" if partner is None else type_of(partner)):
            is_list |= name.endswith("[]")
            kind = pg_types.type_of(name.removesuffix("[]"))
            found[parameter["identifier"]] = kind.array_oid if is_list else kind.oid
    return [found.get(str(number), pg_types.TEXT.oid) if oid in _UNKNOWN else oid for number, oid in enumerate(oids, 1)]


def _partners(nodes: Sequence[Node]) -> Iterator[tuple[Node, Node | None, bool]]:
    """Yields a placeholder, an expression with its type or None for a count, and whether it is a list of that type."""
    for node in nodes:
        operands = [node[side] for side in ("left", "input", "right", "lower", "upper") if node.get(side)]
        if node.get("class") == "CAST":
            yield from ((one, node, False) for one in _placeholders([node["child"]]))
        elif node.get("class") == "SUBQUERY" and node.get("child"):  # `= any($1)` is `in (select unnest($1))`
            calls = [one for one in node["subquery"]["node"].get("select_list", ()) if function_of(one) == "unnest"]
            yield from ((one, node["child"], True) for call in calls for one in _placeholders(arguments_of(call)))
        elif node.get("type") == "LIMIT_MODIFIER":
            yield from ((one, None, False) for one in _placeholders([node["limit"], node["offset"]]))
        elif node.get("type") in ("COMPARE_IN", "COMPARE_NOT_IN"):
            operands = node["children"]
        elif function_of(node) in ("+", "-", "*", "/"):
            operands = arguments_of(node)
        others = [one for one in operands if "class" in one and one["class"] != "PARAMETER"]
        yield from ((one, other, False) for one in _placeholders(operands) for other in others[:1])


def _placeholders(nodes: Sequence[Node | None]) -> list[Node]:
    return [node for node in nodes if node and node.get("class") == "PARAMETER"]


def _replaced(sql: str, count: int, constant: Callable[..., str]) -> str:
    found = list(tokens(sql))
    pieces = [token.text for token in found]
    for place, token in enumerate(found):
        if token.kind == "parameter":
            number = int(token.text[1:])
            if not 1 <= number <= count:
                raise SqlError(State.INVALID_QUERY, f"there is no parameter {token.text}")
            is_list = _WANTS_LIST.search(pieces[place - 1][-40:]) or _CAST_TO_LIST.match(pieces[place + 1])
            pieces[place] = f"({constant(number - 1, is_list=bool(is_list))})"
    return "".join(pieces)


def _constant(oid: int, parameter: Parameter, *, is_list: bool) -> str:
    value, is_binary = parameter
    if oid in _ELEMENTS or (is_list and _TYPES.get(oid) == pg_types.TEXT):
        kind = _ELEMENTS.get(oid, pg_types.TEXT)
        if value is None:
            return f"null::{_cast_name(kind)}[]"
        is_binary &= oid in _ELEMENTS
        elements = _binary_elements(value) if is_binary else _text_elements(decode_text(value))
        return f"[{', '.join(_scalar(kind, element, is_binary=is_binary) for element in elements)}]"
    if is_binary and oid not in _TYPES:
        raise ValueError(f"a value of the type {oid} has to be sent as text")
    if is_binary and oid == _JSONB and value:
        value = value.removeprefix(b"\1")  # the version of its format, which the text follows
    return _scalar(_TYPES.get(oid, pg_types.TEXT), value, is_binary=is_binary)


def _cast_name(kind: PgType) -> str:
    """Returns a type's name in a cast. A bare `::float` or `::decimal` would give a double, to keep all digits."""
    return {pg_types.FLOAT4: "REAL", pg_types.NUMERIC: "DECIMAL(18, 3)"}.get(kind, kind.in_duckdb)


def _scalar(kind: PgType, value: bytes | None, *, is_binary: bool) -> str:
    """Returns a constant. Text gets no cast, so that DuckDB converts it as it converts text in quotes."""
    cast = "" if kind == pg_types.TEXT else f"::{_cast_name(kind)}"
    if value is None:
        return f"null{cast}"
    text = _as_text(kind, value) if is_binary else decode_text(value)
    if "\0" in text:
        raise ValueError("it has a zero byte")
    if kind == pg_types.NUMERIC:  # the cast would round to three decimals
        return f"({Decimal(text):f})" if _DECIMAL.fullmatch(text) else f"{literal(text)}::DOUBLE"
    if kind == pg_types.BYTEA:
        data = bytes.fromhex(text[2:]) if text.startswith("\\x") else value
        return f"unhex('{data.hex()}')"
    return literal(text) + cast


def _as_text(kind: PgType, value: bytes) -> str:
    """Returns a binary value as PostgreSQL would write it."""
    if kind.size not in (-1, len(value)) and not (kind == pg_types.INT8 and len(value) == 4):  # an `oid`
        raise ValueError(f"found {len(value)} bytes, expected {kind.size} for {kind.name}")
    number = int.from_bytes(value[:8], signed=True)
    match kind:
        case pg_types.BOOL | pg_types.INT2 | pg_types.INT4 | pg_types.INT8:
            return str(number)
        case pg_types.FLOAT4 | pg_types.FLOAT8:
            return repr(struct.unpack("!f" if kind.size == 4 else "!d", value)[0])
        case pg_types.DATE | pg_types.TIMESTAMP | pg_types.TIMESTAMPTZ if abs(number) >= 2 ** (8 * kind.size - 1) - 1:
            return "infinity" if number > 0 else "-infinity"
        case pg_types.DATE:
            return str(EPOCH.date() + datetime.timedelta(number))
        case pg_types.TIME:
            return str((EPOCH + datetime.timedelta(microseconds=number)).time())
        case pg_types.TIMESTAMP:
            return str(EPOCH + datetime.timedelta(microseconds=number))
        case pg_types.TIMESTAMPTZ:
            return f"{EPOCH + datetime.timedelta(microseconds=number)}+00"
        case pg_types.INTERVAL:
            return "{2} months {1} days {0} microseconds".format(*struct.unpack("!qii", value))
        case pg_types.NUMERIC:
            return _numeric_text(value)
        case pg_types.UUID:
            return str(uuid.UUID(bytes=value))
        case pg_types.BYTEA:
            return "\\x" + value.hex()
    return decode_text(value)


def _numeric_text(value: bytes) -> str:
    """Returns a binary `numeric`: a count, a weight, a sign and a scale, and then digits of the base 10,000."""
    count, weight, sign, scale = struct.unpack_from("!HhHH", value)
    if sign not in (0, 0x4000):
        return {0xD000: "inf", 0xF000: "-inf"}.get(sign, "nan")
    digits = "".join(f"{digit:04}" for digit in struct.unpack_from(f"!{count}H", value, 8))
    number = Decimal(f"{'-' if sign else ''}0{digits}e{4 * (weight + 1 - count)}")
    return f"{number:.{scale}f}"


def _text_elements(text: str) -> list[bytes | None]:
    if not _ARRAY.fullmatch(text.strip()):
        raise ValueError("expected an array with one dimension, such as {a,b}")
    elements: list[bytes | None] = []
    for found in re.finditer(_ELEMENT, text.strip()[1:-1], re.DOTALL):
        quoted, bare = found.groups()
        if quoted is not None:
            elements.append(re.sub(r"\\(.)", r"\1", quoted, flags=re.DOTALL).encode())
        else:
            elements.append(None if bare.strip().upper() == "NULL" else bare.strip().encode())
    return elements


def _binary_elements(value: bytes) -> list[bytes | None]:
    fields = Fields(value)
    dimensions, _has_nulls, _oid = (fields.number(4) for _ in range(3))
    if dimensions > 1:
        raise ValueError("expected an array with one dimension")
    count, _first_index = (fields.number(4), fields.number(4)) if dimensions else (0, 1)
    return [fields.value() for _ in range(count)]
