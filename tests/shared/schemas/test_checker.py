"""Which schemas are taken, which values fit them, and what follows from them."""

from __future__ import annotations

import datetime
import json
import random
import socket
import subprocess
import sys
import time

import msgspec
import pytest
from shared.schemas.readings import SCHEMA, reading, readings

from zbroker import InvalidSchema, TopicSchema
from zbroker.client.admin.schema_operations import topic_schema
from zbroker.shared.schemas import checker as checker_module
from zbroker.shared.schemas.checker import VALUE_BYTES_MAX, Checker
from zbroker.shared.schemas.fields import column_types, schema_fields
from zbroker.shared.schemas.inference import infer_schema


def checker(document, encoding="json"):
    return Checker(TopicSchema(json.dumps(document, separators=(",", ":")), encoding), is_node=True)


@pytest.mark.parametrize(
    ("value", "field", "cause"),
    [
        (reading(1, "n/a"), "celsius", '"n/a" is not of type "number"'),
        (b'{"celsius": 1}', "n", "it is missing"),
        (b'{"n": 1, "celsius": NaN}', "", "is not JSON"),
        (b'{"n": 1, "celsius": 1e999}', "celsius", "is not of type"),
        (b'{"n": 1, "note": "\xff"}', "", "is not JSON"),
        (b"", "", "is not JSON"),
        (b"[" * 50_000, "", "is not JSON"),
        (b"[" * 400 + b"]" * 400, "", "does not fit"),
        (reading(1) + b" " * VALUE_BYTES_MAX, "", "more than the 64 KiB"),
    ],
    ids=range(9),
)
def test_a_misfit_is_found_among_other_values_and_explained(value, field, cause):
    compiled = checker(SCHEMA)
    assert compiled.misfits([reading(0), value, reading(2)]) == [1]
    assert compiled.misfits([None, reading(0), value]) == [2]
    violation = compiled.explain(value)
    assert violation.field == field
    assert cause in violation.cause


def test_an_explanation_is_short_and_has_no_control_characters():
    value = json.dumps({"a\x1b[2J\n" * 100: "x" * 5000}).encode()
    sentence = str(checker({"additionalProperties": {"type": "number"}}).explain(value))
    assert sentence.isprintable()
    assert len(sentence) < 450
    assert sentence.endswith('is not of type "number"')


def test_alternatives_keep_their_meaning():
    one_of = [{"type": "integer"}, {"minimum": 10}]
    compiled = checker({"oneOf": one_of, "anyOf": [{"type": "number"}], "allOf": [{"maximum": 50}]})
    assert compiled.misfits([b"1", b"10.5", b"11", b"1.5", b'"a"', b"50.5"]) == [2, 3, 4, 5]


class Oven(msgspec.Struct):
    celsius: float | None
    door: bool = False


class Reading(msgspec.Struct):
    at: datetime.datetime
    raw: bytes
    oven: Oven | None
    counts: dict[int, int] = {}


def test_a_struct_is_the_schema_of_what_msgspec_writes():
    value = Reading(datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC), b"\xff", Oven(None), {1: 2})
    wrong = msgspec.structs.replace(value, oven=Oven("n/a"))
    for encoding, encode in (("json", msgspec.json.encode), ("msgpack", msgspec.msgpack.encode)):
        schema = topic_schema(Reading, encoding)
        assert Checker(schema).misfits([encode(value), encode(wrong), b"\xc1"]) == [1, 2]
        assert Checker(schema).explain(encode(wrong)).field == "oven"
    assert column_types(schema) == {
        "at": "text",
        "raw": "text",
        "oven": "json",
        "oven.celsius": "float",
        "oven.door": "boolean",
        "counts": "json",
    }


@pytest.mark.tools
def test_a_pydantic_model_is_a_schema():
    import pydantic

    class Model(pydantic.BaseModel):
        at: datetime.datetime
        celsius: float | None = pydantic.Field(None, ge=-273, title="Oven", json_schema_extra={"unit": "°C"})

    schema = topic_schema(Model, "json")
    values = [b'{"at": "2026-01-01T00:00:00Z"}', b'{"at": "now"}', b'{"at": "2026-01-01T00:00:00Z", "celsius": -300}']
    assert Checker(schema).misfits(values) == [1, 2]
    assert schema_fields(schema) == {"at": ("time", False, "At", ""), "celsius": ("float", True, "Oven", "°C")}


def doubling(levels):
    definitions = {f"d{n}": {"allOf": [{"$ref": f"#/$defs/d{n + 1}"}] * 2} for n in range(levels)}
    return {"$ref": "#/$defs/d0", "$defs": definitions | {f"d{levels}": {}}}


@pytest.mark.parametrize(
    ("document", "cause"),
    [
        ([], "a JSON object"),
        ({"type": "nmber"}, "the types are"),
        ({"properties": 5}, "not a valid JSON Schema"),
        ({"description": "x" * 40_000}, "make the schema smaller"),
        ({"items": {"$ref": "#"}}, "none of the schema's own"),
        ({"$ref": "#/$defs/a", "$defs": {"a": {"items": {"$ref": "#/$defs/a"}}}}, "recursive"),
        (doubling(12), "subschemas"),
        ({"uniqueItems": True}, "too long"),
        ({"unevaluatedProperties": False}, "additionalProperties"),
        ({"format": "regex"}, "too long"),
        ({"enum": [[1]]}, "too long"),
        ({"items": {"$id": "a"}}, "only the whole schema"),
        ({"pattern": r"(a)\1"}, "backreferences"),
        ({"pattern": "((a{1,50}){1,50}){1,50}"}, "too large"),
        ({"type": [10**20 + n for n in range(1000)]}, "huge or tiny"),
    ],
    ids=range(15),
)
def test_a_schema_is_refused_with_its_cause(document, cause):
    with pytest.raises(InvalidSchema, match=cause):
        checker(document)


@pytest.mark.parametrize("has_own_checks", [True, False])
def test_a_schema_reads_no_file_and_no_url(tmp_path, monkeypatch, has_own_checks):
    """Without zbroker's own checks, the library's option has to hold."""
    if not has_own_checks:
        monkeypatch.setattr("zbroker.shared.schemas.cost.resolve", lambda *_: True)
    file = tmp_path / "number.json"
    file.write_text('{"type": "number"}')
    with socket.create_server(("127.0.0.1", 0)) as server:
        for place in (file.as_uri(), f"http://127.0.0.1:{server.getsockname()[1]}/number.json"):
            base = place.removesuffix("number.json")
            for document in (
                {"$ref": place},
                {"$schema": place},
                {"$id": base, "$ref": "number.json"},
                {"$defs": {"unused": {"$ref": place}}},
            ):
                with pytest.raises(InvalidSchema):
                    checker(document)
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()


def array_of(item, size=VALUE_BYTES_MAX):
    return b"[" + b",".join([item] * ((size - 2) // (len(item) + 1))) + b"]"


COSTLY = [
    ({"items": {"not": {"enum": [n + 2.5 for n in range(100)]}}}, array_of(b"1")),
    ({"items": {"multipleOf": 1e-300}}, array_of(b"1")),
    ({"items": {"not": {"multipleOf": 0.7}}}, array_of(b"1e300")),
    ({"items": {"anyOf": [{"type": "null"}] * 99 + [{}]}}, array_of(b"1")),
    ({"not": {"pattern": "[ab]*a[ab]{200}c"}}, b'"%b"' % bytes(random.Random(1).choices(b"ab", k=60_000))),
]
SLOW_TO_READ_OR_EXPLAIN = [
    ({}, array_of(b"1e300")),
    ({}, array_of(b"1e300", 6000)),
    ({"type": "null"}, array_of(b"[]")),
    ({"anyOf": [{"items": {"type": "null"}}, {"type": "null"}]}, array_of(b"[]")),
    ({"pattern": "^(a+)+$"}, b'"%b!"' % (b"a" * 5000)),
]


@pytest.mark.parametrize(("document", "value"), COSTLY, ids=range(len(COSTLY)))
def test_a_value_that_would_take_too_long_is_a_misfit(document, value):
    assert "too long to check" in checker(document).explain(value).cause


def test_a_large_ordinary_value_fits():
    samples = {"items": {"type": "number", "minimum": 0, "maximum": 100}}
    document = {"properties": {"id": {"pattern": "^[0-9a-f]{8}(-[0-9a-f]{4}){3}$"}, "samples": samples}}
    value = b'{"id": "0123abcd-0000-1111-2222", "samples": %b}' % array_of(b"21.125", 64_000)
    assert checker(document).misfits([value]) == []


@pytest.mark.timed
def test_no_value_takes_50_ms():
    def least_time(call, argument):
        times = []
        for _ in range(5):
            began = time.thread_time()
            call(argument)
            times.append(time.thread_time() - began)
        return min(times)

    for document, value in COSTLY + SLOW_TO_READ_OR_EXPLAIN:
        compiled = checker(document)
        assert least_time(compiled.misfits, [value]) < 0.05, document
        assert least_time(compiled.explain, value) < 0.05, document


@pytest.mark.processes
def test_nothing_imports_the_library_before_there_is_a_schema():
    modules = f"zbroker.node.run, zbroker.client.admin.admin, zbroker.streams.app, {checker_module.__name__}"
    program = f"import sys, {modules}; sys.exit('jsonschema_rs' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_an_inferred_schema_takes_rare_types_for_mistakes():
    values = [*readings(0, 300), b"garbage", b'{"n": 1, "celsius": null, "at": "2026-01-01T00:00:00Z", "tags": ["a"]}']
    document = infer_schema(values, "json")
    assert document["required"] == ["n", "celsius"]
    assert document["properties"] == {
        "n": {"type": "integer"},
        "celsius": {"type": ["number", "null"]},
        "at": {"type": "string", "format": "date-time"},
        "tags": {"type": "array", "items": {"type": "string"}},
    }
    assert checker(document).misfits(values) == [37, 137, 237, 300]
    assert infer_schema([b"20", b"21"], "json")["type"] == "number"
    with pytest.raises(InvalidSchema, match="another encoding"):
        infer_schema([msgspec.msgpack.encode({"a": 1})], "json")


@pytest.mark.slow
def test_an_inferred_schema_stays_within_the_limits():
    value = json.dumps({f"a{n}": {f"b{m}": 1 for m in range(50)} for n in range(50)}).encode()
    document = infer_schema([value], "json")
    assert document["properties"]["a0"] == {"type": "object"}


def test_plain_values_have_one_column():
    assert column_types(TopicSchema('{"type": "number"}')) == {"_value": "float"}
    assert column_types(None) == {}
