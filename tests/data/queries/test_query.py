"""`zbroker query` and `zbroker.query`."""

from __future__ import annotations

import gc
import json
import os
import signal
import subprocess
import sys
import tempfile
from datetime import UTC, datetime, timedelta

import psutil
import pyarrow.parquet as pq
import pytest
from support.archives import Archive, data_files
from support.patience import PATIENCE

import zbroker
from zbroker import InvalidRequest, UnknownTopic, ZBrokerError
from zbroker.cli.root import cli
from zbroker.data.archive.folders import TopicFiles
from zbroker.shared.column_files import remove_own_erased
from zbroker.testing.nodes import free_ports, wait_for

MARCH_3 = 1_772_496_000_000
HOUR = 3_600_000


@pytest.fixture
def command(servers, capsys):
    def command(*arguments):
        with pytest.raises(SystemExit) as end:
            cli.main(["query", "--servers", servers, *map(str, arguments)], prog_name="zbroker")
        return end.value.code, *capsys.readouterr()

    return command


def test_files_and_log_are_one_table(archive, topic, admin, caplog):
    archive.record(0, 5)
    archive.catch_up()
    admin.delete_records(topic, 0, 3)
    archive.send({"n": 5, "late": "yes"}, {"n": "n/a"})
    assert archive.query("select count(*), max(late) from T") == [(7, "yes")]
    assert caplog.text == ""
    assert archive.query("select sum(a.n) from T a join T b using (_offset) where a.n > ?", [1]) == [(14,)]
    assert "leaves out 1 value of the field 'n'" in caplog.text
    assert archive.query("select count(*) from T", archive="") == [(4,)]
    assert archive.query("pivot (select late from T where n = 5) on late") == [(1,)]


def test_only_a_duration_as_start_ends_a_year_ahead(archive, topic, caplog):
    ahead = datetime.now(UTC) + timedelta(days=3650)
    archive.send({"n": 1})
    with zbroker.Producer(archive.servers) as producer:
        producer.send(topic, '{"n": 2}', "logger", timestamp=ahead).result(PATIENCE)
    archive.catch_up()
    for options in ({}, {"start": "2020-01-01"}, {"start": "-1h", "until": ahead + timedelta(days=1)}):
        assert archive.numbers(**options) == [1, 2]
    assert archive.query("select n from T where _key is distinct from 'logger'", start="-1h") == [(1,)]
    assert caplog.text == ""
    assert archive.numbers(start="-1h") == archive.numbers(start=timedelta(hours=1)) == [1]
    assert caplog.text.count(f"left out 1 record of {topic} (logger) with a time more than a year ahead") == 2


def test_the_command_ends_a_duration_as_from_a_year_ahead(servers, topic, command):
    with zbroker.Producer(servers) as producer:
        producer.send(topic, '{"n": 2}', "logger", timestamp=datetime.now(UTC) + timedelta(days=3650)).result(PATIENCE)
    status, out, err = command(f'select count(*) as n from "{topic}"', "--from", "-15m", "--csv")
    assert (status, out.split(), "left out 1 record" in err) == (0, ["n", "0"], True)


@pytest.mark.parametrize("deleted", [0, 7])
def test_a_file_that_is_added_during_a_query_changes_nothing(deleted, archive, topic, admin, monkeypatch):
    archive.record(0, 5)
    archive.catch_up()
    archive.record(5, 9)
    partitions = TopicFiles.partitions

    def list_and_add(folder):
        monkeypatch.setattr(TopicFiles, "partitions", partitions)
        found = partitions(folder)
        archive.catch_up()
        admin.delete_records(topic, 0, deleted)
        return found

    monkeypatch.setattr(TopicFiles, "partitions", list_and_add)
    assert archive.numbers() == list(range(9))
    assert len(data_files(archive.folder)) == 2


def test_without_a_cluster_the_files_answer(archive, topic, caplog, tmp_path):
    archive.record(0, 3)
    archive.catch_up()
    archive.record(3, 5)
    assert archive.numbers(servers=f"127.0.0.1:{free_ports()}", timeout=0.3) == [0, 1, 2]
    assert "only the archive answers" in caplog.text
    with pytest.raises(ZBrokerError, match="holds no archive"):
        archive.numbers(archive=tmp_path)
    data_files(archive.folder)[0].write_bytes(b"PAR1")
    with pytest.raises(ZBrokerError, match=r"_0-2\.parquet is damaged"):
        archive.numbers()


def test_a_period_has_all_its_records_whatever_their_order(archive, topic):
    def send():
        for hour in (1, 30, 2, 0, 3):
            archive.send({"n": hour}, timestamps=[MARCH_3 + hour * HOUR])

    send()
    archive.catch_up()
    send()
    period = {"start": datetime(2026, 3, 3, 1, tzinfo=UTC), "until": datetime(2026, 3, 3, 3, tzinfo=UTC)}
    assert archive.numbers(**period) == [1, 2, 1, 2]
    assert archive.numbers(archive="", start=datetime(2026, 4, 1, tzinfo=UTC)) == []


def test_a_compacted_topic_is_its_newest_values(archive, name, admin):
    admin.create_topic(name, cleanup="compact")
    archive.send({"n": 1}, {"n": 2}, {"n": 3}, {"n": 4}, keys=[b"a", b"b", b"c", b"a"])
    archive.catch_up("--no-raw")
    archive.send({"n": 5}, None, keys=[b"c", b"b"])
    sql = "select _key, n from T order by _key"
    assert archive.query(sql) == [("a", 4), ("c", 5)]
    assert archive.query("select count(*) from T", all_versions=True) == [(6,)]
    archive.catch_up("--no-raw")
    admin.delete_topic(name)
    assert archive.query(sql) == [("a", 4), ("c", 5)]


@pytest.mark.parametrize("options", [(), ("--no-raw",)])
def test_a_binary_key_differs_from_its_escaped_text(options, archive, name, admin):
    admin.create_topic(name, cleanup="compact,delete")
    keys = [b"\xff", rb"\xff", b"\xff" + rb"\xfe", rb"\xff" + b"\xfe"]
    archive.record(0, 4, keys=keys)
    assert archive.numbers(archive="") == [0, 1, 2, 3]
    archive.catch_up(*options)
    assert archive.numbers() == [0, 1, 2, 3]
    archive.send({"n": 4}, None, keys=keys[1:3])
    assert archive.numbers() == [0, 3, 4]
    assert "_raw_key" in pq.read_table(archive.folder).column_names


def test_names_of_topics_and_columns(servers, run, admin, name, tmp_path):
    archive = Archive(servers, run, f"{name}.hall1.oven", tmp_path / "it's [a=1] *")
    admin.create_topic(archive.topic)
    assert zbroker.query(f"select count(*) from {archive.topic}", servers=servers).fetchall() == [(0,)]
    archive.send({"celsius": 1, 'it\'s "odd"': 2})
    archive.catch_up()
    assert archive.query(f'with x as (from {archive.topic.upper()}) select "it\'s ""odd""" from x') == [(2,)]
    assert (archive.topic,) in archive.query("show tables")
    assert ("celsius", "BIGINT") in [row[:2] for row in archive.query("describe T")]
    with pytest.raises(UnknownTopic, match=f"no topic '{name}.hall2'; choose one of .*{archive.topic}"):
        archive.query(f"from {name}.hall2")
    with pytest.raises(InvalidRequest, match=r"celsus.*has the columns _key, .*celsius"):
        archive.query("select celsus from T")
    for sql in ("selec", "", "select 1; select 2", "install httpfs", "delete from T"):
        with pytest.raises(InvalidRequest):
            archive.query(sql)
    settings = "select current_setting('autoinstall_known_extensions'), current_setting('autoload_known_extensions')"
    assert archive.query(settings) == [(False, False)]


def test_the_temporary_files_last_as_long_as_the_result(archive, topic, servers, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path))
    archive.record(0, 3)
    result = zbroker.query(f"select n from {topic}", servers=servers).filter("n > 0")
    gc.collect()
    archive.record(3, 5)
    assert result.fetchall() == result.fetchall() == [(1,), (2,)]
    assert len(list(tmp_path.glob("columns/readers/*"))) == 1
    del result
    gc.collect()
    assert list(tmp_path.glob("columns/readers/*")) == []


@pytest.mark.parametrize("has_state_folder", [True, False])
def test_an_erasure_removes_what_a_killed_query_has_spilled(servers, topic, tmp_path, monkeypatch, has_state_folder):
    def spilled():
        return list(tmp_path.glob("**/spilled/*"))

    if not has_state_folder:
        (tmp_path / "state").write_text("a file in the folder's place")
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    program = (
        "import sys, zbroker; result = zbroker.query(sys.argv[1], servers=sys.argv[2]);"
        "result.query('t', \"set memory_limit = '20MB'\");"
        "result.query('t', 'create temp table big as select hash(i) from range(4000000) r(i)');"
        "print(flush=True); sys.stdin.read()"
    )
    arguments = [sys.executable, "-c", program, f"select count(*) from {topic}", servers]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            remove_own_erased("any-topic-id", ())
            assert spilled()
        finally:
            process.kill()
    assert spilled()
    remove_own_erased("any-topic-id", ())
    assert spilled() == []


def test_the_formats_of_the_command(archive, topic, command, tmp_path):
    archive.send(b'{"v": -1.5, "s": "=1+1"}', b'{"v": NaN}', timestamps=[MARCH_3 - HOUR, MARCH_3])
    sql = f"select _timestamp, v, s from {topic} order by _offset"
    berlin = ("--time-zone", "Europe/Berlin")
    assert command(sql, *berlin, "--csv") == (
        0,
        "_timestamp,v,s\n2026-03-03 00:00:00+01,-1.5,'=1+1\n2026-03-03 01:00:00+01,nan,\n",
        "",
    )
    table = "_timestamp                v  s\n2026-03-02 22:00:00-02  nan  NULL\n"
    assert command(sql, "--time-zone", "-02:00", "--from", "2026-03-02T22:00") == (0, table, "")
    lines = command(f"select v, s, s from {topic} where _timestamp::date = '2026-03-03'", *berlin, "--json")[1]
    assert list(map(json.loads, lines.splitlines())) == [
        {"v": -1.5, "s": "=1+1", "s_2": "=1+1"},
        {"v": "nan", "s": None, "s_2": None},
    ]
    assert command(sql, "--parquet", tmp_path / "out.parquet") == (0, "", "")
    assert pq.read_table(tmp_path / "out.parquet")["s"].to_pylist() == ["=1+1", None]
    assert command(f"from {topic}")[0] == command(f"summarize {topic}", "--until", "2026-03-03T00:00Z")[0] == 0
    assert command(f"explain from {topic}")[0] == 0
    assert command("select i from range(5000) t(i) order by i desc", "--csv")[1].split()[1:] == [
        str(number) for number in reversed(range(5000))
    ]
    status, _, said = command(f"select s::date from {topic}")
    assert (status, '"=1+1"' in said) == (1, True)
    assert command(sql, "--time-zone", "Mars")[0] == command(sql, "--from", "17")[0] == 2


def test_ctrl_c_ends_a_long_query(servers, topic, tmp_path):
    sql = f"select max(hash(i)), (select count(*) from {topic}) from range(1000000000000) t(i)"
    arguments = [sys.executable, "-m", "zbroker", "query", sql, "--servers", servers]
    with subprocess.Popen(arguments, env=os.environ | {"ZBROKER_STATE_DIR": str(tmp_path)}) as process:
        try:
            wait_for(lambda: list(tmp_path.glob("columns/readers/*")), PATIENCE, "the query to begin")
            before = psutil.Process(process.pid).cpu_times().user
            wait_for(lambda: psutil.Process(process.pid).cpu_times().user > before + 1, PATIENCE, "DuckDB to work")
            process.send_signal(signal.SIGINT)
            assert process.wait(PATIENCE) == 130
        finally:
            process.kill()
    assert list(tmp_path.glob("columns/readers/*")) == []


def test_a_query_runs_in_a_notebook_without_ipywidgets(servers):
    cell = f"""
import sys, types, zbroker
sys.modules["IPython"] = types.ModuleType("IPython")
sys.modules["IPython"].get_ipython = lambda: types.SimpleNamespace(config={{"IPKernelApp": {{}}}})
sys.modules["ipywidgets"] = None
assert zbroker.query("select 7", servers={servers!r}).fetchall() == [(7,)]
"""
    subprocess.run([sys.executable, "-c", cell], check=True, timeout=PATIENCE)


def test_a_comparison_with_a_devices_nan_gets_a_note(archive, topic, caplog):
    archive.send(b'{"celsius": 20}', b'{"celsius": nan}')
    archive.catch_up()
    assert archive.query("select count(*) from T where celsius > 90") == [(0,)]
    assert "leaves out 1 value of the field 'celsius'" in caplog.text


def test_a_result_does_not_replace_a_pipe(command, tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    assert command("select 1", "--parquet", pipe)[0] == 2
    assert pipe.is_fifo()
