"""Records as columns: types that never change, and values that do not fit them."""

from __future__ import annotations

import json

import msgspec
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zbroker import Record
from zbroker.data.archive import columns, conversion
from zbroker.data.archive.columns import Layout, choose_type
from zbroker.data.archive.conversion import Converter
from zbroker.data.archive.file_writer import with_schema
from zbroker.data.bridge.parquet.schedule import Limits
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source


def new_converter():
    converter = Converter(Layout("t"), lambda types: converter.layout.extended(types), {}, raw=False)
    return converter


def rows_of(converter, *values):
    records = [Record("t", 0, offset, 0, None, value, ()) for offset, value in enumerate(values)]
    tables = list(converter.tables(records, 1))
    table = pa.concat_tables(with_schema(one, converter.layout.schema(raw=False)) for one in tables)
    names = [*(column.name for column in converter.layout.columns), "_misfits"]
    return [{name: cell for name, cell in row.items() if cell is not None} for row in table.select(names).to_pylist()]


@pytest.mark.parametrize(
    ("first", "later", "expected"),
    [
        (b"10", b"10.5", {"v": 10.5}),
        (b"10", b'"n/a"', {"_misfits": '{"v":"n/a"}'}),
        (b"10", b"true", {"_misfits": '{"v":true}'}),
        (b"10", b"9007199254740993", {"_misfits": '{"v":9007199254740993}'}),
        (b"10", b"1e999", {"_misfits": '{"v":1e999}'}),
        (b"10", b"-Infinity", {"v": float("-inf")}),
        (b"9007199254740993", b"9007199254740995", {"v": 9007199254740995}),
        (b"9007199254740993", b"0.5", {"_misfits": '{"v":0.5}'}),
        (b'"on"', b"7", {"_misfits": '{"v":7}'}),
        (b"[1]", b'{"a": 1.50}', {"v": '{"a": 1.50}'}),
        (b"[1]", b"2", {"_misfits": '{"v":2}'}),
        (b"null", b"false", {"v": False}),
    ],
)
def test_a_later_value_fits_unchanged_or_is_kept_as_a_misfit(first, later, expected):
    converter = new_converter()
    rows_of(converter, b'{"v": %s}' % first)
    assert rows_of(converter, b'{"v": %s}' % later) == [expected]
    assert converter.misfits.total() == list(expected).count("_misfits")


def test_one_odd_first_value_does_not_choose_the_type():
    assert choose_type([b'"n/a"', b"1"]) == "double"
    assert choose_type([b'"a"', b'"b"', b"1"]) == "text"
    assert choose_type([b"1.5"], declared="text") == "text"


def test_names_that_readers_would_confuse_get_other_columns():
    value = {"Big": 1, "big": 2, "big_2": 3, "_raw": 4, "_KEY": 5, "_key": 6, "": 7, "a\0": 8, "_value": 9}
    names = ["Big", "big_2", "big_2_2", "value._raw", "value._KEY", "value._key_2", "value.", "a\\0", "value._value"]
    converter = new_converter()
    for _ in range(2):
        assert rows_of(converter, json.dumps(value).encode()) == [dict(zip(names, range(1, 10), strict=True))]


def test_values_that_are_no_json_objects():
    packed = msgspec.msgpack.encode({"a": 1})
    assert rows_of(new_converter(), b"21.5", b"on", b"\xff", None, packed) == [
        {"_value": "21.5"},
        {"_value": "on"},
        {"_value": "\\xff"},
        {},
        {"_value": "\\x81\\xa1a\x01", "a": 1.0},
    ]


def test_fields_beyond_the_limit_are_kept_and_wide_tables_are_cut(monkeypatch):
    monkeypatch.setattr(columns, "COLUMNS_MAX", 2)
    monkeypatch.setattr(conversion, "CELLS_MAX", 12)
    assert rows_of(new_converter(), *(b'{"f%d": %d}' % (number, number) for number in range(5))) == [
        {"f0": 0},
        {"f1": 1},
        *({"_misfits": f'{{"f{number}":{number}}}'} for number in (2, 3, 4)),
    ]


scalars = st.none() | st.booleans() | st.integers(-(2**65), 2**65) | st.floats(allow_nan=False) | st.text(max_size=3)
objects = st.dictionaries(st.sampled_from(["a", "A", "b", '"', "_key"]), scalars | st.lists(scalars, max_size=2))


@settings(max_examples=40)
@given(st.lists(objects, min_size=1, max_size=6))
def test_the_fast_and_the_slow_path_agree(values):
    encoded = [json.dumps(value).encode() for value in values]
    converter = new_converter()
    slow = rows_of(converter, *encoded)
    fast = rows_of(converter, *encoded)
    for row in (*slow, *fast):
        row["_misfits"] = json.loads(row.get("_misfits", "{}"))
    assert slow == fast
    for row, value in zip(fast, values, strict=True):
        assert len(row) - 1 + len(row["_misfits"]) == sum(cell is not None for cell in value.values())


def test_a_file_is_due_long_before_retention_or_compaction_takes_its_records():
    settings = {"cleanup": "delete", "retention": "7d", "retention_size": "unlimited", "tombstone_grace": "1d"}
    assert Limits.of(settings, None)[2:] == (86_400, 128 << 20)
    assert Limits.of(settings, 1e9).every_s == 7 * 86_400 / 4
    assert Limits.of(settings | {"cleanup": "compact"}, None).every_s == 86_400 / 4
    assert Limits.of(settings | {"retention": "forever", "retention_size": "8MiB"}, 60)[2:] == (60, 2 << 20)


@pytest.mark.parametrize(
    ("source", "sink", "options", "problem"),
    [
        ("topic:a", "parquet:x", {}, "needs --group"),
        ("topic:a", "parquet:gs://b/x", {}, "or s3://BUCKET/FOLDER"),
        ("topic:a", "parquet:s3://ada:secret@b/x", {}, "^expected s3://BUCKET/FOLDER"),
        ("topic:a", "parquet:x", {"group": "g", "speed": 1.0}, "--speed is not for"),
        ("topic:a", "topic:b", {"group": "g", "every": 1.0}, "--every is for a sink parquet:"),
        ("parquet:x", "topic:b", {"no_raw": True}, "--no-raw is for a sink parquet:"),
        ("parquet:x", "topic:b", {"start": 5}, "--from is a time"),
    ],
)
def test_settings_that_do_not_go_together(source, sink, options, problem):
    with pytest.raises(ValueError, match=problem):
        BridgeSettings(parse_source(source), parse_sink(sink), **options)
