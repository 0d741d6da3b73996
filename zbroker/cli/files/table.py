"""Records as rows of a table: their own columns, and one for each field of a value that is a JSON object. Pure."""

from __future__ import annotations

import msgspec

from zbroker.client.records import Record

OWN_COLUMNS = ("_topic", "_key", "_timestamp", "_partition", "_offset")
VALUE = "_value"
"""The column of values that are no JSON object."""

Fields = dict[str, msgspec.Raw]
"""The JSON of each field, so that a number keeps its digits."""

_fields_of = msgspec.json.Decoder(Fields).decode
_text_of = msgspec.json.Decoder(str).decode
_RESERVED = frozenset((*OWN_COLUMNS, VALUE))


def as_text(data: bytes | None) -> str | None:
    r"""Bytes that are not UTF-8 become `\xNN`."""
    return None if data is None else data.decode("utf-8", "backslashreplace")


def fields_of(record: Record) -> Fields:
    """None for a tombstone. A field that is called like an own column gets `value.` in front."""
    if record.value is None:
        return {}
    try:
        fields = _fields_of(record.value)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return {VALUE: msgspec.Raw(msgspec.json.encode(as_text(record.value)))}
    if _RESERVED.isdisjoint(fields):
        return fields
    return {f"value.{name}" if name in _RESERVED else name: raw for name, raw in fields.items()}


def text_of(raw: bytes) -> str:
    """A string's text; the JSON of anything else."""
    try:
        return _text_of(raw) if raw[:1] == b'"' else raw.decode()
    except (msgspec.DecodeError, UnicodeError):
        return raw.decode("utf-8", "backslashreplace")
