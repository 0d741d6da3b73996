"""What a Protobuf value decodes to, and which descriptor sets make a schema."""

import json
import math
import random
import struct
import subprocess
import sys

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from support.protobuf import OVEN_FILE, OVEN_SCHEMA, OVENS, descriptor_set, encoded, oven
from support.tools import need

from zbroker.errors import ConfigError, InvalidSchema
from zbroker.shared.schemas.fields import column_types, protobuf_types
from zbroker.shared.schemas.protobuf import decoder_of, protobuf_schema

ZEROS = {"name": "", "celsius": 0.0, "cycles": 0, "state": "OFF", "zones": []}
ENUM = 'enum_type { name: "E" value { name: "A" number: 0 } value { name: "B" number: 1 } }'
OF_ENUM = 'type: TYPE_ENUM type_name: ".E"'
IMPORTS = 'dependency: ["google/protobuf/struct.proto", "google/protobuf/wrappers.proto"]'


def set_with(field, syntax="proto3", inside="", name="x"):
    """Returns a descriptor set whose message `M` has one field."""
    message = f'message_type {{ name: "M" field {{ name: "{name}" number: 1 {field} }} {inside} }}'
    return descriptor_set(f'name: "m.proto" syntax: "{syntax}" {IMPORTS} {ENUM} {message}')


def decoded(descriptors, value):
    """Decodes bytes, or a message in the text format."""
    value = value if isinstance(value, bytes) else encoded(descriptors, "M", value)
    return decoder_of(protobuf_schema(descriptors, "M")).decode(value)


def of_message(name):
    return f'type: TYPE_MESSAGE type_name: ".{name}"'


def map_of(key, value, syntax="proto3"):
    fields = f'field {{ name: "key" number: 1 type: {key} }} field {{ name: "value" number: 2 {value} }}'
    entry = f'nested_type {{ name: "XEntry" options {{ map_entry: true }} {fields} }}'
    return set_with(f"label: LABEL_REPEATED {of_message('M.XEntry')}", syntax, entry)


def test_zeros_are_values_and_an_unset_message_is_absent():
    decode = decoder_of(OVEN_SCHEMA).decode
    assert decode(b"") == ZEROS
    assert decode(oven("door {} at {}")) == ZEROS | {"door": {"open": False}, "at": "1970-01-01T00:00:00Z"}


@pytest.mark.parametrize(
    ("field", "text", "expected", "column"),
    [
        ("type: TYPE_INT64", f"x: {-(2**63)}", -(2**63), "integer"),
        ("type: TYPE_UINT64", f"x: {2**64 - 1}", 2**64 - 1, "integer"),
        ("type: TYPE_SINT32", "x: -5", -5, "integer"),
        ("type: TYPE_FLOAT", "x: 21.1", 21.1, "float"),
        ("type: TYPE_FLOAT", "x: 3.4028234e38", 3.4028235e38, "float"),
        ("type: TYPE_DOUBLE", "x: 21.100000381469727", 21.100000381469727, "float"),
        ("type: TYPE_BOOL", "", False, "boolean"),
        ("type: TYPE_STRING", 'x: "°C"', "°C", "text"),
        ("type: TYPE_BYTES", r'x: "\377\000"', "/wA=", "text"),
        (OF_ENUM, "x: B", "B", "text"),
        (OF_ENUM, "x: -7", "-7", "text"),
        (f"{OF_ENUM} label: LABEL_REPEATED", "x: [B, 9, A]", ["B", "9", "A"], "json"),
        (of_message("google.protobuf.DoubleValue"), "x {}", 0.0, "float"),
        (of_message("google.protobuf.Value"), "x { null_value: NULL_VALUE }", None, None),
        (
            of_message("google.protobuf.Struct"),
            'x { fields { key: "a" value { list_value { values { number_value: 0 } values { bool_value: true } } } } }',
            {"a": [0.0, True]},
            "json",
        ),
        (of_message("M"), "x { x {} }", {"x": {}}, "json"),
    ],
)
def test_each_type_has_its_value_and_its_column(field, text, expected, column):
    descriptors = set_with(field)
    assert repr(decoded(descriptors, text)) == repr({"x": expected})
    assert column_types(protobuf_schema(descriptors, "M")).get("x") == column


def test_a_timestamp_is_a_time_with_all_its_digits():
    decode = decoder_of(OVEN_SCHEMA).decode
    assert decode(oven("at { seconds: 1700000000 nanos: 1 }"))["at"] == "2023-11-14T22:13:20.000000001Z"
    assert decode(oven("at { seconds: -1 nanos: 500000000 }"))["at"] == "1969-12-31T23:59:59.500Z"
    assert column_types(OVEN_SCHEMA)["at"] == "time"
    assert column_types(OVEN_SCHEMA)["door.open"] == "boolean"


def test_every_float_keeps_its_bits():
    chance = random.Random(1)
    for bits in (chance.randbytes(4) for _ in range(2000)):
        number = decoder_of(OVEN_SCHEMA).decode(b"\x15" + bits)["celsius"]
        assert math.isnan(number) or struct.pack("<f", number) == bits


def test_json_has_nan_and_infinity():
    text = decoder_of(OVEN_SCHEMA).as_json(oven('name: "°" celsius: nan zones: [inf, -inf]'))
    assert text.decode() == '{"name":"°","celsius":NaN,"cycles":0,"state":"OFF","zones":[Infinity,-Infinity]}'
    assert json.loads(decoder_of(OVEN_SCHEMA).as_json(oven(f"cycles: {2**53 + 1}")))["cycles"] == 2**53 + 1


def test_a_map_is_an_object_in_the_order_of_its_keys():
    numbers = map_of("TYPE_INT32", OF_ENUM)
    assert repr(decoded(numbers, "x { key: 10 value: B } x { key: 9 }")) == repr({"x": {"9": "A", "10": "B"}})
    assert decoded(numbers, "") == {"x": {}}
    assert decoded(map_of("TYPE_BOOL", of_message("M")), "x { key: true value {} }") == {"x": {"true": {"x": {}}}}
    assert decoded(map_of("TYPE_STRING", "type: TYPE_INT32"), 'x { key: "A" }') == {"x": {"A": 0}}


@pytest.mark.parametrize("optional", ["", "proto3_optional: true"])
def test_an_optional_or_oneof_field_tells_zero_from_unset(optional):
    descriptors = set_with(f"type: TYPE_INT32 oneof_index: 0 {optional}", inside='oneof_decl { name: "_x" }')
    assert (decoded(descriptors, "x: 0"), decoded(descriptors, "")) == ({"x": 0}, {})


@pytest.mark.parametrize(
    ("field", "value", "expected"),
    [
        ("type: TYPE_INT32", b"", {}),
        ("type: TYPE_INT32", b"\x08\x00", {"x": 0}),
        ('type: TYPE_INT32 default_value: "0"', b"", {"x": 0}),
        (f'{OF_ENUM} default_value: "B"', b"", {"x": "B"}),
        (f'{OF_ENUM} default_value: "B"', b"\x08\x07", {"x": "7"}),
        (f"{OF_ENUM} label: LABEL_REPEATED", b"\x08\x07\x08\x01", {"x": ["7", "B"]}),
        ("type: TYPE_STRING", b"\x0a\x02\xb0C", {"x": r"\xb0C"}),
    ],
)
def test_proto2(field, value, expected):
    assert decoded(set_with(field, "proto2"), value) == expected


def test_a_missing_required_field_is_a_misfit():
    with pytest.raises(ValueError, match="lacks the required field x"):
        decoded(set_with("type: TYPE_INT32 label: LABEL_REQUIRED", "proto2"), b"")


@pytest.mark.parametrize("name", ["from", "HasField", "ListFields", "DESCRIPTOR", "Clear", "FromString", "Extensions"])
def test_a_field_may_have_the_name_of_a_keyword_or_a_method(name):
    assert decoded(set_with("type: TYPE_INT32", "proto2", name=name), b"\x08\x05") == {name: 5}
    assert decoded(set_with("type: TYPE_INT32", name=name), b"\x10\x05") == {name: 0}


def test_a_newer_message_with_added_fields_still_reads():
    added = b"\xa0\x01\x05"  # field 20
    assert decoder_of(OVEN_SCHEMA).decode(oven("cycles: 3") + added) == ZEROS | {"cycles": 3}
    assert decoder_of(OVEN_SCHEMA).decode(added) == ZEROS


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (b"55.49", "it is text"),
        (b'{"celsius": 21}', "it is JSON"),
        (oven('name: "abc"')[:-1], "it does not parse"),
        (b"\x00\x00\x00\x00\x01\x00" + oven("cycles: 1"), "it does not parse"),
        (b"\x0a\x01\xff", "it does not parse"),
        (b"\x10\x05", "its field 2 does not have the type of celsius"),
        (b"\x42\x02\x0a\x00", "its field 1 does not have the type of open"),
        (oven("at { seconds: 1700000000000 }"), "its Timestamp of 1700000000000 s and 0 ns is out of range"),
    ],
)
def test_a_misfit_says_why(value, cause):
    with pytest.raises(ValueError, match=f"^the value is no Protobuf message plant.Oven: {cause}$"):
        decoder_of(OVEN_SCHEMA).as_json(value)


@pytest.mark.slow
def test_damaged_values_give_json_or_a_value_error():
    chance = random.Random(2)
    whole = oven('name: "a" celsius: 1 cycles: 2 state: HEATING at { seconds: 5 } door { open: true } zones: [1]')
    outcomes = set()
    for _ in range(3000):
        value = bytearray(whole)
        value[chance.randrange(len(value))] = chance.randrange(256)
        try:
            text = decoder_of(OVEN_SCHEMA).as_json(bytes(value))
        except ValueError:
            outcomes.add("misfit")
        else:
            outcomes.add(json.loads(text).keys() >= ZEROS.keys())
    assert outcomes == {"misfit", True}


# Descriptor sets ----------------------------------------------------------------------------------


def test_a_schema_keeps_only_what_its_message_uses():
    unused = 'message_type { name: "Unused" } service { name: "S" } options { java_package: "com.example" }'
    comments = 'source_code_info { location { leading_comments: "An oven." } }'
    assert protobuf_schema(descriptor_set(f"{OVEN_FILE} {unused} {comments}"), "Oven") == OVEN_SCHEMA
    assert protobuf_schema(OVEN_SCHEMA.descriptors, ".plant.Oven") == OVEN_SCHEMA
    assert b"Timestamp" not in protobuf_schema(OVENS, "Door").descriptors


def test_the_only_message_needs_no_name():
    assert protobuf_schema(set_with("type: TYPE_BOOL"), None).message == "M"


def test_a_message_with_a_vast_tree_of_types_gets_columns_for_its_upper_levels():
    def level(number):
        kind = of_message(f"L{number + 1}") if number < 9 else "type: TYPE_BOOL"
        fields = "".join(f'field {{ name: "f{each}" number: {each} {kind} }}' for each in range(1, 13))
        return f'message_type {{ name: "L{number}" {fields} }}'

    schema = protobuf_schema(descriptor_set('name: "l.proto" ' + "".join(map(level, range(10)))), "L0")
    assert len(column_types(schema)) == 12 + 12 * 12


WITHOUT_IMPORTS = FileDescriptorSet(file=FileDescriptorSet.FromString(OVENS).file[1:]).SerializeToString()


@pytest.mark.parametrize(
    ("data", "message", "problem"),
    [
        (
            b'// ovens\nsyntax = "proto3";\nmessage Oven {}',
            "Oven",
            "source of a .proto file.*`protoc --include_imports",
        ),
        (b"", "Oven", "no descriptor set.*`protoc --include_imports"),
        (b'{"type": "object"}', None, "a JSON Schema needs the encoding json"),
        (WITHOUT_IMPORTS, "Oven", "lacks google/protobuf/timestamp.proto, which oven.proto imports.*--include_imports"),
        (OVENS, "plant.oven", "no message named 'plant.oven'; .*--message.*: plant.Door, plant.Oven$"),
        (OVENS, None, "several messages; .*--message.*: plant.Door, plant.Oven$"),
        (descriptor_set(f'name: "e.proto" {ENUM}'), None, "has no message; give protoc"),
        (set_with(of_message("Missing")), "M", "is faulty .*Missing"),
        (set_with("type: TYPE_BOOL", name="x" * 33_000), "M", "a topic takes 32,768"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_a_wrong_file_or_name_gets_a_way_out(data, message, problem):
    with pytest.raises(InvalidSchema, match=problem):
        protobuf_schema(data, message)


def test_a_missing_extra_gets_its_command(monkeypatch):
    monkeypatch.setitem(sys.modules, "google.protobuf.descriptor", None)
    decoder_of.cache_clear()
    for call in (lambda: protobuf_schema(OVENS, "Oven"), lambda: decoder_of(OVEN_SCHEMA)):
        with pytest.raises(ConfigError, match=r"needs the extra `protobuf`; install it with `.*pip install.*protobuf"):
            call()


def test_what_protoc_writes_for_public_imports_options_and_groups(tmp_path):
    files = {
        "units": 'syntax = "proto3"; package u; message Outer { string unused = 1; enum Unit { C = 0; F = 1; } }',
        "common": 'syntax = "proto2"; import public "units.proto"; import "google/protobuf/descriptor.proto";'
        "extend google.protobuf.FieldOptions { optional int32 max_size = 1010; }",
        "kiln": 'syntax = "proto2"; import "common.proto"; message Kiln { optional u.Outer.Unit unit_of = 1 '
        "[(max_size) = 4]; repeated group Zone = 2 { required sint32 celsius = 3; } extensions 100 to max; }",
    }
    for name, text in files.items():
        (tmp_path / f"{name}.proto").write_text(text)
    options = ["--include_imports", "--include_source_info", "--descriptor_set_out=kiln.desc"]
    subprocess.run([need("protoc"), *options, "kiln.proto"], cwd=tmp_path, check=True)
    schema = protobuf_schema((tmp_path / "kiln.desc").read_bytes(), "Kiln")
    assert decoder_of(schema).decode(b"\x08\x01\x13\x18\x01\x14") == {"unit_of": "F", "zone": [{"celsius": -1}]}
    assert len(schema.descriptors) < 250


TRIP_FILE = """
    name: "trip.proto"
    message_type {
        name: "M" field { name: "route" number: 1 type: TYPE_STRING } extension_range { start: 10 end: 99 }
    }
"""
TRIPS = descriptor_set(
    TRIP_FILE,
    f"""
    name: "city.proto" dependency: ["trip.proto", "google/protobuf/timestamp.proto"] {ENUM}
    message_type {{ name: "Train" field {{ name: "serial" number: 1 type: TYPE_FIXED64 }} }}
    message_type {{ name: "Scope" extension {{ name: "track" number: 10 {OF_ENUM} extendee: ".M" }} }}
    extension {{ name: "train" number: 11 {of_message("Train")} extendee: ".M" }}
    extension {{ name: "next" number: 12 {of_message("M")} extendee: ".M" }}
    extension {{ name: "cars" number: 13 label: LABEL_REPEATED type: TYPE_UINT64 extendee: ".M" }}
    extension {{ name: "seats" number: 14 type: TYPE_INT32 default_value: "40" extendee: ".M" }}
    extension {{ name: "left" number: 15 {of_message("google.protobuf.Timestamp")} extendee: ".M" }}
    """,
    """name: "bus.proto" package: "bus" dependency: "trip.proto"
    extension { name: "route" number: 20 type: TYPE_INT32 extendee: ".M" }""",
)
UNSET = {"cars": [], "seats": 40}


@pytest.mark.parametrize(
    ("value", "fields"),
    [
        ("", {}),
        ("[train] { serial: 7 } [cars]: [1, 2] [seats]: 0", {"train": {"serial": 7}, "cars": [1, 2], "seats": 0}),
        ("[next] { [Scope.track]: B }", {"next": UNSET | {"track": "B"}}),
        ('route: "red" [bus.route]: 5', {"route": "red", "route_20": 5}),
        ("[left] {}", {"left": "1970-01-01T00:00:00Z"}),
        (b"\x50\x07", {"track": "7"}),
    ],
)
def test_extensions_are_fields(value, fields):
    assert decoded(TRIPS, value) == UNSET | fields


def test_extensions_have_types():
    schema = protobuf_schema(TRIPS, "M")
    assert protobuf_schema(schema.descriptors, "M") == schema
    assert column_types(schema).items() >= {"route": "text", "route_20": "integer", "train.serial": "integer"}.items()
    assert protobuf_types(schema) == {"train.serial": "unsigned", "left": "timestamp"}
    with pytest.raises(ValueError, match="field 11 does not have the type of train"):
        decoded(TRIPS, b"\x58\x01")


def test_room_for_extensions_does_not_change_a_stored_schema():
    without_room = descriptor_set(TRIP_FILE.replace("extension_range { start: 10 end: 99 }", ""))
    assert protobuf_schema(descriptor_set(TRIP_FILE), "M") == protobuf_schema(without_room, "M")


def test_only_single_numbers_of_64_bits_are_unsigned():
    def types(field):
        return protobuf_types(protobuf_schema(set_with(field), "M"))

    assert types("type: TYPE_UINT64") == types(of_message("google.protobuf.UInt64Value")) == {"x": "unsigned"}
    assert types("type: TYPE_UINT32") == types("label: LABEL_REPEATED type: TYPE_UINT64") == {}
