"""Derives columns from a topic's JSON Schema: each field's type, title and unit, and whether it may be null.

Queries, exports and bridges need one type for each column, and without a schema would have to guess it from the values.
A schema can allow several types, also through `$ref`, `anyOf` or `enum`. So this module collects the types that a field
may have, and takes the narrowest column type that holds them all: integers and fractions give `float`, and numbers and
texts give `json`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Literal, NamedTuple

from zbroker.errors import ConfigError, InvalidSchema
from zbroker.protocol.messages import ProtobufSchema, TopicSchema
from zbroker.shared.schemas.checker import parse_document
from zbroker.shared.schemas.cost import Analysis, resolve
from zbroker.shared.schemas.protobuf import decoder_of

ColumnType = Literal["boolean", "integer", "float", "text", "time", "date", "json"]
"""`time` and `date` are text in the format of RFC 3339. `json` is an array, an object, or one of several types."""

ProtobufType = Literal["unsigned", "timestamp"]
"""`unsigned` is an integer from 0 to 2⁶⁴ - 1. `timestamp` is text of RFC 3339 in UTC, with up to nine decimals."""

WHOLE_VALUE = "_value"
"""The field of a value that is no object, as in `zbroker.formats.record_json`."""

_ALL_TYPES = frozenset(("null", "boolean", "integer", "float", "text", "time", "date", "array", "object"))
_BY_NAME = {"number": {"integer", "float"}, "string": {"text", "time", "date"}}
_BY_FORMAT = {"date-time": "time", "date": "date"}
_BY_CLASS = {type(None): "null", bool: "boolean", int: "integer", float: "float", str: "text"}
_COLUMN_TYPES: list[tuple[ColumnType, set[str]]] = [
    ("boolean", {"boolean"}),
    ("integer", {"integer"}),
    ("float", {"integer", "float"}),
    ("time", {"time"}),
    ("date", {"date"}),
    ("text", {"text", "time", "date"}),
]


class Field(NamedTuple):
    """What a schema says of one field. `type` is None if the field can be anything."""

    type: ColumnType | None
    takes_null: bool
    title: str
    unit: str


def column_types(schema: TopicSchema | None) -> dict[str, ColumnType]:
    """Returns the type of each field for which a topic's schema has one, in the schema's order.

    A nested object is listed as `json`, and its fields follow with names such as `oven.celsius`. Any field may be
    missing in a record, and records from before the schema may have other types.

    >>> column_types(TopicSchema('{"properties": {"celsius": {"type": ["number", "null"]}, "note": {}}}'))
    {'celsius': 'float'}
    """
    return {name: field.type for name, field in schema_fields(schema).items() if field.type is not None}


def protobuf_types(schema: TopicSchema | None) -> dict[str, ProtobufType]:
    """Returns the fields that are an unsigned 64-bit number or a `Timestamp`, named as in `column_types`.

    The result is empty unless the schema is a Protobuf schema whose values can be decoded here.
    """
    if not isinstance(schema, ProtobufSchema):
        return {}
    try:
        decoder = decoder_of(schema)
    except (ConfigError, InvalidSchema):  # a reader reports these when it decodes a value
        return {}
    types: dict[str, ProtobufType] = {}
    for name in (*decoder.field_names, *schema_fields(schema)):  # the text of a very wide message lists no fields
        if decoder.is_uint64(name):
            types[name] = "unsigned"
        elif decoder.is_timestamp(name):
            types[name] = "timestamp"
    return types


def schema_fields(schema: TopicSchema | None) -> dict[str, Field]:
    """Returns the fields that a topic's schema describes, named as in `column_types`."""
    if schema is None:
        return {}
    document = parse_document(schema.text)
    Analysis(document)  # refuses recursion, which would have no end here
    if "object" not in _types_of(document, document):
        return {WHOLE_VALUE: _field_of(document, document)}
    found: dict[str, Field] = {}

    def add_fields(prefix: str, subschema: Any) -> None:
        for part in _parts_of(document, subschema):
            for name, inner in part.get("properties", {}).items():
                found.setdefault(prefix + name, _field_of(document, inner))
                add_fields(f"{prefix}{name}.", inner)

    add_fields("", document)
    return found


@lru_cache(maxsize=64)
def allows_integer(schema: TopicSchema) -> bool:
    """Returns whether a schema's types let a whole value be an integer."""
    document = parse_document(schema.text)
    Analysis(document)
    return not _types_of(document, document).isdisjoint(("integer", "float"))


def _field_of(document: dict[str, Any], subschema: Any) -> Field:
    types = _types_of(document, subschema)
    present = types - {"null"}
    column_type: ColumnType | None = None
    if present and types != _ALL_TYPES:
        column_type = next((name for name, taken in _COLUMN_TYPES if present <= taken), "json")
    parts = _parts_of(document, subschema)
    title = next((str(part["title"]) for part in parts if "title" in part), "")
    unit = next((str(part["unit"]) for part in parts if "unit" in part), "")
    return Field(column_type, "null" in types, title, unit)


def _parts_of(document: dict[str, Any], subschema: Any) -> list[dict[str, Any]]:
    """Returns a subschema, and those that hold for each of its values but null."""
    if not isinstance(subschema, dict):
        return []
    inner = _conjuncts_of(document, subschema)
    for keyword in ("anyOf", "oneOf"):
        alternatives = [each for each in subschema.get(keyword, ()) if _types_of(document, each) != {"null"}]
        if len(alternatives) == 1:
            inner += alternatives
    return [subschema, *(part for each in inner for part in _parts_of(document, each))]


def _conjuncts_of(document: dict[str, Any], subschema: dict[str, Any]) -> list[Any]:
    found = list(subschema.get("allOf", ()))
    if "$ref" in subschema:
        found.append(resolve(document, subschema["$ref"]))
    return found


def _types_of(document: dict[str, Any], subschema: Any) -> set[str]:
    """Returns those of `_ALL_TYPES` that a subschema may allow."""
    types = set(_ALL_TYPES)
    if not isinstance(subschema, dict):
        return types
    if "$ref" in subschema and "draft-0" in document.get("$schema", ""):  # up to draft 7, nothing beside it counts
        return _types_of(document, resolve(document, subschema["$ref"]))
    if "type" in subschema:
        names = subschema["type"] if isinstance(subschema["type"], list) else [subschema["type"]]
        types &= {each for name in names for each in _BY_NAME.get(name, {name})}
    if (text_format := str(subschema.get("format", subschema.get("x-format")))) in _BY_FORMAT:
        types -= _BY_NAME["string"] - {_BY_FORMAT[text_format]}
    if "enum" in subschema:
        types &= {_BY_CLASS[type(constant)] for constant in subschema["enum"]}
    if "const" in subschema:
        types &= {_BY_CLASS[type(subschema["const"])]}
    for inner in _conjuncts_of(document, subschema):
        types &= _types_of(document, inner)
    for keyword in ("anyOf", "oneOf"):
        if keyword in subschema:
            types &= {each for inner in subschema[keyword] for each in _types_of(document, inner)}
    return types
