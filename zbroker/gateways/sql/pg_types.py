"""The types that clients see, with the numbers that PostgreSQL's catalog gives them. Pure."""

from __future__ import annotations

from typing import NamedTuple


class PgType(NamedTuple):
    """One of PostgreSQL's types.

    Attributes:
        size: in bytes; -1 if it varies.
        in_duckdb: the type that has the same values.
    """

    oid: int
    array_oid: int
    name: str
    long_name: str
    size: int
    in_duckdb: str


BOOL = PgType(16, 1000, "bool", "boolean", 1, "BOOLEAN")
BYTEA = PgType(17, 1001, "bytea", "bytea", -1, "BLOB")
INT8 = PgType(20, 1016, "int8", "bigint", 8, "BIGINT")
INT2 = PgType(21, 1005, "int2", "smallint", 2, "SMALLINT")
INT4 = PgType(23, 1007, "int4", "integer", 4, "INTEGER")
TEXT = PgType(25, 1009, "text", "text", -1, "VARCHAR")
JSON = PgType(114, 199, "json", "json", -1, "JSON")
FLOAT4 = PgType(700, 1021, "float4", "real", 4, "FLOAT")
FLOAT8 = PgType(701, 1022, "float8", "double precision", 8, "DOUBLE")
DATE = PgType(1082, 1182, "date", "date", 4, "DATE")
TIME = PgType(1083, 1183, "time", "time without time zone", 8, "TIME")
TIMESTAMP = PgType(1114, 1115, "timestamp", "timestamp without time zone", 8, "TIMESTAMP")
TIMESTAMPTZ = PgType(1184, 1185, "timestamptz", "timestamp with time zone", 8, "TIMESTAMP WITH TIME ZONE")
INTERVAL = PgType(1186, 1187, "interval", "interval", 16, "INTERVAL")
NUMERIC = PgType(1700, 1231, "numeric", "numeric", -1, "DECIMAL")
UUID = PgType(2950, 2951, "uuid", "uuid", 16, "UUID")

TYPES = (
    BOOL, BYTEA, INT8, INT2, INT4, TEXT, JSON, FLOAT4, FLOAT8, DATE, TIME, TIMESTAMP, TIMESTAMPTZ, INTERVAL, NUMERIC,
    UUID,
)  # fmt: skip
BY_OID = {one.oid: one for one in TYPES}

_BY_DUCKDB_NAME = {one.in_duckdb: one for one in TYPES} | {
    "TINYINT": INT2,
    "UTINYINT": INT2,
    "USMALLINT": INT4,
    "UINTEGER": INT8,
    "UBIGINT": NUMERIC,
    "HUGEINT": NUMERIC,
    "UHUGEINT": NUMERIC,
    "TIMESTAMP_S": TIMESTAMP,
    "TIMESTAMP_MS": TIMESTAMP,
    "STRUCT": JSON,
    "TUPLE": JSON,
    "MAP": JSON,
}


class Column(NamedTuple):
    """A column of a result."""

    name: str
    oid: int


def type_of(in_duckdb: str) -> PgType:
    """Returns the type that holds all values of one of DuckDB's types. Without such a type, the values are text.

    >>> [type_of(name).name for name in ("DECIMAL(9,2)", "DOUBLE[]", "STRUCT(a BLOB)", "TIMESTAMP_NS")]
    ['numeric', 'json', 'json', 'text']
    """
    if in_duckdb.endswith("]"):
        return JSON
    return _BY_DUCKDB_NAME.get(in_duckdb.partition("(")[0], TEXT)
