"""Commands as processes, where the system decides what becomes of their arguments, their output and their files."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.patience import PATIENCE

from zbroker import Consumer, Producer
from zbroker.backup.backup_folder import BackupFolder
from zbroker.base.system.node_processes import start_python
from zbroker.errors import BackupError
from zbroker.testing.nodes import NodeProcess, free_ports, running_node, wait_for

pytestmark = [pytest.mark.platforms("windows"), pytest.mark.keyless("it is about the system")]


@pytest.fixture(scope="module")
def one_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def node(one_node: NodeProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> NodeProcess:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZBROKER_SERVERS", one_node.servers)
    for name in ("PYTHONUTF8", "PYTHONIOENCODING"):
        monkeypatch.delenv(name, raising=False)
    return one_node


def zbroker(*arguments: str, given: bytes = b"", status: int = 0) -> bytes:
    """Returns a command's standard output, or its standard error if it is to fail."""
    command = [sys.executable, "-m", "zbroker", *arguments, f"--timeout={PATIENCE}"]
    done = subprocess.run(command, input=given, capture_output=True, timeout=3 * PATIENCE, check=False)
    assert done.returncode == status, done.stderr
    return done.stderr if status else done.stdout


def test_arguments_stay_as_typed_and_output_is_utf_8(node: NodeProcess) -> None:
    node.admin.create_topic("config", partitions=1, cleanup="compact")
    Path("°C").touch()
    value = "~/pa$$word %PATH% $PATH Ω"
    zbroker("table", "put", "config", "°*", value)
    listed = json.loads(zbroker("table", "list", "config", "--json"))
    assert (listed["key"], listed["value"]) == ("°*", value)
    assert "Ω".encode() in zbroker("table", "get", "config", "Ω", status=1)


def test_a_pipe_that_pauses_is_loaded_meanwhile(node: NodeProcess) -> None:
    node.admin.create_topic("piped", retention="forever")
    options = ["--csv", "--time-field", "time", "--time-zone", "local", "--on-error", "skip"]
    with (
        start_python(["-m", "zbroker", "produce", "piped", *options], stdin=subprocess.PIPE, bufsize=0) as command,
        Consumer(node.servers, "piped", start="earliest") as consumer,
    ):
        command.stdin.write(b"time,celsius\r\n1969-01-01 00:05,20\r\n" + b"2026-03-03 10:00,21\r\n" * 2000)
        assert json.loads(wait_for(lambda: consumer.poll(1), PATIENCE)[0].value)["celsius"] == 21


def test_a_topic_with_a_devices_name_is_archived_queried_and_replayed(node: NodeProcess) -> None:
    node.admin.create_topics(["aux.power", "replayed"])
    with Producer(node.servers) as producer:
        producer.send("aux.power", '{"unit": "°C"}'.encode()).result(PATIENCE)
    zbroker("bridge", "topic:aux.power", "parquet:history", "--group", "archive", "--until-end")
    node.admin.delete_topic("aux.power")
    sql = """select count(*) as "Ω" from "aux.power" where unit = '°C'""".encode("utf-16")
    assert json.loads(zbroker("query", "-", "--archive", "history", "--json", given=sql)) == {"Ω": 1}
    zbroker("bridge", r"parquet:history\aux~.power", "topic:replayed")
    assert sum(node.admin.offsets("replayed").values()) == 1


@pytest.mark.usefixtures("node")
def test_web_outlasts_its_first_chores_and_more_connections_than_select_takes() -> None:
    port = free_ports(1)
    program = "from zbroker.base import heap; heap.INTERVAL_MIN = 0; from zbroker.cli import main; main()"
    Path("page").mkdir()
    Path("page/wall.js").touch()

    def can_connect() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with ExitStack() as stack:
        arguments = ["-c", program, "web", "--listen", f"127.0.0.1:{port}", "--static", "page"]
        server = stack.enter_context(start_python(arguments, stdin=subprocess.DEVNULL))
        stack.callback(server.kill)
        wait_for(can_connect, PATIENCE, "the server")
        for _ in range(550):
            stack.enter_context(socket.create_connection(("127.0.0.1", port), PATIENCE))
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/wall.js", timeout=PATIENCE) as answer:
            assert answer.headers.get_content_type() == "text/javascript"
        assert server.poll() is None


def test_a_backup_keeps_a_second_one_out_and_leaves_nothing_if_it_fails(tmp_path: Path) -> None:
    with BackupFolder(tmp_path / "saved", create=True), pytest.raises(BackupError, match="another backup"):
        BackupFolder(tmp_path / "saved", create=True)
    assert os.listdir(tmp_path) == []
