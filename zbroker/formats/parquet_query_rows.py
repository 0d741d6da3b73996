"""Turns the rows that `zbroker query "select * …" --parquet` has written back into records. Pure.

Users copy or repair a topic by querying it into a Parquet file, and loading that file with `zbroker produce`. Its
reader, `parquet_input`, calls this module. Read as an ordinary table, the file would give other records than the topic
had: the query's own columns, such as `_offset`, would become fields, 20 would become 20.0, and a list would become a
text.

The columns decide which fields a record gets, since the query may have added, replaced or excluded some. The column
`_raw` has the original value, and only tells how an unchanged field was written: whether it was absent or null, an
object or a string, 20 or 20.0. The values in `_misfits` are put back as fields. For example:

    _raw    {"t": 20, "tags": ["a"], "unit": "C"}
    cells   t = 20.0, tags = the text ["a"], unit = "K" (changed by the query), door = null
    record  {"t": 20, "tags": ["a"], "unit": "K"}
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

import msgspec
import pyarrow as pa

from zbroker.formats.record_json import VALUE, RawFields, raw_object_of
from zbroker.formats.record_table import OWN_COLUMNS
from zbroker.formats.values import UNREADABLE, plain_text

_ALWAYS_THERE = ("_headers", "_misfits", "_tombstone", "_generation", "_raw_key", "_raw")
QUERY_COLUMNS = (*OWN_COLUMNS, VALUE, *_ALWAYS_THERE)
"""The columns that are no fields. A field with such a name has the prefix `value.`."""
SENT_COLUMNS = "zbroker.sent_columns"
"""The key in the footer for a JSON list of the columns in which a text may stand for a number or a boolean."""
_ZBROKER_HEADERS = ("zbroker.", "zbroker-")


def query_columns(schema: Any) -> set[str]:
    """Returns those columns of a query's file that are no fields; an empty set if no query has written the file."""
    types = dict(zip(schema.names, schema.types, strict=True))
    # An export of `consume` may have fields with these names, but never with these types.
    has_bytes = any(types.get(name) in (pa.binary(), pa.large_binary()) for name in ("_raw", "_raw_key"))
    has_headers = "_headers" in types and pa.types.is_nested(types["_headers"])
    if "_tombstone" not in types or not (has_bytes or has_headers):
        return set()
    # In a join, DuckDB numbers the columns of the later topics.
    suffixes = ["", *(name.removeprefix("_tombstone") for name in types if re.fullmatch("_tombstone_[0-9]+", name))]
    own = {name + suffix for name in QUERY_COLUMNS for suffix in suffixes}
    if pa.types.is_timestamp(types.get("_arrival", pa.null())):
        own.add("_arrival")
    if pa.types.is_nested(types.get("_frames", pa.null())):
        own.add("_frames")
    return own & types.keys()


def sent_columns(schema: Any) -> set[str]:
    """Returns the columns that a file's footer lists under `SENT_COLUMNS`."""
    return msgspec.json.decode((schema.metadata or {}).get(SENT_COLUMNS.encode(), b"[]"), type=set[str])


def restored_fields(sent: set[str], cells: dict[str, Any], raw: bytes | None, misfits: str | None) -> dict[str, Any]:
    """Returns a row's fields as its record had them, as far as the query has left them unchanged.

    Args:
        sent: the fields of `sent_columns`.
        cells: the row's values by field.
        raw, misfits: the row's `_raw` and `_misfits`, if it has them.
    """
    written = raw_object_of(raw) if raw else None
    fields = {}
    for name, cell in cells.items():
        original = None if written is None else written.get(name)
        if original is not None and _is_unchanged(cell, original, is_sent=name in sent):
            fields[name] = original
        elif cell is not None:
            was_string = original is not None and bytes(original).startswith(b'"')
            fields[name] = cell if was_string else _object_in(cell)
    unfit = raw_object_of(misfits.encode()) if misfits else None
    return fields | {name: value for name, value in (unfit or {}).items() if name not in fields}


def restored_value(fields: dict[str, Any], wholes: dict[str, bytes], *, has_schema: bool) -> bytes:
    """Returns the value of a row that shows a record's whole value, such as a number or a map in MessagePack.

    Args:
        fields: from `restored_fields`.
        wholes: the values in `_value`, and in a join's `_value_1` and so on.
        has_schema: the new topic has a schema, whose encoding is later made from JSON.
    """
    maps = {name: raw_object_of(value) for name, value in wholes.items()}
    plain = {name: _json_or_text(value) for name, value in wholes.items() if maps[name] is None}
    numbers = {name.replace(VALUE, "_number") for name in plain}
    fields = plain | {name: field for name, field in fields.items() if name not in numbers}
    if fields.keys() == plain.keys() == {VALUE}:
        return wholes[VALUE]
    text = msgspec.json.encode(fields)
    written = maps.get(VALUE)
    if has_schema or written is None:
        return text
    if fields == written:
        return wholes[VALUE]
    try:
        return _changed_map(wholes[VALUE], written, fields)
    except UNREADABLE:  # MessagePack has no integers beyond 64 bits
        return text


def users_headers(cell: list[dict[str, Any]] | None) -> tuple[tuple[str, bytes], ...]:
    """Returns a row's headers without those of zbroker, which refer to the offsets of the old topic."""
    return tuple((one["name"], one["value"]) for one in cell or () if not one["name"].startswith(_ZBROKER_HEADERS))


def _is_unchanged(cell: Any, original: msgspec.Raw, *, is_sent: bool) -> bool:
    try:
        value = msgspec.json.decode(original)
        if isinstance(cell, str) and not isinstance(value, str) and (is_sent or isinstance(value, dict | list)):
            cell = msgspec.json.decode(cell)
    except UNREADABLE:
        return False
    return bool(value == cell) and isinstance(value, bool) == isinstance(cell, bool)


def _changed_map(value: bytes, written: RawFields, fields: dict[str, Any]) -> bytes:
    """Returns fields in MessagePack. A field that is still as it was `written` in `value` keeps its type."""
    originals = msgspec.msgpack.decode(value, type=dict[Any, msgspec.Raw])
    changed: dict[str, Any] = {}
    for name, field in fields.items():
        if name in originals and field == written.get(name):
            changed[name] = originals[name]
        elif isinstance(field, float):  # JSON has no NaN
            changed[name] = field
        else:
            changed[name] = msgspec.json.decode(msgspec.json.encode(field))
    return msgspec.msgpack.encode(changed)


def _json_or_text(value: bytes) -> msgspec.Raw | str:
    text = plain_text(value)
    try:
        return msgspec.Raw(msgspec.json.format(text, indent=-1))
    except UNREADABLE:
        return text


def _object_in(cell: Any) -> Any:
    """Returns the object or the list that a query shows as text, or else the cell."""
    if isinstance(cell, str) and cell.startswith(("{", "[")):
        with suppress(*UNREADABLE):
            return msgspec.Raw(msgspec.json.format(cell, indent=-1))
    return cell
