"""Turns a record into a table's row for the exports to CSV and Parquet. Pure.

A row has the record's *own columns*, such as `_key` and `_offset`, and a column for each field of the value. A field
with the name of an own column gets the prefix `value.`. Cells stay raw JSON, so that numbers keep their digits, and
`kind_of` tells which type of column each cell needs.
"""

from __future__ import annotations

import re
from collections.abc import Callable

import msgspec

from zbroker.client.records import Record
from zbroker.formats import record_json
from zbroker.formats.record_json import VALUE, RawFields
from zbroker.formats.row_versions import shown_key
from zbroker.formats.rows import DIGITS_AS_ZEROS
from zbroker.formats.table_columns import NULL, SEPARATOR
from zbroker.formats.values import MESSAGEPACK_MAPS, UNREADABLE, as_json, escaped_text, plain_text, repaired_json
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.fields import ColumnType, column_types, schema_fields

SchemaOf = Callable[[str], TopicSchema | None]
"""Returns the schema of the topic with a name."""

OWN_COLUMNS = ("_topic", "_key", "_timestamp", "_partition", "_offset")
RESERVED = frozenset((*OWN_COLUMNS, VALUE))
EXACT_IN_FLOAT = 2**53

_NOT_FINITE = (b"NaN", b"Infinity", b"-Infinity")
_MAY_BE_LARGE = re.compile(rb"-?(?:0{16}|[0.]++[eE]\+?000)")
_text_of = msgspec.json.Decoder(str).decode


def as_text(data: bytes | None) -> str | None:
    r"""Returns a key as text. Bytes that are not UTF-8 become `\xNN`."""
    return None if data is None else escaped_text(data)


def key_cell(key: bytes | None) -> str | None:
    """Returns what the column `_key` has for a stored key."""
    return as_text(shown_key(key))


def no_schema(_topic: str) -> None:
    """The `SchemaOf` of a reader that knows no schemas."""


def fields_of(record: Record, schema: TopicSchema | None = None, *, flatten: bool) -> RawFields:
    """Returns the JSON of a record's fields, by column.

    `_value` is the text of a value that is no object, so its type in Parquet is the same for any topic.
    A map in MessagePack has it next to its fields, because other binary data can look like a map.
    """
    value = record.value
    if value is None:
        return {}
    if schema is not None:
        value = as_json(value, schema)
    found = record_json.raw_object_of(value, schema)
    fields = record_json.rename_reserved(found or {}, RESERVED)
    if found is None:
        fields[VALUE] = msgspec.Raw(msgspec.json.encode(plain_text(value, schema)))
    elif value[:1] in MESSAGEPACK_MAPS:
        fields[VALUE] = msgspec.Raw(msgspec.json.encode(escaped_text(value)))
    if flatten:
        return dict(record_json.flatten(fields, record_json.raw_object_in))
    return fields


def schema_types(schema: TopicSchema | None, *, flatten: bool) -> dict[str, ColumnType]:
    """Returns the types that a topic's schema gives to fields, named as by `fields_of`. `_value` is always text."""
    fields = schema_fields(schema)
    parents = {name: {name[:at] for at, one in enumerate(name) if one == "."} & fields.keys() for name in fields}
    left_out = set().union(*parents.values()) if flatten else {name for name in fields if parents[name]}
    types = {name: kind for name, kind in column_types(schema).items() if name not in left_out and name != VALUE}
    return record_json.rename_reserved(types, RESERVED)


def text_of(raw: bytes) -> str:
    """Returns a string's text, and the JSON of anything else."""
    if raw[:1] != b'"':
        try:
            return raw.decode()
        except UnicodeDecodeError:
            return repaired_json(raw)
    try:
        return _text_of(raw)
    except UNREADABLE:
        return str(record_json.fields_of(raw)[VALUE])


def kind_of(raw: bytes) -> str:
    """Returns what JSON other than null is: text, boolean, float, integer, or long (too large for a float)."""
    if raw[:1] in b'"{[':
        return "text"
    if raw[:1] in b"tf":
        return "boolean"
    if raw in _NOT_FINITE:
        return "float"
    if not raw.lstrip(b"-").isdigit():
        return "float" if abs(float(raw)) != float("inf") else "text"
    if len(raw) > 20 or not -(2**63) <= (number := int(raw)) < 2**63:
        return "text"
    return "integer" if abs(number) <= EXACT_IN_FLOAT else "long"


def kinds_in(column: bytes) -> set[str]:
    """Returns the results of `kind_of` in a `json_column`. Only a large number's kind depends on its digits."""
    cells = set(column.translate(DIGITS_AS_ZEROS).split(SEPARATOR))
    if any(map(_MAY_BE_LARGE.match, cells)):
        cells = set(column.split(SEPARATOR))
    return set(map(kind_of, cells - {NULL}))
