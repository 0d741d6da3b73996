"""Finds the keywords that JSON Schema would ignore, although the schema's author meant them to be checked.

A schema with `"minimun": 0` is valid, and lets all negative numbers pass. `check_mistakes` refuses such clear mistakes,
and `ignored_keywords` warns of the others. Only clients look for them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from difflib import get_close_matches
from typing import Any

from zbroker.errors import InvalidSchema
from zbroker.shared.schemas.cost import ANNOTATIONS, Analysis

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
_SUGGESTED_SIMILARITY_MIN = 0.7

_WRITTEN_BY_MODELS = frozenset(("discriminator",))
_DESCRIPTIVE_FORMATS = re.compile(
    r"decimal|fraction|binary|base64(url)?|password|(file-|directory-)?path|uuid\d|ipv\w+(any|interface|network)|ipvany"
)
"""Models write these formats, which nobody expects to be checked."""
_DRAFTS = ("draft-04", "draft-06", "draft-07", "2019-09", "2020-12")
_DRAFTS_WITH = {
    **dict.fromkeys(("const", "contains", "propertyNames"), _DRAFTS[1:]),
    **dict.fromkeys(("if", "then", "else"), _DRAFTS[2:]),
    **dict.fromkeys(("dependentRequired", "dependentSchemas", "minContains", "maxContains"), _DRAFTS[3:]),
    "prefixItems": _DRAFTS[4:],
}
_NEEDS_ONE_OF = {
    "if": ("then", "else"),
    **dict.fromkeys(("then", "else"), ("if",)),
    **dict.fromkeys(("minContains", "maxContains"), ("contains",)),
}
_CHECKED_TYPE = {
    **dict.fromkeys(("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"), "number"),
    **dict.fromkeys(("minLength", "maxLength", "pattern", "format"), "string"),
    **dict.fromkeys(("items", "prefixItems", "minItems", "maxItems", "contains"), "array"),
    **dict.fromkeys(("properties", "patternProperties", "additionalProperties", "propertyNames"), "object"),
    **dict.fromkeys(("required", "minProperties", "maxProperties", "dependentRequired", "dependentSchemas"), "object"),
    "dependencies": "object",
}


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


def ignored_keywords(document: dict[str, Any]) -> list[str]:
    """Returns a warning for each keyword of a valid schema that has no effect."""
    draft = next((name for name in _DRAFTS if name in document.get("$schema", "")), _DRAFTS[-1])
    warnings = []
    for subschema in Analysis(document).subschemas.values():
        for name in subschema:
            if cause := next(_causes(name, subschema, draft), None):
                warnings.append(f"{name[:100]!r} has no effect, because {cause}")
        if "format" in subschema and not _is_known_format(subschema["format"], document):
            warnings.append(f"the format {subschema['format'][:100]!r} is unknown, and has no effect; use 'pattern'")
    return list(dict.fromkeys(warnings))


def _causes(name: str, subschema: dict[str, Any], draft: str) -> Iterator[str]:
    """Yields why a keyword has no effect, with the way out."""
    if _unknown([name]) and name not in _WRITTEN_BY_MODELS:
        if meant := _meant_keyword(name, _SUGGESTED_SIMILARITY_MIN):
            yield f"it is no keyword; did you mean {meant!r}? Fields belong under 'properties'"
        yield "it is no keyword; fields belong under 'properties', and the name of a note begins with 'x-'"
    if name in KEYWORDS - {"$ref"} and "$ref" in subschema and draft in _DRAFTS[:3]:
        yield f"{draft} ignores everything beside '$ref'; put the '$ref' into an 'allOf'"
    if draft not in _DRAFTS_WITH.get(name, _DRAFTS):
        yield f"{draft} does not have it; remove '$schema' to use {_DRAFTS[-1]}"
    if name in _NEEDS_ONE_OF and subschema.keys().isdisjoint(_NEEDS_ONE_OF[name]):
        yield f"it needs {_NEEDS_ONE_OF[name][0]!r} beside it"
    if name == "additionalItems" and not isinstance(subschema.get("items"), list):
        yield "'items' is no list; use 'items'"
    if name in _CHECKED_TYPE and "type" in subschema:
        types = subschema["type"] if isinstance(subschema["type"], list) else [subschema["type"]]
        if _CHECKED_TYPE[name] not in ["number" if one == "integer" else one for one in types]:
            yield f"it checks only the type {_CHECKED_TYPE[name]}, not {' or '.join(types)}; move or remove it"


def _is_known_format(name: str, document: dict[str, Any]) -> bool:
    import jsonschema_rs

    probe = {key: document[key] for key in document.keys() & {"$schema"}} | {"format": name}
    try:
        jsonschema_rs.validator_for(probe, offline=True, validate_formats=True, ignore_unknown_formats=False)
    except jsonschema_rs.ValidationError:
        return bool(_DESCRIPTIVE_FORMATS.fullmatch(name))
    return True


def _unknown(names: Collection[str]) -> list[str]:
    return [name for name in names if name not in KEYWORDS | _OTHER_KEYWORDS and not name.startswith("x-")]


def _meant_keyword(name: str, similarity_min: float = _SIMILARITY_MIN) -> str | None:
    by_lower_case = {keyword.lower(): keyword for keyword in KEYWORDS} | _SHORT_FORMS
    for close in get_close_matches(name.lower(), by_lower_case, 1, similarity_min):
        return by_lower_case[close]
    return None
