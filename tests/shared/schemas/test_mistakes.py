"""Warnings about keywords that have no effect."""

from __future__ import annotations

import jsonschema_rs
import pytest

from zbroker.shared.schemas.mistakes import ignored_keywords

DRAFT_7 = {"$schema": "http://json-schema.org/draft-07/schema#"}


@pytest.mark.parametrize(
    ("document", "bad", "expected"),
    [
        ({"properties": {"c": {"tpye": "number"}}}, {"c": ""}, "did you mean 'type'"),
        ({"type": "object", "celsius": {"type": "number"}}, {"celsius": ""}, "under 'properties'"),
        (DRAFT_7 | {"definitions": {"n": {}}, "items": {"$ref": "#/definitions/n", "maximum": 3}}, [9], "beside"),
        (DRAFT_7 | {"prefixItems": [{"type": "string"}]}, [9], "does not have"),
        (DRAFT_7 | {"dependentRequired": {"a": ["b"]}}, {"a": 1}, "does not have"),
        ({"type": "array", "maxLength": 0}, [9], "only the type string"),
        ({"then": {"maximum": 3}}, 9, "needs 'if'"),
        ({"type": "array", "dependencies": {"a": ["b"]}}, [{"a": 1}], "only the type object"),
        ({"format": "e-mail"}, "", "is unknown"),
    ],
)
def test_a_keyword_that_lets_a_bad_value_pass_gets_a_warning(document, bad, expected):
    assert jsonschema_rs.is_valid(document, bad, validate_formats=True)
    (warning,) = ignored_keywords(document)
    assert expected in warning


def test_notes_and_keywords_with_an_effect_get_no_warning():
    fields = {"tpye": {"type": ["integer", "null"], "maximum": 3, "unit": "s", "x-own": 1}, "at": {"format": "date"}}
    assert ignored_keywords({"properties": fields}) == []
