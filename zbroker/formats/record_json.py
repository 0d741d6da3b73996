"""A record as JSON, and the fields of its value. Pure.

An object or a map has its own fields. Any other value has the field `_value`, with its content as `values` decodes
it, or else with its bytes as text. A tombstone has no fields.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Set
from typing import Any, TypeVar

import msgspec

from zbroker.client.records import Record
from zbroker.formats.values import STANDARD_DECODER, UNREADABLE, decode, escaped_text, json_of
from zbroker.protocol.messages import TopicSchema

VALUE = "_value"
"""The one field of a value that is no object."""
NAME_MAX = 200
"""Bytes of a name that `flatten` makes. Without a limit, one long name could be repeated a million times."""

RawFields = dict[str, msgspec.Raw]
"""The JSON of each field, so that a number keeps its digits."""

T = TypeVar("T")

_NEXT_NAME = re.compile(r'\s*[{,]\s*("(?:[^"\\]|\\.)*+")\s*:\s*')
_decode_raw_fields = msgspec.json.Decoder(RawFields).decode


class Base64Bytes(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Bytes that are not UTF-8, as `{"base64": …}`."""

    base64: bytes


Text = str | Base64Bytes | None


class OutputRecord(msgspec.Struct, omit_defaults=True):
    """A line that `consume --json` writes."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: Text
    value: Text
    headers: list[tuple[str, Text]]
    arrival: int | None = None


def record_to_json(record: Record, *, with_arrival: bool = False) -> OutputRecord:
    """Returns a record as `consume --json` writes it."""
    return OutputRecord(
        record.topic,
        record.partition,
        record.offset,
        record.timestamp,
        to_text(record.key),
        to_text(record.value),
        [(name, to_text(value)) for name, value in record.headers],
        record.arrival if with_arrival else None,
    )


def to_text(data: bytes | None) -> Text:
    """A key or a value as it is written in JSON."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return Base64Bytes(data)


# A value's fields ---------------------------------------------------------------------------------


def fields_of(value: bytes | None, schema: TopicSchema | None = None) -> dict[str, Any]:
    r"""Returns a value's fields. They have JSON's types, and all their text can be encoded as UTF-8.

    >>> [fields_of(value) for value in (b'{"a": NaN}', b"\x81\xa1a\x01", b"-3.5\n", b"on", None)]
    [{'a': nan}, {'a': 1}, {'_value': -3.5}, {'_value': 'on'}, {}]
    """
    if value is None:
        return {}
    try:
        found = decode(value, schema)
    except ValueError:
        found = escaped_text(value)
    return found if type(found) is dict else {VALUE: found}


def raw_object_of(value: bytes, schema: TopicSchema | None = None) -> RawFields | None:
    """Returns the fields of an object or a map, each as the JSON that was written, or None for any other value."""
    try:
        return _decode_raw_fields(value)
    except UNREADABLE:
        pass
    text = json_of(value, schema)
    return _split_object(text) if text and text.startswith("{") else None


def _split_object(text: str) -> RawFields:
    """Cuts the text of a valid object into its fields."""
    fields = {}
    end = 0
    while found := _NEXT_NAME.match(text, end):
        _, end = STANDARD_DECODER.raw_decode(text, found.end())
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
