"""`produce --parquet`: the types that other programs write, exports, damaged files, and loading again."""

import json
import random
import sys
from contextlib import closing, nullcontext
from datetime import date, datetime, time
from decimal import Decimal
from math import inf, nan

import duckdb
import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from support.loading import Topic
from support.patience import PATIENCE

from zbroker import Admin, Record
from zbroker.cli.commands import produce as command
from zbroker.cli.loading import file_once, parquet_loading
from zbroker.formats import parquet_file
from zbroker.formats.parquet_file import ParquetFile
from zbroker.formats.parquet_input import ParquetReader
from zbroker.formats.parquet_output import ParquetWriter
from zbroker.formats.rows import ReadOptions
from zbroker.testing.nodes import running_node

MS = 1775210400123
NS = MS * 10**6 + 456789


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as node, Admin(node.servers, PATIENCE) as client:
        client.address = node.servers
        yield client


@pytest.fixture
def topic(admin, monkeypatch):
    monkeypatch.setattr(command, "log_to_stderr", lambda: None)
    monkeypatch.setattr(command, "stop_client_log", lambda: None)
    return Topic(admin)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "rows.parquet"


def load(topic, file, *options, status=0):
    return topic.load(b"", "--parquet", str(file), *options, status=status, name=None)


def read(file, **options):
    """Returns the rows of a small file, and the notes."""
    notes = set()
    with file.open("rb") as source:
        reader = ParquetReader(ParquetFile(source), ReadOptions(**options), 1 << 20, notes.add)
        assert not any(rows.problems for rows in reader.check())
        ((rows, _),) = reader.read()
    return rows, notes


def test_a_template_builds_keys_from_columns_and_their_fields(topic, file):
    devices = [{"id": 1.0}, {"id": None}, None, {"id": 2.5}]
    pq.write_table(pa.table({"Site": ["a", "a", "b", "b"], "device": devices}), file)
    option = "--key-template", "{site}/{device.id}"
    assert "row 2: 'device.id' has no value" in load(topic, file, *option, status=1)
    assert "row 1: found no field 'device.no'" in load(topic, file, "--key-template", "{device.no}", status=1)
    assert "has lists or objects" in load(topic, file, "--key-template", "{device}", status=1)
    assert topic.records() == []
    load(topic, file, *option, "--on-error", "skip", status=1)
    assert [record.key for record in topic.records()] == [b"a/1", b"b/2.5"]


TYPES = [
    (pa.timestamp("ns", "Europe/Berlin"), NS, '"2026-04-03T10:00:00.123456789Z"'),
    (pa.timestamp("us"), -1, '"1969-12-31T23:59:59.999999"'),
    (pa.date32(), date(9999, 12, 31), '"9999-12-31"'),
    (pa.time64("ns"), time(8, 30), '"08:30:00.000000000"'),
    (pa.duration("ns"), -90_000_000_001, '"-PT90.000000001S"'),
    (pa.duration("s"), 100, '"PT100S"'),
    (pa.decimal128(38, 10), Decimal("1234567890123456789012345678.1"), "1234567890123456789012345678.1000000000"),
    (pa.decimal256(50, 10), Decimal(0), "0.0000000000"),
    (pa.float32(), 0.1, "0.1"),
    (pa.float32(), nan, "null"),
    (pa.float16(), 0.5, "0.5"),
    (pa.float64(), 1.0, "1.0"),
    (pa.uint64(), 2**64 - 1, "18446744073709551615"),
    (pa.bool_(), False, "false"),
    (pa.null(), None, "null"),
    (pa.large_string(), "ö\n", '"ö\\n"'),
    (pa.binary(), b"\xff\0", '"/wA="'),
    (pa.dictionary(pa.int8(), pa.string()), "a", '"a"'),
    (pa.large_list(pa.float32()), [0.1, None], "[0.1,null]"),
    (pa.map_(pa.int32(), pa.list_(pa.date32())), [(1, [0]), (2, None)], '{"1":["1970-01-01"],"2":null}'),
]


@pytest.mark.parametrize(("kind", "cell", "text"), TYPES, ids=[str(kind) for kind, _, _ in TYPES])
def test_a_type_has_the_same_json_at_any_depth(file, kind, cell, text):
    nested = pa.array([None, [None, {"x": cell}], []], pa.list_(pa.struct({"x": kind})))
    pq.write_table(pa.table({"a": pa.array([None, cell, cell], kind), "b": nested}), file)
    rows, notes = read(file)
    expected = ['{"a":null,"b":null}', f'{{"a":{text},"b":[null,{{"x":{text}}}]}}', f'{{"a":{text},"b":[]}}']
    assert ([value.decode() for value in rows.values], notes) == (expected, set())


def test_the_types_of_duckdb(file):
    uuid = "123e4567-e89b-12d3-a456-426614174000"
    query = f"""select {{'x': 1, 'id': uuid '{uuid}', 'span': interval 1 day}} s, '{{"a":\n[1]}}'::json j,
        interval '14 months 2 days 1.5 seconds' i, 'a'::enum('a') e, [1, 2]::int[2] l, map {{'k': 1}} m,
        'infinity'::timestamptz t, 'infinity'::date d, 'inf'::float f"""
    with duckdb.connect() as connection:
        connection.sql(query).write_parquet(str(file))
    rows, notes = read(file)
    assert json.loads(rows.values[0]) == {
        "s": {"x": 1, "id": uuid, "span": "P1DT0S"},
        "j": {"a": [1]},
        "i": "P14M2DT1.5S",
        "e": "a",
        "l": [1, 2],
        "m": {"k": 1},
        **dict.fromkeys("tdf"),
    }
    assert sorted(note[:3] for note in notes) == ["'d'", "'f'", "'t'"]


@pytest.mark.parametrize(("metadata", "zone"), [({"org.apache.spark.version": "3.5.1"}, "Z"), ({}, "")])
def test_sparks_times_are_in_utc_and_do_not_overflow(file, metadata, zone):
    pq.write_table(pa.table({"t": [datetime(9999, 12, 31)]}, metadata=metadata), file, flavor="spark")
    assert json.loads(read(file)[0].values[0]) == {"t": "9999-12-31T00:00:00.000000" + zone}


@pytest.mark.parametrize(
    ("cells", "keys"),
    [
        ([1.0, 1e16, 1.5, nan, inf, None], [b"1", b"%d" % 10**16, b"1.5", None, None, None]),
        ([Decimal("7.00")], [b"7"]),
        (["1.0", "", "null"], [b"1.0", None, b"null"]),
        ([b"\xff"], [b"\xff"]),
        ([0], [b"0"]),
    ],
)
def test_keys(file, cells, keys):
    pq.write_table(pa.table({"Id": cells}), file)
    assert read(file, key_field="id")[0].keys == keys


@pytest.mark.parametrize(
    ("columns", "options"),
    [
        ({"t": pa.array([NS], pa.timestamp("ns", "Asia/Tokyo"))}, {}),
        ({"t": pa.array([NS + 7200 * 10**9], pa.timestamp("ns"))}, {"time_zone": "Europe/Berlin"}),
        ({"t": [NS]}, {}),
        ({"t": [float(MS)]}, {}),
        ({"d": [date(2026, 4, 3)], "t": [time(10, 0, 0, 123000)]}, {"time_zone": "UTC"}),
        ({"t": ["03/04/26 10.123"]}, {"time_zone": "UTC", "time_format": "%d/%m/%y %H.%f"}),
    ],
)
def test_times(file, columns, options):
    pq.write_table(pa.table(columns), file)
    assert read(file, time_fields=tuple(columns), **options)[0].times == [MS]


@pytest.mark.slow
@pytest.mark.parametrize("repeats", [False, True])
def test_a_large_row_group_is_read_in_small_parts(file, repeats):
    cells = [random.Random(0 if repeats else seed).randbytes(20_000) for seed in range(1500)]
    pq.write_table(pa.table({"a": cells}), file, write_batch_size=16)
    before = pa.total_allocated_bytes()
    with file.open("rb") as source:
        used = [pa.total_allocated_bytes() - before for _ in ParquetFile(source).batches()]
    assert max(used) < 12 << 20


@pytest.mark.parametrize("options", [[], ["--once", "export"]])
@pytest.mark.parametrize(
    "values",
    [
        [b'{"n":18446744073709551615,"c":{"a":[1.5]},"s":"[1]","_key":"x"}', b"on", b"\xff\0", b""],
        [b"\x81\xa1a\x01"],
        [b"21.50"],
    ],
)
def test_an_export_gives_its_records_again(topic, file, values, options):
    keys = [b"1.0", None, b"\xfe", b""]
    parts = (("zmq.frame", b"\xff"), ("zmq.frame", b""))
    records = [Record("t", 3, at, MS + at, keys[at], one, parts if at == 1 else ()) for at, one in enumerate(values)]
    with closing(ParquetWriter(file, [], with_topic=True)) as writer:
        writer(records)
        writer.finish()
    assert load(topic, file, *options) == ""

    def content(record):
        return record.key, record.timestamp, record.value, [one for one in record.headers if one[0] == "zmq.frame"]

    assert list(map(content, topic.records())) == list(map(content, records))


@pytest.mark.parametrize(
    ("bad", "cause"), [({"t": None}, "'t' is empty"), ({"a": "x" * (2 << 20)}, "the row is too large")], ids=["t", "a"]
)
def test_a_bad_row_is_found_before_anything_is_sent_and_can_be_skipped(topic, file, bad, cause):
    good = {"t": MS, "a": "x"}
    topic = Topic(topic.admin, max_batch="1MiB")
    pq.write_table(pa.Table.from_pylist([good, good | bad, good]), file, row_group_size=1)
    assert f"row 2: {cause}" in load(topic, file, "--time-field", "t", status=1)
    assert topic.values() == []
    assert "row 2 skipped" in load(topic, file, "--time-field", "t", "--on-error", "skip", status=1)
    assert topic.values() == [good, good]


@pytest.mark.parametrize(
    ("spoil", "cause"),
    [
        (lambda _: b"", "the file is empty"),
        (lambda _: b"a,b\n1,2\n", "it is not a Parquet file"),
        (lambda _: b"<html>", "it looks like a web page"),
        (lambda data: data[:-1], "the file is cut off"),
        (lambda data: data[:20] + data[-20:], "its list of columns is damaged"),
        (lambda data: data.replace(b"second", b"sekond"), "the column 'a' of the type string from row 2 on is damaged"),
    ],
)
def test_a_damaged_or_wrong_file_sends_nothing(topic, file, spoil, cause):
    pq.write_table(pa.table({"a": ["first", "second"]}), file, row_group_size=1, write_page_checksum=True)
    file.write_bytes(spoil(file.read_bytes()))
    assert f"rows.parquet: {cause}" in load(topic, file, status=1)
    assert topic.records() == []


def test_mistakes_name_a_way_out(topic, file, monkeypatch):
    assert "no such file" in load(topic, file, status=1)
    assert "has no Parquet files" in load(topic, file.parent, status=1)
    pq.write_table(pa.table({"a": [[1]], "t": [datetime(2026, 4, 3)]}), file)
    assert "the fields are 'a', 't'" in load(topic, file, "--key-field", "k", status=1)
    assert "has lists or objects" in load(topic, file, "--key-field", "a", status=1)
    assert "--time-zone" in load(topic, file, "--time-field", "t", status=1)
    assert "needs --csv" in load(topic, file, "--encoding", "utf-8", status=2)
    assert "cannot be used together" in load(topic, file, "--csv", status=2)
    assert "--parquet FILE" in topic.load(file.read_bytes(), "--csv", status=1, name=None)
    pq.write_table(pa.table([[1], [2]], names=["a", "a"]), file)
    assert "several columns are called 'a'" in load(topic, file, status=1)
    pq.write_table(pa.table({"a": []}), file)
    assert "has no rows" in load(topic, file)
    monkeypatch.setitem(sys.modules, "pyarrow.parquet", None)
    assert "needs the extra `arrow`" in load(topic, file, status=1)


def test_rows_follow_the_topics_schema(topic, file):
    schema = {"type": "object", "properties": {"n": {"type": "integer"}}}
    topic.admin.set_schema(topic.name, schema, encoding="msgpack")
    pq.write_table(pa.table({"n": [1.0, nan]}), file)
    load(topic, file)
    assert [msgspec.msgpack.decode(record.value) for record in topic.records()] == [{"n": 1}, {}]


def test_once_continues_after_a_failure_and_in_a_file_that_has_grown(topic, file, monkeypatch):
    def fail_at_row_five(rows, *others):
        send_rows(rows, *others)
        if 5 in rows.lines:
            raise OSError("the disk is gone")

    send_rows = parquet_loading.send_rows
    pq.write_table(pa.table({"n": range(7)}), file)
    with monkeypatch.context() as patch:
        patch.setattr(parquet_file, "BATCH_ROWS", 2)
        patch.setattr(file_once, "COMMIT_INTERVAL_S", 0)
        patch.setattr(parquet_loading, "send_rows", fail_at_row_five)
        assert "4 records stored" in load(topic, file, "--once", "a", status=1)
    load(topic, file, "--once", "a")
    pq.write_table(pa.table({"n": range(9)}), file, compression="zstd", row_group_size=4)
    load(topic, file, "--once", "a")
    for numbers in (range(3), range(1, 20)):
        pq.write_table(pa.table({"n": numbers}), file)
        assert "has changed" in load(topic, file, "--once", "a", status=1)
    assert topic.values() == [{"n": n} for n in range(9)]


def test_progress_counts_rows(topic, file, monkeypatch):
    shown = []
    monkeypatch.setattr(command, "progress_bar", lambda **_: nullcontext(lambda *step: shown.append(step)))
    pq.write_table(pa.table({"n": range(3)}), file, row_group_size=2)
    load(topic, file)
    assert shown[1:] == [("checking, 3 of 3 rows", 3, 3), ("2 of 3 rows", 2, 3), ("3 of 3 rows", 3, 3)]
