"""Translates plain schemas into msgspec's types, which check JSON while they decode it, in a fraction of the time.

A value that such a type takes fits the schema. The reverse is not true, so `jsonschema_rs` judges all other values.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import reduce
from typing import Annotated, Any, Literal

import msgspec

from zbroker.shared.schemas.cost import ANNOTATIONS, resolve

TYPES_MAX = 50
"""A schema with more subschemas and constants is not translated, since that would hold up the node."""

_BOUNDS = {"minimum": "ge", "maximum": "le", "exclusiveMinimum": "gt", "exclusiveMaximum": "lt"}
_SCALARS: dict[str, tuple[type, dict[str, str]]] = {
    "null": (type(None), {}),
    "boolean": (bool, {}),
    "integer": (int, _BOUNDS),
    "number": (float, _BOUNDS),
    "string": (str, {"minLength": "min_length", "maxLength": "max_length"}),
}
"""Each type's class, and its keywords with their names in `msgspec.Meta`."""
_TYPED_KEYWORDS = {"type", "properties", "required", "additionalProperties", "minLength", "maxLength", *_BOUNDS}
_EXACT_MAX = 2**53
_NULL = {"type": "null"}


class _NotPlain(Exception):
    """The schema has something that is not translated."""


def typed_decoder(document: dict[str, Any]) -> Callable[[bytes], Any] | None:
    """Returns a function that raises for each JSON value that does not fit a valid schema, or None if it has none."""
    try:
        return msgspec.json.Decoder(_Translation(document).type_of(document)).decode
    except (_NotPlain, TypeError, ValueError):  # msgspec refuses some unions, bounds and names
        return None


class _Translation:
    def __init__(self, document: dict[str, Any]) -> None:
        self._document = document
        self._count = 0

    def type_of(self, schema: Any) -> Any:
        """Returns a type whose values all fit a subschema."""
        if not isinstance(schema, dict):
            raise _NotPlain
        self._count += 1 + len(schema.get("enum", ()))
        if self._count > TYPES_MAX:
            raise _NotPlain
        keywords = schema.keys() - ANNOTATIONS - {"$schema", "$id"}
        if keywords == {"$ref"}:
            return self.type_of(resolve(self._document, schema["$ref"]))
        if keywords == {"anyOf"} and len(schema["anyOf"]) == 2 and _NULL in schema["anyOf"]:
            # Only this union: msgspec would mix the bounds of others, such as those of integers and numbers.
            return reduce(operator.or_, map(self.type_of, schema["anyOf"]))
        if keywords - {"type"} == {"enum"} and schema.get("type", "string") == "string":
            return _one_of_texts(schema["enum"])
        if "type" not in keywords or not keywords <= _TYPED_KEYWORDS:
            raise _NotPlain
        names = schema["type"] if isinstance(schema["type"], list) else [schema["type"]]
        types = [self._struct(schema) if name == "object" else _scalar(name, schema) for name in names]
        return reduce(operator.or_, types)

    def _struct(self, schema: dict[str, Any]) -> Any:
        """Returns an object's type. It takes no other fields, since msgspec would skip them without a full check."""
        properties = schema.get("properties", {})
        required = set(schema.get("required", ()))
        if not required <= properties.keys():
            raise _NotPlain
        fields: list[Any] = []
        for number, (name, inner) in enumerate(properties.items()):
            field = msgspec.field(name=name) if name in required else msgspec.field(name=name, default=None)
            fields.append((f"field{number}", self.type_of(inner), field))
        return msgspec.defstruct("Value", fields, kw_only=True, forbid_unknown_fields=True, gc=False)


def _one_of_texts(constants: list[Any]) -> Any:
    if not constants or not all(isinstance(constant, str) for constant in constants):
        raise _NotPlain
    return Literal[tuple(constants)]


def _scalar(name: str, schema: dict[str, Any]) -> Any:
    if name not in _SCALARS:
        raise _NotPlain
    kind, keywords = _SCALARS[name]
    limits = {argument: schema[keyword] for keyword, argument in keywords.items() if keyword in schema}
    if any(type(limit) not in (int, float) or abs(limit) >= _EXACT_MAX for limit in limits.values()):
        raise _NotPlain
    if not limits:
        return kind
    return Annotated[kind, msgspec.Meta(**limits)]
