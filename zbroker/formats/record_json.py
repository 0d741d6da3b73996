"""A record as JSON, and the fields of its value. Pure.

Exports, the SQL sink and the console find a value's fields by one rule:

| the value | its fields |
|---|---|
| a JSON object, also with NaN, Infinity or a byte order mark, or in UTF-16 | the object's |
| a map in MessagePack | the map's |
| other JSON, such as `21.5` | `_value`, with that number, string, boolean or list |
| anything else | `_value`, with the bytes as text |
| a tombstone | none |

Each of them tries a fast decoder of its own first, and `decode_leniently` if that fails. Exports keep `_value` as the
value's own text.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Set
from datetime import datetime
from typing import Any, TypeVar

import msgspec

from zbroker.client.records import Record

VALUE = "_value"
"""The one field of a value that is no object."""
NAME_MAX = 200
"""Bytes of a name that `flatten` makes. Without a limit, one long name could be repeated a million times."""
MESSAGEPACK_MAPS = frozenset(bytes([first]) for first in (*range(0x80, 0x90), 0xDE, 0xDF))
"""The first byte of a map. No JSON begins with these bytes."""
UNREADABLE = (ValueError, TypeError, OverflowError, RecursionError, msgspec.DecodeError)
"""What decoders raise for bad data."""

RawFields = dict[str, msgspec.Raw]
"""The JSON of each field, so that a number keeps its digits."""

T = TypeVar("T")

_ESCAPE_OR_BYTE = re.compile(
    r"\\\\|\\ud[89ab]..\\ud[c-f]..|(?P<half>\\ud[89a-f]..)|(?P<byte>[\udc80-\udcff])", re.IGNORECASE
)
_NEXT_NAME = re.compile(r'\s*[{,]\s*("(?:[^"\\]|\\.)*+")\s*:\s*')
_STANDARD_DECODER = json.JSONDecoder()
_decode_json = msgspec.json.Decoder().decode
_decode_raw_fields = msgspec.json.Decoder(RawFields).decode
_decode_msgpack = msgspec.msgpack.Decoder().decode


class Base64Bytes(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Bytes that are not UTF-8, as `{"base64": …}`."""

    base64: bytes


Text = str | Base64Bytes | None


class OutputRecord(msgspec.Struct):
    """A line that `consume --json` writes."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: Text
    value: Text
    headers: list[tuple[str, Text]]


def record_to_json(record: Record) -> OutputRecord:
    """A record as `consume --json` writes it."""
    return OutputRecord(
        record.topic,
        record.partition,
        record.offset,
        record.timestamp,
        to_text(record.key),
        to_text(record.value),
        [(name, to_text(value)) for name, value in record.headers],
    )


def to_text(data: bytes | None) -> Text:
    """A key or a value as it is written in JSON."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return Base64Bytes(data)


def escaped_text(data: bytes) -> str:
    r"""Returns bytes as text, with `\xNN` for those that are not UTF-8."""
    return data.decode("utf-8", "backslashreplace")


# A value's fields ---------------------------------------------------------------------------------


def fields_of(value: bytes | None) -> dict[str, Any]:
    r"""Returns a value's fields. They have JSON's types, and all their text can be encoded as UTF-8.

    >>> [fields_of(value) for value in (b'{"a": NaN}', b"\x81\xa1a\x01", b"-3.5\n", b"on", None)]
    [{'a': nan}, {'a': 1}, {'_value': -3.5}, {'_value': 'on'}, {}]
    """
    if value is None:
        return {}
    try:
        found = _decode_json(value)
    except UNREADABLE:
        found = _decode_as_json(value)
    return found if type(found) is dict else {VALUE: found}


def raw_object_of(value: bytes) -> RawFields | None:
    """Returns the fields of an object or a map, each as the JSON that was written, or None for any other value."""
    try:
        return _decode_raw_fields(value)
    except UNREADABLE:
        pass
    try:
        text = _json_text(value).strip()
        _STANDARD_DECODER.decode(text)
    except UNREADABLE:
        text = json.dumps(_decode_as_json(value), ensure_ascii=False, separators=(",", ":"))
    return _split_object(text) if text.startswith("{") else None


def decode_leniently(value: bytes, json_decoder: json.JSONDecoder = _STANDARD_DECODER) -> Any:
    """Decodes a map in MessagePack, or JSON as programs write it.

    Raises:
        ValueError: the value is neither.
    """
    try:
        if value[:1] in MESSAGEPACK_MAPS:
            msgspec.msgpack.decode(value, type=msgspec.Raw)  # no array is made as long as it only claims to be
            return _decode_msgpack(value)
        return json_decoder.decode(_json_text(value))
    except UNREADABLE:
        raise ValueError("expected JSON, or a map in MessagePack") from None


def _decode_as_json(value: bytes) -> Any:
    """Decodes a value to JSON's types. What cannot be decoded is text."""
    try:
        found = decode_leniently(value)
        if value[:1] not in MESSAGEPACK_MAPS:
            return found
        if found and all(type(name) is str for name in found):  # other binary data can look like other maps
            return _with_json_types(found)
    except UNREADABLE:
        pass
    return escaped_text(value)


def _json_text(value: bytes) -> str:
    """Returns a value as text, in which what is no character has become a visible escape."""
    encoding = json.detect_encoding(value)
    if encoding.startswith("utf-8"):
        text = value.decode(encoding, "surrogateescape")
    else:
        text = value.decode(encoding)
        if not text.lstrip().startswith("{"):
            raise ValueError("a binary integer can look like a digit in UTF-16")
    return _ESCAPE_OR_BYTE.sub(_make_visible, text)


def _make_visible(found: re.Match[str]) -> str:
    if found["half"]:  # of a surrogate pair
        return "\\" + found["half"]
    if found["byte"]:
        return "\\" + escaped_text(found["byte"].encode(errors="surrogateescape"))
    return found[0]


def _with_json_types(value: Any) -> Any:
    """Converts what MessagePack has and JSON lacks. Raises `ValueError` if that would lose something."""
    if isinstance(value, dict):
        converted = {str(_with_json_types(name)): _with_json_types(inner) for name, inner in value.items()}
        if len(converted) < len(value):
            raise ValueError("two keys have the same text")
        return converted
    if isinstance(value, list):
        return [_with_json_types(inner) for inner in value]
    if isinstance(value, bytes):
        return escaped_text(value)
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, msgspec.msgpack.Ext):
        raise ValueError("an extension type has no JSON")
    return value


def _split_object(text: str) -> RawFields:
    """Cuts the text of a valid object into its fields."""
    fields = {}
    end = 0
    while found := _NEXT_NAME.match(text, end):
        _, end = _STANDARD_DECODER.raw_decode(text, found.end())
        fields[json.loads(found[1])] = msgspec.Raw(text[found.end() : end].encode())
    return fields


# Fields as columns --------------------------------------------------------------------------------


def rename_reserved(fields: dict[str, T], reserved: Set[str]) -> dict[str, T]:
    """Puts `value.` before the names that a table has for its own columns, as often as it takes to find a free name.

    >>> rename_reserved({"_key": 1, "value._key": 2}, {"_key"})
    {'value.value._key': 1, 'value._key': 2}
    """
    if reserved.isdisjoint(fields):
        return fields
    renamed = {}
    for name, value in fields.items():
        column = name
        while column in reserved or (column != name and column in fields):
            column = f"value.{column}"
        renamed[column] = value
    return renamed


def _dict_in(value: Any) -> Mapping[Any, Any] | None:
    return value if type(value) is dict else None


def raw_object_in(value: msgspec.Raw) -> RawFields | None:
    """Returns the fields of a raw field that is an object. With this function, `flatten` takes raw fields."""
    data = bytes(value)
    return raw_object_of(data) if data.startswith(b"{") else None


def flatten(
    fields: Mapping[Any, T],
    object_in: Callable[[T], Mapping[Any, T] | None] = _dict_in,
    *,
    name_max: int = NAME_MAX,
    depth_max: int = NAME_MAX,
) -> Iterator[tuple[str, T]]:
    """Yields all fields, and in place of a nested object its fields, with names such as `oven.celsius`.

    Nothing is lost, and no name is yielded twice: an object stays whole if a name that it would make is taken, or has
    more than `name_max` bytes. Lists and empty objects stay whole too.

    Args:
        object_in: returns the fields of a value that is an object.
        depth_max: the most parts of a name.

    >>> dict(flatten({"oven": {"celsius": 81, "door": {"open": True}}, "tags": [1]}))
    {'oven.celsius': 81, 'oven.door.open': True, 'tags': [1]}
    >>> dict(flatten({"a": {"b": 1}, "a.b": 2}))
    {'a': {'b': 1}, 'a.b': 2}
    """
    taken = set(map(str, fields))

    def names_in(name: str, inner: Mapping[Any, T]) -> list[str] | None:
        names = []
        for key in inner:
            joined = f"{name}.{key}"
            if joined in taken or len(joined.encode()) > name_max:
                return None
            names.append(joined)
        return names

    def walk(named: Iterator[tuple[str, T]], depth: int) -> Iterator[tuple[str, T]]:
        for name, value in named:
            inner = object_in(value) if depth < depth_max else None
            if inner and (names := names_in(name, inner)):
                taken.update(names)
                yield from walk(zip(names, inner.values(), strict=True), depth + 1)
            else:
                yield name, value

    return walk(zip(map(str, fields), fields.values(), strict=True), 1)
