"""`zbroker produce --outbox` and `zbroker outbox`."""

from __future__ import annotations

import json
import signal
import subprocess

import pytest
from click.testing import CliRunner
from support.bridges import stored, values
from support.outboxes import is_saved
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.base.system import WINDOWS
from zbroker.base.system.node_processes import start_python
from zbroker.cli.root import cli
from zbroker.client.outbox import outbox_loop, store
from zbroker.testing.nodes import free_ports, wait_for


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(outbox_loop, "OFFLINE_AFTER", 0.01)
    monkeypatch.setattr(store, "LOCK_TIMEOUT", 0)


@pytest.fixture
def nowhere():
    return f"127.0.0.1:{free_ports(1)}"


def run(line, data="", status=0):
    result = CliRunner().invoke(cli, line.split(), input=data)
    assert result.exit_code == status, result.output
    return result


def counts():
    return {each["topic"]: (each["waiting"], each["refused"]) for each in json.loads(run("outbox o.db --json").stdout)}


@pytest.mark.slow
def test_input_is_saved_offline_and_a_misspelt_topic_can_be_dropped(nowhere):
    table = "\ufefftime;celsius\r\n2027-01-04T06:00:00Z;1,5\r\n2027-01-04T06:01:00Z;2,5\r\n"
    said = run(f"produce rooms --csv --time-field time --outbox o.db --servers {nowhere}", table).stderr
    assert "keeps 2 records for the next start: no server answers" in said
    run(f"produce romos --json --outbox o.db --servers {nowhere}", '{"value": "a", "timestamp": 0}')
    assert [line.split() for line in run("outbox o.db").stdout.splitlines()] == [
        ["TOPIC", "WAITING", "OLDEST", "REFUSED"],
        ["romos", "1", "1970-01-01T00:00:00.000Z", "0"],
        ["rooms", "2", "2027-01-04T06:00:00.000Z", "0"],
    ]
    assert "no refused records for romos" in run("outbox o.db --drop romos --refused", status=1).stderr
    assert "removed 1 record for romos" in run("outbox o.db --drop romos").stderr
    assert "keeps 2 records" in run(f"produce rooms --outbox o.db --timeout 0.05 --servers {nowhere}").stderr
    assert counts() == {"rooms": (2, 0)}


def test_an_upload_from_a_misspelt_outbox_is_not_silent(nowhere):
    upload = f"produce rooms --outbox o.db --servers {nowhere}"
    assert "nothing was uploaded: the input is empty, and the outbox o.db did not exist" in run(upload).stderr
    assert run(upload).stderr == ""
    assert "did not exist" not in run(f"produce rooms --outbox new.db --servers {nowhere}", "21.5\n").stderr


def test_records_for_a_missing_partition_are_kept_as_refused(node, nowhere):
    node.admin.create_topic("narrow")
    run(f"produce narrow --partition 1 --outbox o.db --servers {nowhere}", "1\n2\n")
    assert "no partition 1" in run(f"produce narrow --outbox o.db --servers {node.servers} --timeout {PATIENCE}").stderr
    assert counts() == {"narrow": (0, 2)}


def test_empty_input_uploads_and_refused_records_can_be_sent_again(node, nowhere):
    node.admin.create_topics(["a", "b"], 2)
    for topic in "ab":
        node.admin.set_schema(topic, {"type": "integer"})
    misfit = {"timestamp": 7, "key": "k", "value": {"base64": "/w=="}, "headers": [["h", None]], "partition": 0}
    run(f"produce a --json --outbox o.db --servers {nowhere}", json.dumps([misfit, {"value": "1"}]))
    run(f"produce b --outbox o.db --servers {nowhere}", "two\n2\n")
    said = run(f"produce a --outbox o.db --servers {node.servers} --timeout {PATIENCE}").stderr
    assert "has set aside 1 record for 'a'" in said
    assert (values(node.servers, "a"), values(node.servers, "b")) == ([b"1"], [b"2"])
    assert counts() == {"a": (0, 1), "b": (0, 1)}
    assert "the last refusal for a: the record does not fit" in run("outbox o.db").stderr
    assert "choose one with --topic" in run("outbox o.db --refused", status=1).stderr
    refused = run("outbox o.db --refused --topic a").stdout
    node.admin.create_topic("mended", 2)
    run(f"produce mended --json --servers {node.servers}", refused)
    (record,) = stored(node.servers, "mended")
    assert (record.partition, record.timestamp, record.key, record.value) == (0, 7, b"k", b"\xff")
    assert record.headers == (("h", None),)
    run("outbox o.db --drop a --refused")
    assert counts() == {"b": (0, 1)}


@pytest.mark.parametrize(
    ("line", "status", "sentence"),
    [
        ("produce t --outbox o.db --once a.csv", 2, "--outbox and --once cannot be used together"),
        ("produce t --outbox o.db --acks leader", 2, "--outbox and --acks leader cannot be used together"),
        ("produce t --outbox nas:o.db", 2, "looks like a URL"),
        ("produce t --outbox missing/o.db", 1, "create the folder"),
        ("outbox o.db", 1, "o.db: " if WINDOWS else "o.db: No such file"),
        ("outbox empty", 1, "is an empty file, not an outbox"),
        ("outbox table.csv", 1, "is damaged, or no outbox"),
    ],
)
def test_a_mistake_gets_one_sentence_and_changes_no_file(tmp_path, nowhere, line, status, sentence):
    files = {"empty": b"", "table.csv": b"a,b\n1,2\n" * 100}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    servers = f" --servers {nowhere}" if line.startswith("produce") else ""
    (said,) = run(line + servers, status=status).stderr.splitlines()
    assert sentence in said
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == files


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.long)])
def test_a_running_command_locks_its_outbox_and_its_input_outlasts_a_signal(nowhere, tmp_path, number):
    if WINDOWS and number == signal.SIGINT:
        pytest.skip("Windows cannot send Ctrl-C to one process")
    log = tmp_path / "log"
    command = ["-m", "zbroker", "produce", "t", "--outbox", "o.db", "--servers", nowhere]
    with (
        log.open("wb") as output,
        start_python(command, stdin=subprocess.PIPE, stderr=output, bufsize=0) as process,
    ):
        process.stdin.write(b"first line\nsecond line\n")
        wait_for(lambda: is_saved(b"second line", tmp_path / "o.db"), PATIENCE, "the input to be saved")
        assert "is in use" in run("outbox o.db", status=1).stderr
        assert "is in use" in run(f"produce t --outbox o.db --servers {nowhere}", status=1).stderr
        process.send_signal(number)
        status = process.wait(PATIENCE)
    if not WINDOWS:  # there, SIGTERM is a kill
        assert (status, "zbroker: interrupted: " in log.read_text()) == (128 + number, True)
    assert counts() == {"t": (2, 0)}


def test_an_outbox_without_records_says_so(nowhere):
    Producer(nowhere, outbox="o.db").close()
    assert run("outbox o.db").stderr == "zbroker: o.db has no records\n"
    assert run("outbox o.db --refused").stdout == ""
