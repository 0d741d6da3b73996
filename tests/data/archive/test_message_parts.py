"""The parts of a ZeroMQ message after the second, in exports and queries."""

from __future__ import annotations

import base64
import json
import os

import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner

from zbroker.cli.query_results import query_output
from zbroker.cli.root import cli
from zbroker.formats import parquet_output

PARTS = [b"\xff\0", b"", b"third"]
HEADERS = [("zmq.frame", PARTS[0]), ("unit", b"C"), ("zmq.frame", None), ("zmq.frame", PARTS[2])]


def command(archive, *words):
    result = CliRunner().invoke(cli, [*map(str, words), "--servers", archive.servers])
    assert result.exit_code == 0, result.output
    return result


def consume(archive, *words):
    return command(archive, "consume", archive.topic, "--from", "earliest", "--until-end", *words)


def columns(archive, **options):
    return [row[0] for row in archive.query("describe T", **options)]


@pytest.fixture
def camera(archive, topic):
    """A topic in which only the later records have further parts."""
    archive.send({"n": 0}, headers={"unit": b"C"})
    archive.send({"n": 1}, {"n": 2}, headers=HEADERS)
    return archive


def test_an_export_has_the_column_only_if_records_have_further_parts(camera, tmp_path):
    path = tmp_path / "run.parquet"
    assert consume(camera, "--parquet", path).stderr == ""
    assert pq.read_table(path)["_frames"].to_pylist() == [None, PARTS, PARTS]
    consume(camera, "--parquet", path, "--max", 1)
    assert pq.read_schema(path).names == ["_key", "_timestamp", "_partition", "_offset", "n"]


def test_chosen_fields_include_the_parts_or_say_how(camera, tmp_path):
    path = tmp_path / "run.parquet"
    assert consume(camera, "--parquet", path, "--field", "n").stderr.count("add --field _frames") == 1
    assert pq.read_schema(path).names[4:] == ["n"]
    assert consume(camera, "--parquet", path, "--field", "_frames").stderr == ""
    assert pq.read_schema(path).names[4:] == ["_frames"]
    assert pq.read_table(path)["_frames"].to_pylist() == [None, PARTS, PARTS]


@pytest.mark.parametrize("options", [[], ["--csv"], ["--null"], ["--format", "%v %%h"]], ids=str)
def test_an_output_without_the_parts_says_so_once(camera, options, monkeypatch):
    monkeypatch.setattr("zbroker.cli.commands.consume.POLL_MAX_RECORDS", 1)
    assert consume(camera, *options).stderr.count("--parquet FILE` and `--json` have them") == 1
    assert consume(camera, *options, "--max", 1).stderr == ""


def test_an_output_with_the_parts_has_no_warning(camera):
    result = consume(camera, "--json")
    assert base64.b64decode(json.loads(result.stdout.splitlines()[1])["headers"][0][1]["base64"]) == PARTS[0]
    assert result.stderr == consume(camera, "--format", "%h").stderr == ""


def test_a_query_has_the_parts_from_the_log_and_from_files_without_the_column(camera, admin):
    def parts(**options):
        return [row[-1] for row in camera.query("select * from T order by _offset", **options)]

    assert parts(archive="") == [None, PARTS, PARTS]
    camera.catch_up()
    assert not any("_frames" in pq.read_schema(path).names for path in camera.folder.glob("*.parquet"))
    camera.send({"n": 3})
    assert parts() == [None, PARTS, PARTS, None]
    assert columns(camera)[-1] == "_frames"
    assert camera.query("select _frames[3] from T where n = 1") == [(b"third",)]


def test_a_query_of_other_records_keeps_its_columns_and_may_name_the_parts(archive, topic):
    archive.send({"n": 0}, headers={"unit": b"C"})
    archive.catch_up()
    archive.send({"n": 1}, headers={"unit": b"C"})
    assert columns(archive)[-1] == "_raw"
    assert archive.query("select _frames from T") == [(None,), (None,)]


def test_a_field_keeps_its_column(archive, topic, tmp_path):
    archive.send({"_frames": 7}, headers=HEADERS)
    assert archive.query("select _frames, __frames from T", archive="") == [(7, PARTS)]
    consume(archive, "--parquet", tmp_path / "run.parquet")
    [row] = pq.read_table(tmp_path / "run.parquet").to_pylist()
    assert (row["_frames"], row["__frames"]) == (7, PARTS)


def test_large_parts_are_written_a_few_at_a_time(archive, topic, tmp_path, monkeypatch):
    monkeypatch.setattr("zbroker.cli.commands.consume.POLL_MAX_RECORDS", 1)
    monkeypatch.setattr("zbroker.data.archive.log_reader.PIECE_BYTES", 1)
    monkeypatch.setattr("zbroker.data.columns.writing.GROUP_BYTES", 1)
    monkeypatch.setattr(parquet_output, "GROUP_BYTES", 15_000)
    monkeypatch.setattr(query_output, "PART_BYTES_AT_ONCE", 15_000)
    frames = [os.urandom(10_000) for _ in range(6)]
    for pixels in frames:
        archive.send(b"{}", headers={"zmq.frame": pixels})
    sql = f'select _frames from "{topic}"'
    consume(archive, "--parquet", tmp_path / "export.parquet")
    command(archive, "query", sql, "--parquet", tmp_path / "query.parquet")
    for name in ("export.parquet", "query.parquet"):
        with pq.ParquetFile(tmp_path / name) as file:
            assert file.read()["_frames"].to_pylist() == [[pixels] for pixels in frames]
            assert file.num_row_groups >= 3
    archive.catch_up()
    assert command(archive, "query", sql, "--archive", archive.root).stdout.upper().count("_FRAMES") == 6
