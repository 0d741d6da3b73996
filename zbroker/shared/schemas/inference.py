"""Infers a JSON Schema from a sample of a topic's values, for `zbroker schema infer`.

A schema is meant to keep faulty values out, so it need not accept the whole sample: a type that a field has only rarely
is left out. For example, if 99 values have a number in `celsius` and one has "n/a", the field becomes a number.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

import msgspec

from zbroker.errors import InvalidSchema
from zbroker.protocol.batch import DECODE_ERRORS
from zbroker.protocol.messages import SchemaEncoding, TopicSchema
from zbroker.shared.schemas.checker import ENCODING_NAMES, VALUE_BYTES_MAX, Checker, checker_of
from zbroker.shared.schemas.foreign_values import ADVICE, format_of

DRAFT = "https://json-schema.org/draft/2020-12/schema"
RARE_SHARE = 0.05
"""A type that at most this share of a field's values has is taken for a mistake."""
INTEGERS_MIN = 100
"""Fewer whole numbers do not show that a field has no fractions."""
PROPERTIES_MAX = 200
"""An object with more names is a map, whose names are data."""
DEPTH_MAX = 8

_TYPES = {bool: "boolean", int: "number", float: "number", str: "string", list: "array", dict: "object"}
_TIME = TopicSchema('{"format": "date-time"}')


def infer_schema(values: Sequence[bytes], encoding: SchemaEncoding) -> dict[str, Any]:
    """Returns a schema with the types of the values' fields, in which the fields that all values have are required.

    Raises:
        InvalidSchema: most values are not in the encoding.
    """
    decode = msgspec.json.decode if encoding == "json" else msgspec.msgpack.decode
    decoded = []
    for value in values:
        if len(value) <= VALUE_BYTES_MAX:
            with contextlib.suppress(ValueError, *DECODE_ERRORS):
                decoded.append(msgspec.to_builtins(decode(value), str_keys=True))
    if 2 * len(decoded) <= len(values):
        foreign = format_of(values)
        advice = ADVICE[foreign] if foreign else "choose another encoding (json or msgpack)"
        raise InvalidSchema(
            f"only {len(decoded):,} of the last {len(values):,} values are {ENCODING_NAMES[encoding]} of at most "
            f"{VALUE_BYTES_MAX >> 10} KiB; {advice}"
        )
    for depth in range(DEPTH_MAX, 0, -1):
        document = {"$schema": DRAFT, **_describe(decoded, depth)}
        with contextlib.suppress(InvalidSchema):  # it is too large, and gets fewer levels
            Checker(TopicSchema(msgspec.json.encode(document).decode()))
            return document
    return {"$schema": DRAFT, **_describe(decoded, 0)}


def _describe(values: list[Any], depth: int) -> dict[str, Any]:
    by_type: dict[str, list[Any]] = {}
    for value in values:
        if value is not None:
            by_type.setdefault(_TYPES.get(type(value), "array"), []).append(value)
    if not by_type:
        return {}
    total = sum(map(len, by_type.values()))
    usual = {name: found for name, found in by_type.items() if len(found) > RARE_SHARE * total}
    names = sorted(usual)
    numbers = usual.get("number", [])
    if len(numbers) >= INTEGERS_MIN and all(type(number) is int for number in numbers):
        names[names.index("number")] = "integer"
    if total < len(values):
        names.append("null")
    schema: dict[str, Any] = {"type": names[0] if len(names) == 1 else names}
    if "string" in usual and _are_times(usual["string"]):
        schema["format"] = "date-time"
    if "array" in usual and depth:
        schema["items"] = _describe([item for array in usual["array"] for item in array], depth - 1)
    if "object" in usual and depth:
        schema |= _describe_objects(usual["object"], depth - 1)
    return schema


def _describe_objects(objects: list[dict[str, Any]], depth: int) -> dict[str, Any]:
    by_name: dict[str, list[Any]] = {}
    for each in objects:
        for name, value in each.items():
            by_name.setdefault(name, []).append(value)
    if len(by_name) > PROPERTIES_MAX:
        return {}
    schema: dict[str, Any] = {"properties": {name: _describe(found, depth) for name, found in by_name.items()}}
    if required := [name for name, found in by_name.items() if len(found) == len(objects)]:
        schema["required"] = required
    return schema


def _are_times(texts: list[str]) -> bool:
    misfits = checker_of(_TIME).misfits(list(map(msgspec.json.encode, texts)))
    return len(misfits) <= RARE_SHARE * len(texts)
