"""A CSV export with an end has a column for every field."""

import csv
import io
import json
import subprocess
import sys
import tracemalloc
from contextlib import closing
from types import SimpleNamespace

import pytest

from zbroker import Admin, Producer
from zbroker.cli import terminal
from zbroker.cli.commands.consume import POLL_MAX_RECORDS, ConsumeLoop
from zbroker.formats import csv_export
from zbroker.formats.csv_export import CsvExport, TooManyFields
from zbroker.formats.csv_output import CsvWriter


@pytest.fixture
def export():
    with closing(CsvExport(CsvWriter((), pytest.fail, with_topic=False, mark=False, terminal=False))) as export:
        yield export


def records(*values, partition=0):
    own = {"topic": "t", "key": None, "timestamp": 0, "partition": partition, "headers": ()}
    return [SimpleNamespace(value=json.dumps(value).encode(), offset=at, **own) for at, value in enumerate(values)]


def table(export):
    return [row[4:] for row in csv.reader(io.StringIO(b"".join(export.release()).decode(), newline=""))]


def test_earlier_rows_get_empty_cells_for_later_fields(export):
    for value in ({}, {"a": "two\nlines"}, {"b": 2, "a": 1}):
        assert export(records(value)) == b""
    assert table(export) == [["a", "b"], ["", ""], ["two\nlines", ""], ["1", "2"]]


def test_rows_of_a_revoked_partition_are_left_out(export):
    export(records({"a": 1}) + records({"a": 2}, partition=1) + records({"a": 3}, partition=2))
    export.drop([("t", 0), ("t", 2)])
    export(records({"a": 4}))
    assert export.ends == {("t", 0): 1, ("t", 1): 1}
    assert table(export) == [["a"], ["2"], ["4"]]


def test_a_field_behind_the_header_is_an_error_and_no_hole(export):
    export(records({"a": 1}))
    assert table(export) == [["a"], ["1"]]
    export(records({"a": 2}))
    assert table(export) == [["2"]]
    with pytest.raises(TooManyFields, match="run the command again"):
        export(records({"b": 3}))
    assert (export.ends, table(export)) == ({}, [])


def test_fields_that_are_data_are_refused(export):
    with pytest.raises(TooManyFields, match="--field"):
        export(records(dict.fromkeys(range(csv_export.COLUMNS_MAX + 1), 1)))


@pytest.mark.slow
def test_memory_does_not_grow_with_the_rows(export):
    part = records(*[{"a": "x" * 10_000}] * 10)
    tracemalloc.start()
    try:
        for _ in range(300):
            export(part)
        assert sum(map(len, export.release())) > 30_000_000
        assert tracemalloc.get_traced_memory()[1] < 3 * csv_export.MEMORY_BYTES
    finally:
        tracemalloc.stop()


def test_an_interrupted_group_commits_its_rows_only_after_it_has_written_them(export, monkeypatch):
    events = []
    polls = [records({"a": 1}, {"a": 2})]

    def poll(*_limits):
        if not polls:
            raise KeyboardInterrupt
        return polls.pop()

    monkeypatch.setattr(terminal, "write", lambda data, _sizes: data and events.append(data.count(b"\n")))
    consumer = SimpleNamespace(poll=poll, commit=lambda offsets, **_: events.append(offsets))
    loop = ConsumeLoop(export, None, check_servers=print, idle_timeout=1, has_end=True, topics=["t"], export=export)
    with pytest.raises(KeyboardInterrupt):
        loop.run(consumer, commit=True)
    assert events == [1, 2, {("t", 0): 2}]


def test_each_kind_of_end_has_the_late_field(node):
    def exported(*options):
        command = [sys.executable, "-m", "zbroker", "consume", "t", "--csv", "--servers", node.servers, *options]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
        assert done.stderr == ""
        return [(row["kwh"], row["volts"]) for row in csv.DictReader(io.StringIO(done.stdout))]

    with Admin(node.servers) as admin, Producer(node.servers, serializer="json") as producer:
        admin.create_topic("t")
        producer.send_many("t", [{"kwh": 1}] * POLL_MAX_RECORDS + [{"kwh": 2, "volts": 231}])
    expected = [("1", "")] * POLL_MAX_RECORDS + [("2", "231")]
    assert exported("--from", "earliest", "--until-end") == expected
    assert exported("--from", "earliest", "--max", str(len(expected))) == expected
    assert exported("--group", "g", "--until-end") == expected
    assert exported("--group", "g", "--until-end") == []
