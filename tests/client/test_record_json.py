"""The one rule for a value's fields."""

import json
import math
import random
from datetime import UTC, datetime

import msgspec
import pytest

from zbroker.formats.fields import FieldReader
from zbroker.formats.record_json import fields_of, flatten, raw_object_in, raw_object_of

OBJECTS = [
    (b'{"a": 1, "b": NaN}', {"a": 1, "b": math.nan}),
    (b' {"a\\"" : [-Infinity], "b": {"c": "NaN"}}\n', {'a"': [-math.inf], "b": {"c": "NaN"}}),
    (b'\xef\xbb\xbf{"a": 1}', {"a": 1}),
    (b"\xef\xbb\xbf{}", {}),
    ('{"ä": 1}'.encode("utf-16"), {"ä": 1}),
    (b'{"\xb0C": 1}', {"\\xb0C": 1}),
    (rb'{"\ud800": "\ud83d\ude00 \\ud800"}', {"\\ud800": "😀 \\ud800"}),
    (b"\x81\xa1a\x01", {"a": 1}),
    (b'{"a": 36893488147419103233}\r\n\0\0', {"a": 2**65 + 1}),
    (
        b'{"nan":-nan,"b":ovf,"c":[-inf,INF,null,-1]}',
        {"nan": math.nan, "b": math.nan, "c": [-math.inf, math.inf, None, -1]},
    ),
    (b'{"a": "\\" inf", "b": inf}\0', {"a": '" inf', "b": math.inf}),
]
OTHER_VALUES = [
    (b"181.4\n", 181.4),
    (b"NaN", math.nan),
    (b'"on"', "on"),
    (b"[1]", [1]),
    (b"on", "on"),
    (b"007", "007"),
    (b"21.5\0", 21.5),
    (b"ovf\r\n", math.nan),
    (b"36893488147419103233", 2**65 + 1),
    (b"info", "info"),
    (b"INF", "INF"),
    (b"12\0\0", "12\0\0"),
    (b"5\0", "5\0"),
    (b'{"a": 1', '{"a": 1'),
    (b"\xff", "\\xff"),
    (b"[" * 5000, "[" * 5000),
]


def decoded(raw_fields):
    return {name: json.loads(bytes(raw)) for name, raw in raw_fields}


@pytest.mark.parametrize(("value", "fields"), OBJECTS)
def test_all_readers_find_the_same_fields(value, fields):
    assert repr(fields_of(value)) == repr(fields)
    assert repr(decoded(raw_object_of(value).items())) == repr(fields)
    assert repr(FieldReader().read(value)) == repr(fields)


@pytest.mark.parametrize(("value", "field"), OTHER_VALUES, ids=range(len(OTHER_VALUES)))
def test_a_value_that_is_no_object_is_one_field(value, field):
    assert repr(fields_of(value)) == repr({"_value": field})
    assert raw_object_of(value) is None
    assert repr(FieldReader(["_value"]).read(value)["_value"]) == repr(field)


def test_messagepack_gets_the_types_of_json_or_stays_whole():
    value = msgspec.msgpack.encode({"at": datetime(2026, 4, 3, tzinfo=UTC), "raw": b"\xff", "channels": {1: 2.5}})
    assert fields_of(value) == {"at": "2026-04-03T00:00:00+00:00", "raw": "\\xff", "channels": {"1": 2.5}}
    for whole in ({}, {1: 2}, {"a": {1: 2, "1": 3}}, {"a": msgspec.msgpack.Ext(1, b"x")}):
        assert list(fields_of(msgspec.msgpack.encode(whole))) == ["_value"]


def test_an_object_stays_whole_if_a_name_would_be_too_long():
    assert dict(flatten({"a": {"b": 1}, "c": {"ää": 2}}, name_max=5)) == {"a.b": 1, "c": {"ää": 2}}


def leaves(value):
    if not isinstance(value, dict):
        return [value]
    return [leaf for inner in value.values() for leaf in leaves(inner)]


def test_flatten_loses_no_value_whatever_the_names():
    chance = random.Random(1)

    def make_object(depth):
        names = chance.sample(["a", "b", "a.b", "b.a", "a.b.a", "", "."], chance.randrange(5))
        return {name: make_object(depth - 1) if depth and chance.random() < 0.6 else chance.random() for name in names}

    for _ in range(500):
        fields = make_object(3)
        flat = dict(flatten(fields))
        assert leaves(flat) == leaves(fields)
        assert decoded(flatten(raw_object_of(json.dumps(fields).encode()), raw_object_in)) == flat
