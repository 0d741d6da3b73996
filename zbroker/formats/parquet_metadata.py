"""Reads what pandas, Arrow and Spark say about a Parquet file's columns beyond their stored types. Pure.

Without this, loading the file would lose a named index of pandas that no column stores, and the zone of some times.

Other programs copy such metadata while they change the columns, so metadata that do not fit are ignored.
"""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pyarrow as pa

_MALFORMED = (pa.ArrowException, OSError, ValueError, LookupError, TypeError)
_SPARK_SCHEMA = b"org.apache.spark.sql.parquet.row.metadata"


def leaves_of(kind: Any) -> list[Any]:
    """Returns the types of the columns in which Parquet stores a value of one of Arrow's types."""
    return [inner for inner in _types_in(kind) if not inner.num_fields]


def range_indexes(schema: Any) -> dict[str, range]:
    """Returns the named indexes of pandas that no column has."""
    try:
        ranges = [index for index in schema.pandas_metadata["index_columns"] if isinstance(index, dict)]
        return {
            str(index["name"]): range(index["start"], index["stop"], index["step"])
            for index in ranges
            if index["name"] is not None and str(index["name"]) not in schema.names
        }
    except _MALFORMED:
        return {}


def zoned_leaves(file: Any) -> set[int]:
    """Returns the numbers of the stored columns whose times had a zone. INT96 has such times in UTC, without a mark."""
    zoned: set[int] = set()
    with suppress(*_MALFORMED):
        written = pa.ipc.read_schema(pa.py_buffer(b64decode(file.metadata.metadata[b"ARROW:schema"])))
        leaves = [leaf for kind in written.types for leaf in leaves_of(kind)]
        if len(leaves) == len(file.schema):
            zoned |= {number for number, leaf in enumerate(leaves) if getattr(leaf, "tz", None)}
    with suppress(*_MALFORMED):
        columns = file.schema_arrow.pandas_metadata["columns"]
        names = {column["field_name"] for column in columns if column["pandas_type"] == "datetimetz"}
        zoned |= {number for number, leaf in enumerate(file.schema) if leaf.path in names}
    return zoned


def variant_columns(file: Any) -> list[str]:
    """Returns the columns with values of the type VARIANT, which pyarrow reads as structs of their encoded parts."""
    # pyarrow shows a group's logical type only in the schema's text, and Spark may note the type only for itself.
    is_declared = "(Variant" in str(file.schema) or b'"variant"' in (file.metadata.metadata or {}).get(
        _SPARK_SCHEMA, b""
    )
    return [field.name for field in file.schema_arrow if is_declared and any(map(_is_variant, _types_in(field.type)))]


def _is_variant(kind: Any) -> bool:
    parts = {field.name: field.type for field in kind} if pa.types.is_struct(kind) else {}
    return parts.get("metadata") == pa.binary() and parts.keys() <= {"metadata", "value", "typed_value"}


def _types_in(kind: Any) -> Iterator[Any]:
    kind = getattr(kind, "storage_type", kind)
    yield kind
    for at in range(kind.num_fields):
        yield from _types_in(kind.field(at).type)
