"""A topic's schema gives columns their types."""

from __future__ import annotations

import pyarrow.parquet as pq
import pytest

from zbroker.cli.root import cli

SCHEMA = {
    "type": "object",
    "properties": {
        "count": {"type": "integer"},
        "celsius": {"type": "number"},
        "at": {"type": "string", "format": "date-time"},
        "either": {"type": ["number", "string"]},
        "oven": {"type": "object", "properties": {"heat": {"type": "number"}}},
        "_key": {"type": "integer"},
        "unused": {"type": "boolean"},
    },
}
READING = {"count": 3, "celsius": 180, "at": "2026-03-03T09:00:00Z", "either": 1, "oven": {"heat": 2}, "_key": 4}


def types_in(archive, /, **options):
    rows = archive.query("describe T", **options)
    return {name: kind for name, kind, *_ in rows if not name.startswith("_")}


def test_the_archive_and_the_live_query_have_the_types_of_the_schema(archive, topic, admin):
    expected = {
        "count": "BIGINT",
        "celsius": "DOUBLE",
        "at": "VARCHAR",
        "either": "BIGINT",
        "oven": "VARCHAR",
        "value._key": "BIGINT",
        "unused": "BOOLEAN",
    }
    admin.set_schema(topic, SCHEMA)
    assert archive.query("select avg(celsius) from T", archive="") == [(None,)]
    archive.send(READING)
    assert types_in(archive, archive="") == expected
    assert archive.catch_up() == ""
    assert types_in(archive) == expected

    admin.set_schema(topic, {"type": "object", "properties": {"count": {"type": "number"}}})
    archive.send({"count": 3.5})
    assert "'count'" in archive.catch_up()
    assert archive.query("select count, _misfits from T order by _offset") == [(3, None), (3.5, None)]


def test_a_plain_value_is_text_whatever_the_schema(archive, topic, admin):
    admin.set_schema(topic, {"type": "number"})
    archive.send(b"21.5")
    assert archive.catch_up() == ""
    assert archive.query("select _value from T") == [("21.5",)]


@pytest.mark.parametrize(("options", "nested"), [((), {"oven": "string"}), (("--flatten",), {"oven.heat": "double"})])
def test_an_export_has_the_types_of_the_schema(options, nested, archive, topic, admin, servers, tmp_path):
    archive.send(READING | {"count": 0.5})
    admin.set_schema(topic, SCHEMA, force=True)
    path = tmp_path / "out.parquet"
    arguments = ["--from", "earliest", "--until-end", "--parquet", str(path), "--servers", servers, *options]
    with pytest.raises(SystemExit, match="0"):
        cli.main(["consume", topic, *arguments])
    found = {field.name: str(field.type) for field in pq.read_schema(path) if not field.name.startswith("_")}
    expected = {"count": "double", "celsius": "double", "at": "string", "either": "int64", "value._key": "int64"}
    assert found == expected | {"unused": "bool"} | nested


def test_a_corrected_column_reports_the_values_that_no_longer_fit(archive, topic, admin, caplog):
    archive.send({"mm": "n/a"}, {"mm": "1.5"})
    archive.catch_up("--no-raw")
    admin.set_schema(topic, {"properties": {"mm": {"type": "number"}}}, mode="warn")
    assert archive.query("select sum(mm) from T") == [(1.5,)]
    assert f"leaves out 1 value of the field 'mm' of {topic}: the schema gives it the type double" in caplog.text
