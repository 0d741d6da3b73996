"""Schema files and values as people and other tools write them."""

from __future__ import annotations

import itertools
import json

import jsonschema_rs
import pytest

from zbroker import InvalidSchema, TopicSchema
from zbroker.client.admin.schema_operations import topic_schema
from zbroker.node.config.schema_file import parse_schema
from zbroker.shared.schemas.checker import Checker
from zbroker.shared.schemas.fields import column_types
from zbroker.shared.schemas.typed_decoder import typed_decoder


def test_yaml_has_no_surprising_scalars():
    text = "on: [on, no, 010, 1:30, 2026-01-01, 1e3, -1.5, 7, true, null]\n404: &a {x: 1}\nb: {<<: *a, x: 2}"
    scalars = ["on", "no", "010", "1:30", "2026-01-01", 1000.0, -1.5, 7, True, None]
    assert parse_schema(text, is_json=False) == {"on": scalars, "404": {"x": 1}, "b": {"x": 2}}


@pytest.mark.parametrize(
    ("text", "said"),
    [('{"type": "number", "type": "string"}', "twice"), ("type: a\ntype: b", "twice"), ('{"const": NaN}', "NaN")],
)
def test_a_file_that_would_be_misread_is_refused(text, said):
    with pytest.raises(ValueError, match=said):
        parse_schema(text, is_json=False)


@pytest.mark.parametrize(
    ("document", "said"),
    [
        ({"sensor": "a", "celsius": 1.5}, "would check nothing"),
        ({"schemaType": "JSON", "schema": '{"type": "object"}'}, "under 'schema'"),
        ({"type": "object", "require": ["a"]}, "write 'required'"),
        ({"properties": {"a": {"Type": "number"}}}, "write 'type'"),
        ({"properties": {"a": {"max": 5}}}, "write 'maximum'"),
        ({"format": "datetime"}, "write 'date-time'"),
        ({"type": ["number", None]}, "'null' in quotes"),
    ],
)
def test_a_schema_that_would_not_check_what_was_meant_is_refused(document, said):
    with pytest.raises(InvalidSchema, match=said):
        topic_schema(document, "json")


def test_notes_and_fields_may_have_any_name():
    notes = {"x-max": 1, "example": 1, "units": "K", "discriminator": {}, "connect.index": 0, "nullable": False}
    topic_schema({"properties": {"max": {"type": "number", **notes}}}, "json")
    topic_schema({"title": "Anything"}, "json")


@pytest.mark.parametrize(("prefix", "said"), [(b"\xef\xbb\xbf", "byte order mark"), (b"\0\0\0\0\7", "registry")])
def test_an_invisible_prefix_is_named(prefix, said):
    assert said in Checker(TopicSchema("{}")).explain(prefix + b"{}").cause


def test_a_column_ignores_what_draft_7_ignores():
    document = {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "properties": {"a": {"$ref": "#/definitions/a", "type": "integer"}},
        "definitions": {"a": {"type": "number"}},
    }
    assert column_types(TopicSchema(json.dumps(document))) == {"a": "float"}


def test_decimal_steps_are_exact():
    checker = Checker(TopicSchema('{"multipleOf": 0.01}'))
    assert checker.misfits([b"1.11", b"300.52", b"1.115", b"1" + b"0" * 400]) == [2]


@pytest.mark.slow
def test_the_quick_check_takes_nothing_that_the_library_refuses():
    types = ["null", "boolean", "integer", "number", "string", "object", ["integer", "number"], ["string", "null"]]
    limits = [{}, {"minimum": 1}, {"maximum": 0.5}, {"exclusiveMinimum": 0}, {"exclusiveMaximum": 1}]
    limits += [{"maximum": 2**53}, {"minLength": 2}, {"maxLength": 1}, {"enum": ["a"]}, {"required": ["x"]}]
    plain = [{"type": kind, **limit} for kind, limit in itertools.product(types, limits)]
    texts = ["null", "true", "0", "-0.0", "1", "1.0", "0.5", "-1", "1e999", str(2**53 + 1), "9" * 30, "-" + "9" * 30]
    texts += ['"1"', '"a"', '"é"', '"\\ud83d\\ude00"', '"ab"', "[]", "{}", '{"x":1}', '1,"a":"a"', '1,"b":1e999']
    values = [b"{}", b"[]", *(f'{{"a":{text}}}'.encode() for text in texts)]
    taken = 0
    for field in (*plain, *({"anyOf": [one, {"type": "null"}]} for one in plain)):
        document = {"type": "object", "properties": {"a": field}, "required": ["a"], "additionalProperties": False}
        decode = typed_decoder(document)
        validator = jsonschema_rs.validator_for(document, offline=True)
        for value in values if decode else ():
            try:
                decode(value)
            except ValueError:
                continue
            taken += 1
            assert validator.is_valid(json.loads(value)), (field, value)
    assert taken > 300


def test_what_the_quick_check_does_not_take_may_fit():
    checker = Checker(TopicSchema('{"type": "object", "properties": {"n": {"type": "integer"}}}'))
    assert checker.misfits([b'{"n": 1.0}', b'{"n": 1, "more": 2}', b'{"n": 1.5}', b'{"more": "\xff"}']) == [2, 3]
