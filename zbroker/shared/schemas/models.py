"""Turns the class of a model into a JSON Schema that accepts what the model writes.

The libraries' own schemas name formats that are stricter than their output, and pydantic's describes only its input.
"""

from __future__ import annotations

import sys
from typing import Any

import msgspec

from zbroker.shared.schemas.cost import Analysis

_LOCAL_DATE_TIME = "local-date-time"
_CLOCK = "[0-2][0-9]:[0-5][0-9]:[0-6][0-9][-+.:0-9Zz]*$"
_IN_PLACE_OF_FORMAT: dict[str, dict[str, str]] = {
    "duration": {"pattern": "^-?P[0-9T][.0-9YMWDTHS]+$"},  # the format has neither fractions nor a sign
    "time": {"pattern": f"^{_CLOCK}"},  # the format requires a zone
    _LOCAL_DATE_TIME: {"pattern": f"^[0-9]+-[01][0-9]-[0-3][0-9][Tt]{_CLOCK}", "x-format": "date-time"},
    "uri": {"pattern": "^[a-zA-Z][-+.a-zA-Z0-9]*:"},  # pydantic leaves characters such as | unescaped
    "email": {"pattern": ".@."},  # the format has only ASCII
}
_BY_NAME = ("properties", "$defs")
_LABELS = ("title", "description", "unit", "default")


def model_schema(model: type) -> dict[str, Any] | None:
    """Returns the schema of a msgspec Struct or a pydantic model; None for any other class."""
    pydantic = sys.modules.get("pydantic")
    if issubclass(model, msgspec.Struct):
        document = msgspec.json.schema(model)
    elif pydantic is not None and issubclass(model, pydantic.BaseModel):
        document = _pydantic_schema(model)
    else:
        return None
    for subschema in Analysis(document).subschemas.values():
        if subschema.get("format") in _IN_PLACE_OF_FORMAT:
            replacement = _IN_PLACE_OF_FORMAT[subschema.pop("format")]
            subschema.update(replacement | subschema)
    return document


def _pydantic_schema(model: Any) -> dict[str, Any]:
    """Returns a schema for what a model reads, and for what it writes with and without aliases."""
    base: Any = sys.modules["pydantic.json_schema"].GenerateJsonSchema

    class Generator(base):  # type: ignore[misc]
        def datetime_schema(self, schema: Any) -> Any:
            found = super().datetime_schema(schema)
            if "format" in found and schema.get("tz_constraint") in (None, "naive"):
                found["format"] = _LOCAL_DATE_TIME
            if schema.get("tz_constraint") == "naive":
                found["x-format"] = _LOCAL_DATE_TIME  # a column of times needs a zone
            return found

    ways = (("validation", True), ("serialization", True), ("serialization", False))
    variants = [model.model_json_schema(by_alias, schema_generator=Generator, mode=mode) for mode, by_alias in ways]
    return _merged(variants)


def _merged(variants: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns a schema that accepts each variant. Objects are merged by field, so that fields keep their types."""
    variants = _distinct(variants)
    first, *others = variants
    if not others:
        return first
    if all("properties" in one for one in variants):
        merged = {key: value for key, value in first.items() if key != "required"} | _required(variants)
    else:
        bodies = _distinct([{key: one[key] for key in one if key not in ("$defs", *_LABELS)} for one in variants])
        labels = {key: first[key] for key in _LABELS if key in first}
        merged = labels | (bodies[0] if len(bodies) == 1 else {"anyOf": bodies})
    for keyword in _BY_NAME if "properties" in merged else ("$defs",):
        tables = [one.get(keyword, {}) for one in variants]
        if names := dict.fromkeys(name for table in tables for name in table):
            merged[keyword] = {name: _merged([table[name] for table in tables if name in table]) for name in names}
    return merged


def _required(variants: list[dict[str, Any]]) -> dict[str, Any]:
    """Returns the keywords that require the fields of at least one variant."""
    lists = _distinct([one.get("required", []) for one in variants])
    common = [name for name in lists[0] if all(name in names for names in lists)]
    rests = [[name for name in names if name not in common] for names in lists]
    keywords: dict[str, Any] = {"required": common} if common else {}
    if all(rests):
        keywords["anyOf"] = [{"required": rest} for rest in rests]
    return keywords


def _distinct(items: list[Any]) -> list[Any]:
    return [item for index, item in enumerate(items) if item not in items[:index]]
