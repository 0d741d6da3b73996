"""Finds what JSON Schema would ignore, although its author meant it to be checked. Only clients look for that."""

from __future__ import annotations

from collections.abc import Collection
from difflib import get_close_matches
from typing import Any

from zbroker.errors import InvalidSchema
from zbroker.schemas.cost import ANNOTATIONS, Analysis

KEYWORDS = frozenset(
    (
        *("$ref", "type", "enum", "const", "allOf", "anyOf", "oneOf", "not", "if", "then", "else"),
        *("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"),
        *("minLength", "maxLength", "pattern", "format", "contentEncoding"),
        *("items", "prefixItems", "additionalItems", "minItems", "maxItems", "uniqueItems"),
        *("contains", "minContains", "maxContains"),
        *("properties", "patternProperties", "additionalProperties", "propertyNames", "required"),
        *("minProperties", "maxProperties", "dependencies", "dependentRequired", "dependentSchemas"),
    )
)
"""The keywords that check something."""

_OTHER_KEYWORDS = ANNOTATIONS | {"$schema", "$id", "id", "$anchor", "deprecated", "readOnly", "writeOnly"}
_SHORT_FORMS = {"min": "minimum", "max": "maximum"}
_TIME_FORMATS = frozenset(("datetime", "dateTime", "date_time"))
_SIMILARITY_MIN = 0.84


def check_mistakes(document: dict[str, Any]) -> None:
    """Raises `InvalidSchema` for a misspelt keyword, and for a document that is valid only because it says nothing."""
    for subschema in Analysis(document).subschemas.values():
        for name in _unknown(subschema):
            if meant := _meant_keyword(name):
                raise InvalidSchema(
                    f"{name!r} is no keyword, and would be ignored; write {meant!r}, or 'x-{name}' for a note"
                )
        if subschema.get("format") in _TIME_FORMATS:
            raise InvalidSchema(f"the format {subschema['format']!r} would be ignored; write 'date-time'")
    unknown = _unknown(document)
    if unknown and KEYWORDS.isdisjoint(document):
        advice = "fields belong under 'properties', and `zbroker schema infer` writes a schema from records"
        if "schema" in document:
            advice = "use only what is under 'schema'"
        raise InvalidSchema(f"this would check nothing, since {unknown[0][:100]!r} is no keyword; {advice}")


def _unknown(names: Collection[str]) -> list[str]:
    return [name for name in names if name not in KEYWORDS | _OTHER_KEYWORDS and not name.startswith("x-")]


def _meant_keyword(name: str) -> str | None:
    by_lower_case = {keyword.lower(): keyword for keyword in KEYWORDS} | _SHORT_FORMS
    for close in get_close_matches(name.lower(), by_lower_case, 1, _SIMILARITY_MIN):
        return by_lower_case[close]
    return None
