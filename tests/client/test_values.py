"""Each reader gives a value the same meaning."""

import math

import msgspec
import pytest

from zbroker.client.records import Record
from zbroker.formats.csv_output import CsvWriter
from zbroker.formats.fields import DECODED_BYTES_MAX, FieldReader
from zbroker.formats.record_format import parse_json
from zbroker.formats.record_json import fields_of
from zbroker.operations.notify.messages import as_readable
from zbroker.protocol.messages import TopicSchema
from zbroker.streams.values import decoder

NUMBERS = TopicSchema('{"type": "number"}', "msgpack")
OBJECTS = TopicSchema('{"type": "object"}', "msgpack")
PLAIN_NUMBERS = [
    *((msgspec.msgpack.encode(number), NUMBERS, number) for number in (53, 0, 123, -17, 256, 21.5, 2**53 + 1)),
    (b"21.5", NUMBERS, 21.5),
    (b"\xef\xbb\xbf21.5", NUMBERS, 21.5),
    (b"5", OBJECTS, 5),
    (b"5", None, 5),
    (b"-21.5\r\n\0", None, -21.5),
]


def record_with(value):
    return Record("t", 0, 0, 0, None, value, ())


@pytest.mark.parametrize(("value", "schema", "number"), PLAIN_NUMBERS)
def test_a_plain_number_in_fields_filters_and_csv(value, schema, number):
    assert fields_of(value, schema) == {"_value": number}
    assert FieldReader().read(value, schema) == {"value": number}
    writer = CsvWriter((), pytest.fail, with_topic=False, mark=False, terminal=False, schema_of=lambda _: schema)
    assert writer([record_with(value)]).endswith(f",{number}\n".encode())


@pytest.mark.parametrize(("value", "schema", "number"), PLAIN_NUMBERS)
def test_a_plain_number_in_the_archive(value, schema, number):
    pytest.importorskip("pyarrow")
    from zbroker.data.archive.columns import Layout
    from zbroker.data.archive.conversion import Converter

    converter = Converter(Layout("t"), Layout("t").extended, {}, raw=True, schema=schema)
    (table,) = converter.tables([record_with(value)], 0)
    assert table.select(["_value", "_raw"]).to_pylist() == [{"_value": str(number), "_raw": value}]


@pytest.mark.parametrize(
    ("value", "kind", "cell"), [(b"5", "integer", 53), (b"-inf", "float", -math.inf), (b"ovf", "text", "ovf")]
)
def test_a_plain_value_in_sql(value, kind, cell):
    from zbroker.data.bridge.sql.rows import Column, Columns, Rules

    columns = Columns({"_value": Column(kind)}, Rules(63, 100, False), pytest.fail, schema_of=lambda _: NUMBERS)
    assert columns.row(record_with(value)).values["_value"] == cell


@pytest.mark.parametrize("value", [b'{"a": ovf}', b'{"a": 1}\r\n\0', b'{"a": "\xb0C"}', b'\xef\xbb\xbf{"a": -inf}\0'])
def test_a_stream_app_reads_the_json_of_devices(value):
    assert repr(decoder(dict, "json")(value)) == repr(fields_of(value))


def test_a_filter_finds_a_field_in_the_large_json_of_a_device():
    value = b'{"a": 1, "b": nan, "c": "%b"}\0' % (b"x" * DECODED_BYTES_MAX)
    assert FieldReader(["a"]).read(value) == {"a": 1}


@pytest.mark.parametrize(
    ("line", "schema", "stored"),
    [
        (b'{"value": 21.50, "timestamp": 17.0}', None, b"21.50"),
        (b'{"value": [true, 9007199254740993]}', None, b"[true,9007199254740993]"),
        (b'{"value": 5}', NUMBERS, b"\x05"),
        (b'{"value": 1.1, "value_text": "1.10"}', None, b"1.10"),
        (b'{"value": 2.2, "value_text": "1.10"}', None, b"2.2"),
        (b'{"value": 53, "value_text": "5"}', NUMBERS, b"5"),
        (b'{"value": 53, "value_text": "5"}', None, b"53"),
        (b'{"value": 256, "value_base64": "zQEA"}', None, b"256"),
        (b'{"value": "on", "value_base64": "om9u"}', None, b"on"),
    ],
)
def test_what_is_stored_for_a_json_record(line, schema, stored):
    assert parse_json(line, schema).value == stored


def test_an_alarm_shows_the_number_in_messagepack():
    assert [as_readable(record_with(b"5"), schema).value for schema in (NUMBERS, None)] == [b"53", b"5"]
