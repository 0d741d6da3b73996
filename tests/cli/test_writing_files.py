"""`consume --csv` and `--parquet`, and the way of a file through a real node and back."""

import csv
import importlib.util
import io
import json
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
from support.tools import missing

from zbroker import Admin, Consumer, InvalidRequest, InvalidTimestamp, Producer
from zbroker.formats.csv_output import CsvWriter
from zbroker.testing.nodes import running_node


def records(*values, key=b"k"):
    encoded = [json.dumps(value).encode() if isinstance(value, dict) else value for value in values]
    return [
        SimpleNamespace(topic="t", key=key, value=value, timestamp=1500, partition=0, offset=offset, headers=())
        for offset, value in enumerate(encoded)
    ]


def csv_writer(warnings, fields=(), flatten=False):
    return CsvWriter(fields, warnings.append, with_topic=False, mark=False, terminal=False, flatten=flatten)


def csv_fields(*values, flatten=False):
    """The header and the rows of an export, without the records' own columns."""
    written = csv_writer([], flatten=flatten)(records(*values)).decode()
    return [row[4:] for row in csv.reader(io.StringIO(written, newline=""))]


def parquet_module():
    if importlib.util.find_spec("pyarrow") is None:
        missing("pyarrow is not installed")
    return importlib.import_module("pyarrow.parquet")


def test_a_row_has_the_records_own_columns_and_its_fields():
    text = csv_writer([])(records(b'{"x":1.10,"at":{"a":[1]},"_key":"","ok":true}', None, b"\xff", key=None))
    assert text.decode().splitlines() == [
        "_key,_timestamp,_partition,_offset,x,at,value._key,ok,_value",
        ',1970-01-01T00:00:01.500Z,0,0,1.10,"{""a"":[1]}","",true,',
        ",1970-01-01T00:00:01.500Z,0,1,,,,,",
        ",1970-01-01T00:00:01.500Z,0,2,,,,,\\xff",
    ]


@pytest.mark.parametrize("text", ["=1+1", "+1", "-A1", "@SUM(A1)", "\t=1", " =1", "\r=1", "'=1", "-1+1", "-1e", "'-1"])
def test_text_that_would_be_a_formula_stays_text_in_names_keys_and_cells(text):
    written = csv_writer([])(records({text: text, "n": -1}, key=text.encode())).decode()
    header, row = csv.reader(io.StringIO(written, newline=""))
    assert (header[4], row[0], row[4], row[5]) == ("'" + text, "'" + text, "'" + text, "-1")


def test_negative_numbers_stay_numbers():
    assert csv_fields(b"-3.5", b"-1e-3\r\n", b"-03,5") == [["_value"], ["-3.5"], ["-1e-3"], ["-03,5"]]
    assert csv_fields({"c": "-3.5"}, {"c": -3.5}) == [["c"], ["-3.5"], ["-3.5"]]
    assert csv_writer([])(records(None, key=b"-5")).splitlines()[1].startswith(b"-5,")


def test_a_failed_reading_keeps_the_other_fields():
    values = (b'{"a": 1.10, "b": NaN}', b'\xef\xbb\xbf{"a": 2, "b": 3}', b'{"a": "\xb0C"}')
    assert csv_fields(*values) == [["a", "b"], ["1.10", "NaN"], ["2", "3"], ["\\xb0C", ""]]


PLAIN_VALUES = ["1.10", "1e5", "5", '"5"', "true", "null", "NaN", " [1] ", ""]


def test_a_value_that_is_no_object_keeps_its_text():
    assert csv_fields(*map(str.encode, PLAIN_VALUES)) == [["_value"], *([text] for text in PLAIN_VALUES)]
    assert csv_fields({"_value": 1}, b"2") == [["value._value", "_value"], ["1", ""], ["", "2"]]


def test_a_map_in_messagepack_has_its_fields_and_its_bytes():
    assert csv_fields(b"\x81\xa1aA") == [["a", "_value"], ["65", "\\x81\\xa1aA"]]


@pytest.mark.parametrize("texts", [PLAIN_VALUES, ["1.10", "-3"], ["true"]])
def test_the_type_of_plain_values_in_parquet_is_always_text(texts, tmp_path):
    parquet = parquet_module()
    from zbroker.formats.parquet_output import ParquetWriter

    writer = ParquetWriter(tmp_path / "out.parquet", (), with_topic=False)
    writer(records(*map(str.encode, texts), None))
    writer.finish()
    writer.close()
    assert parquet.read_table(tmp_path / "out.parquet")["_value"].to_pylist() == [*texts, None]


def test_flatten_gives_nested_fields_columns_and_loses_nothing():
    value = b'{"oven": {"c": 1.10, "door": {"x": NaN}}, "tags": [1], "_key": 2, "value": {"_key": 3}}'
    assert csv_fields(value, flatten=True) == [
        ["oven.c", "oven.door.x", "tags", "value._key", "value"],
        ["1.10", "NaN", "[1]", "2", '{"_key": 3}'],
    ]


def test_parquet_has_doubles_for_failed_readings_and_nested_fields(tmp_path):
    parquet = parquet_module()
    from zbroker.formats.parquet_output import ParquetWriter

    writer = ParquetWriter(tmp_path / "out.parquet", (), with_topic=False, flatten=True)
    writer(records(b'{"a": {"c": 1.5}, "n": 1}', b'{"a": {"c": NaN}, "n": 2}', b'{"a": {"c": -Infinity}}', b"-3.5"))
    writer.finish()
    writer.close()
    found = parquet.read_table(tmp_path / "out.parquet").to_pydict()
    assert repr(found["a.c"]) == "[1.5, nan, -inf, None]"
    assert found["n"] == [1, 2, None, None]
    assert found["_value"] == [None, None, None, "-3.5"]


def test_a_field_that_comes_too_late_is_named_once():
    writer = csv_writer(warnings := [])
    writer(records({"a": 1}))
    assert writer(records({"a": 2, "b": 3}, {"b": 4})).decode().splitlines()[0].endswith(",0,0,2")
    writer(records({"b": 5}))
    assert len(warnings) == 1
    assert "'b' first appears after the header" in warnings[0]
    assert csv_writer(warnings, ["b"])(records({"a": 1, "b": 2})).endswith(b",0,0,2\n")


def test_parquet_has_the_types_of_all_records_in_row_groups(tmp_path, monkeypatch):
    parquet = parquet_module()
    from zbroker.formats import parquet_output

    monkeypatch.setattr(parquet_output, "GROUP_CELLS", 20)
    writer = parquet_output.ParquetWriter(tmp_path / "out.parquet", (), with_topic=True)
    writer(records({"x": 1, "n": 2**60, "mixed": 1, "ok": True}, None))
    writer(records({"x": 1.5, "n": None, "mixed": "a", "ok": False, "late": [1]}))
    assert not list(tmp_path.iterdir())
    writer.finish()
    writer.close()
    with parquet.ParquetFile(tmp_path / "out.parquet") as file:
        found, groups = file.read().to_pydict(), file.num_row_groups
    assert found.pop("_timestamp")[0].isoformat() == "1970-01-01T00:00:01.500000+00:00"
    assert (groups, found.pop("_topic"), found.pop("_key")) == (2, ["t"] * 3, ["k"] * 3)
    assert found == {
        "_partition": [0, 0, 0],
        "_offset": [0, 1, 0],
        "x": [1.0, None, 1.5],
        "n": [2**60, None, None],
        "mixed": ["1", None, "a"],
        "ok": [True, None, False],
        "late": [None, None, "[1]"],
    }


# On a node ---


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as running, Admin(running.servers) as admin:
        for topic in ("readings", "columns", "times", "large"):
            admin.create_topic(topic, partitions=3 if topic == "times" else 1, fsync="never")
        yield running


def run(node, *words, **streams):
    command = [sys.executable, "-m", "zbroker", *map(str, words), "--servers", node.servers]
    return subprocess.run(command, **{"stdout": subprocess.PIPE, **streams}, stderr=subprocess.PIPE, check=False)


@pytest.mark.slow
def test_a_spreadsheet_goes_in_and_comes_out(node, tmp_path):
    table = "Ovens\r\nTime;Sensor;°C;note\r\n03.04.2026 12:00;öl;81,5;=A1\r\n03.04.2026 12:01;;1.200;\r\n"
    (tmp_path / "in.csv").write_bytes(table.encode("cp1252"))
    produce = ("produce", "readings", "--csv", "--key-field", "sensor", "--time-field", "time")
    with open(tmp_path / "in.csv") as file:
        refused = run(node, *produce, stdin=file)
    assert refused.returncode == 1
    assert b"line 3: 'time' has '03.04.2026 12:00': it has no time zone" in refused.stderr
    assert b"(0 records acknowledged)" in refused.stderr
    assert run(node, *produce, "--time-zone", "+02:00", input=table.encode("cp1252")).returncode == 0
    with open(tmp_path / "out.csv", "wb") as file:
        run(node, "consume", "readings", "--from", "earliest", "--until-end", "--csv", stdout=file).check_returncode()
    assert (tmp_path / "out.csv").read_text(encoding="utf-8").splitlines() == [
        "\ufeff_key,_timestamp,_partition,_offset,time,sensor,°C,note",
        "öl,2026-04-03T10:00:00.000Z,0,0,03.04.2026 12:00,öl,81.5,'=A1",
        ",2026-04-03T10:01:00.000Z,0,1,03.04.2026 12:01,,1200,",
    ]


@pytest.mark.slow
def test_objects_come_out_as_parquet(node, tmp_path):
    parquet = parquet_module()
    run(node, "produce", "columns", "--jsonl", "--key-field", "id", input=b'[{"id": 7}, {"id": 8, "x": 0.5}]')
    run(node, "consume", "columns", "--from", "earliest", "--until-end", "--parquet", tmp_path / "a").check_returncode()
    assert parquet.read_table(tmp_path / "a", columns=["_key", "x"]).to_pydict() == {
        "_key": ["7", "8"],
        "x": [None, 0.5],
    }
    run(node, "produce", "columns", "--jsonl", input=b'{"at": {"hall": 2}}')
    nested = ("consume", "columns", "--last", 1, "--until-end", "--flatten")
    run(node, *nested, "--parquet", tmp_path / "a").check_returncode()
    assert parquet.read_table(tmp_path / "a")["at.hall"].to_pylist() == [2]
    assert run(node, *nested, "--csv").stdout.splitlines()[0].endswith(b",at.hall")
    assert b"--flatten needs --csv or --parquet" in run(node, *nested).stderr
    chosen = ("--parquet", tmp_path / "a", "--field", "x", "--field", "ID")
    said = run(node, "consume", "columns", "--from", "earliest", "--until-end", *chosen).stderr.decode()
    assert ("no record has a value in the field 'ID'" in said, "'x'" in said) == (True, False)


@pytest.mark.parametrize("count", [1, 3000])
def test_send_many_gives_each_record_its_time(node, count):
    times = [1_700_000_000_000 + (n * 7919) % 1000 - count for n in range(count)]
    values = [b"%d" % time for time in times]
    with Producer(node.servers, linger_ms=0) as producer:
        for keys in (None, values, [None] * count):
            sent = producer.send_many("times", values, keys, timestamps=times).result(30)
            assert [metadata.timestamp for metadata in sent] == times
        for wrong in ({"timestamps": [*times, 5]}, {"timestamps": times, "timestamp": 5}, {"timestamps": 5}):
            with pytest.raises(InvalidRequest, match="timestamp"):
                producer.send_many("times", values, **wrong)
        with pytest.raises(InvalidTimestamp, match="looks like seconds"):
            producer.send_many("times", [b"", b""], timestamps=[times[0], 1_700_000_000])
    with Consumer(node.servers, "times", start="earliest", until_end=True) as consumer:
        assert {record.timestamp == int(record.value) for record in consumer} == {True}


MEASURE = """
import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss)
"""


@pytest.mark.real_starts
@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_a_gigabyte_loads_in_bounded_memory(node, tmp_path):
    rows = "".join(
        f"2026-04-03T10:{n // 60 % 60:02}:{n % 60:02}.{n % 1000:03}Z,oven-{n % 200},"
        f"{n % 9973 / 100},{n * 7 % 100_000 / 10},"
        f"{n},{n % 997:06},hall {n % 7} north wing,running as planned for shift {n % 3}\n"
        for n in range(10_000)
    ).encode()
    repeats = int(os.environ.get("ZBROKER_TEST_BYTES", 10**9)) // len(rows) + 1
    with open(tmp_path / "large.csv", "w+b") as file:
        file.write(b"time,sensor,celsius,pascal,count,serial,place,state\n")
        file.writelines([rows] * repeats)
        file.seek(0)
        words = [
            "produce",
            "large",
            "--csv",
            "--key-field",
            "sensor",
            "--time-field",
            "time",
            "--servers",
            node.servers,
        ]
        # A child inherits its parent's peak of memory, so a small Python starts the command.
        command = [sys.executable, "-c", MEASURE, sys.executable, "-m", "zbroker", *words]
        seconds, peak_kib = map(float, subprocess.check_output(command, stdin=file).split())
    os.unlink(file.name)
    count = repeats * 10_000
    print(f"{count:,} rows, {count / seconds:,.0f} a second of CPU, {peak_kib / 1024:.0f} MiB")
    with Admin(node.servers) as admin:
        assert admin.describe_topic("large").partitions[0].end_offset == count
    assert peak_kib < 200 << 10
