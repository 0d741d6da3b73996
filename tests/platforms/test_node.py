"""A real node under the Python that runs the tests: its files, its restarts, a fail-over and `zbroker dev`."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq
from support.patience import PATIENCE

from zbroker import Admin, Consumer, Producer
from zbroker.base.system import WINDOWS, files
from zbroker.base.system.memory import resident_bytes
from zbroker.base.system.node_processes import ask_to_stop, start_python
from zbroker.node.disk.log_folders import read_topic_names
from zbroker.testing.lan import Lan
from zbroker.testing.members import MemberProcess
from zbroker.testing.nodes import ClusterProcesses, NodeProcess, free_ports, running_node, wait_for
from zbroker.testing.pytest_plugin import zbroker_cluster  # noqa: F401 - a fixture

pytestmark = [pytest.mark.keyless("a newcomer has no key")]

ROOT = Path(__file__).parents[2]
EVERY_BYTE = bytes(range(256)) + b"\r\n"
"""A file in text mode would change the line ends, and end at Ctrl-Z."""
STOPPABLE = """
from zbroker.base.system.node_processes import terminate_self, watch_parent
from zbroker.cli import main

watch_parent(terminate_self)
main()
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """One node for several tests, in a folder whose name no single code page of Windows has."""
    with running_node(tmp_path_factory.mktemp("node") / "Jürgen Жуков", key="") as running:
        yield running


def read(servers: str, topic: str) -> list[bytes | None]:
    with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
        return [record.value for record in consumer]


def write(servers: str, topic: str, values: list[bytes], **options: str) -> None:
    """Writes each value as a batch of its own, with one key."""
    with Producer(servers, **options) as producer:
        for value in values:
            producer.send(topic, value, key=b"oven").result(PATIENCE)


def folder_of(node: NodeProcess, topic: str) -> Path:
    (folder,) = [name for name, known in read_topic_names(node.data).items() if known == topic]
    return node.data / "topics" / folder


def assert_no_complaint(node: NodeProcess) -> None:
    assert not re.findall(r"(?m)^(?:\S+ \S+ (?:error|critical) .*|Traceback.*)", node.said()), node.said()


@pytest.mark.platforms
def test_only_a_node_on_windows_says_that_it_is_for_development(node: NodeProcess) -> None:
    assert ("only for development" in node.said()) == WINDOWS
    assert str(node.data) in node.said()
    assert "looks like a path of Windows" not in node.said()


@pytest.mark.platforms
@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
def test_every_byte_comes_back(node: NodeProcess, compression: str) -> None:
    values = [EVERY_BYTE, EVERY_BYTE * 2000]
    node.admin.create_topic(compression)
    write(node.servers, compression, values, compression=compression)
    assert read(node.servers, compression) == values


@pytest.mark.platforms
def test_names_that_no_file_could_have_are_topics_of_their_own(node: NodeProcess) -> None:
    names = ["aux.power", "nul", "Ovens"]
    node.admin.create_topics(names)
    for name in names:
        write(node.servers, name, [name.encode()])
    assert [read(node.servers, name) for name in names] == [[name.encode()] for name in names]


@pytest.mark.platforms
def test_readers_get_only_the_committed_transaction(node: NodeProcess) -> None:
    node.admin.create_topic("debits")
    with Producer(node.servers, transactional_id="bank") as producer:
        with contextlib.suppress(ValueError), producer.transaction() as transaction:
            transaction.send("debits", b"aborted").result(PATIENCE)
            raise ValueError
        with producer.transaction() as transaction:
            transaction.send("debits", b"committed")
    wait_for(lambda: read(node.servers, "debits") == [b"committed"], PATIENCE, "the committed record alone")


@pytest.mark.platforms
def test_a_group_goes_on_where_its_member_was_stopped(node: NodeProcess, tmp_path: Path) -> None:
    node.admin.create_topic("orders")
    write(node.servers, "orders", [b"first"])
    member = MemberProcess("desk", node.servers, "orders", "billing", tmp_path)
    try:
        journal = tmp_path / "desk.journal"
        wait_for(lambda: journal.exists() and "got" in journal.read_text(), PATIENCE, "the member's first record")
        assert member.stop(PATIENCE) == 0, member.said()
    finally:
        member.kill()
    write(node.servers, "orders", [b"second"])
    with Consumer(node.servers, "orders", group="billing", start="earliest") as consumer:
        assert next(iter(consumer)).value == b"second"


@pytest.mark.platforms
def test_compaction_replaces_segments_that_are_being_read(node: NodeProcess) -> None:
    node.admin.create_topic("settings", cleanup="compact", min_dirty=1, segment_size="1KiB", segment_age="1ms")
    values = [b"%d" % number + EVERY_BYTE for number in range(20)]
    write(node.servers, "settings", values)
    wait_for(lambda: read(node.servers, "settings") == values[-1:], PATIENCE, "compaction")
    assert_no_complaint(node)


@pytest.mark.platforms
def test_retention_removes_segments_that_were_read(node: NodeProcess) -> None:
    node.admin.create_topic("brief", segment_size="1KiB")
    write(node.servers, "brief", [EVERY_BYTE * 4] * 4)
    assert len(read(node.servers, "brief")) == 4
    first = min(folder_of(node, "brief").glob("0/*.log"))
    node.admin.alter_topic("brief", retention="1s")
    # A storage thread removes the file first. The log's start moves when that request has completed.
    wait_for(lambda: node.admin.offsets("brief", "earliest")[0] > 0, PATIENCE, "the log's new start")
    assert not os.path.exists(first)
    assert_no_complaint(node)


@pytest.mark.platforms
def test_a_deleted_topic_leaves_no_files(node: NodeProcess) -> None:
    node.admin.create_topic("gone", partitions=4)
    with Producer(node.servers) as producer:
        for partition in range(4):
            producer.send("gone", EVERY_BYTE, partition=partition)
    assert len(read(node.servers, "gone")) == 4
    folder = folder_of(node, "gone")
    assert len(os.listdir(folder)) == 4
    node.admin.delete_topic("gone")
    wait_for(lambda: not next(os.walk(folder), ("", [], []))[1], PATIENCE, "the partitions' folders' removal")
    assert_no_complaint(node)


@pytest.mark.platforms
def test_a_second_node_is_kept_out_of_the_folder(node: NodeProcess) -> None:
    command = [sys.executable, "-m", "zbroker", "run", str(node.config)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=PATIENCE, check=False)
    assert done.returncode == 1
    assert b"in use by another node (process %d)" % node.pid in done.stderr


@pytest.mark.platforms
def test_records_outlast_a_kill_and_an_orderly_stop(node: NodeProcess) -> None:
    node.admin.create_topic("kept")
    write(node.servers, "kept", [EVERY_BYTE])
    node.kill()
    node.start(PATIENCE)
    write(node.servers, "kept", [b"after the kill"])
    assert node.stop(PATIENCE) == 0
    assert "stopped: everything is on disk" in node.said()
    assert not (node.data / "lock").exists()
    node.start(PATIENCE)
    assert read(node.servers, "kept") == [EVERY_BYTE, b"after the kill"]
    assert_no_complaint(node)


@pytest.mark.platforms("windows")
def test_a_file_that_another_program_has_open_is_replaced_once_that_closes_it(tmp_path: Path) -> None:
    old, new = tmp_path / "checkpoint.tmp", tmp_path / "checkpoint"
    old.write_bytes(b"newer")
    with new.open("wb") as scanner:
        before_each_attempt = iter([scanner.flush, scanner.close])
        files.change_names(lambda: files.rename(str(old), str(new)), lambda: next(before_each_attempt)())
        assert scanner.closed
    assert new.read_bytes() == b"newer"


@pytest.mark.platforms
def test_the_memory_that_a_process_takes_is_measured() -> None:
    taken = b"x" * (64 << 20)
    assert len(taken) <= resident_bytes() < 16 << 30


@pytest.mark.platforms("windows")
def test_what_a_test_cannot_do_on_windows_is_refused(node: NodeProcess) -> None:
    with pytest.raises(NotImplementedError, match="needs Linux or macOS; on Windows, kill it"):
        node.freeze()
    with pytest.raises(NotImplementedError, match="needs Linux; elsewhere, use ClusterProcesses"), Lan(["a"]):
        pass


@pytest.mark.platforms
@pytest.mark.parametrize("zbroker_cluster", [{"session_timeout": "5s"}], indirect=True, ids=["patient"])
def test_no_record_is_lost_or_repeated_when_the_leader_is_killed(zbroker_cluster: ClusterProcesses) -> None:  # noqa: F811
    cluster = zbroker_cluster
    cluster.wait_until_healed(PATIENCE)
    cluster.admin.create_topic("sales", replicas=3)
    values = [b"%d" % number for number in range(600)]
    with Producer(cluster.servers) as producer:
        sent = [producer.send("sales", value) for value in values[:300]]
        sent[0].result(PATIENCE)
        leader = cluster.leader_of("sales")
        cluster.kill(leader)
        sent += [producer.send("sales", value) for value in values[300:]]
        assert [each.result(PATIENCE).offset for each in sent] == list(range(600))
    assert read(cluster.servers, "sales") == values
    cluster.start(PATIENCE)
    cluster.wait_until_healed(PATIENCE)


# The commands ---


class Command:
    """A command of zbroker that keeps running. SIGTERM stands in for Ctrl-C, which needs a console on Windows."""

    def __init__(self, folder: Path, *arguments: object) -> None:
        self._log = folder / "command.log"
        with self._log.open("wb") as log:
            words = ["-c", STOPPABLE, *map(str, arguments)]
            self.process = start_python(words, stdin=subprocess.PIPE, stdout=log, stderr=log)

    def said(self) -> str:
        return self._log.read_text(encoding="utf-8")

    def wait_until_said(self, text: str) -> None:
        wait_for(lambda: text in self.said() or self.process.poll() is not None, PATIENCE, text)
        assert text in self.said()

    def stop(self) -> int:
        ask_to_stop(self.process)
        return self.process.wait(PATIENCE)

    def close(self) -> None:
        with self.process:
            self.process.kill()
        print(self.said())  # for the report of a failure


@pytest.mark.platforms
@pytest.mark.processes
def test_the_readmes_node_serves_its_plain_port(tmp_path: Path) -> None:
    port = free_ports(5)
    text = (ROOT / "configs/node1.yaml").read_text(encoding="utf-8")
    file = tmp_path / "configs/node1.yaml"
    file.parent.mkdir()
    file.write_text(text.replace(":5550", f":{port}").replace(":5595", f":{port + 4}"), encoding="utf-8")
    with contextlib.closing(Command(tmp_path, "run", file)) as run:
        run.wait_until_said("is serving")
        with Admin(f"127.0.0.1:{port}") as admin:
            admin.create_topic("sales")
        with zmq.Context() as context, context.socket(zmq.REQ) as client:
            client.linger, client.rcvtimeo = 0, PATIENCE * 1000
            client.connect(f"tcp://127.0.0.1:{port + 4}")

            def ask(*request: bytes) -> bytes | None:
                client.send_multipart(request)
                status, ticket, *_ = client.recv_multipart()
                return ticket if status == b"ok" else None

            ticket = wait_for(lambda: ask(b"ticket", b"sales"), PATIENCE, "a ticket")
            wait_for(lambda: ask(b"produce", ticket, b"store-7", b"12.00"), PATIENCE, "the record")
        assert read(f"127.0.0.1:{port}", "sales") == [b"12.00"]
        assert run.stop() == 0
        assert "stopped: everything is on disk" in run.said()


@pytest.mark.platforms("windows", "lowest")
@pytest.mark.processes
@pytest.mark.parametrize("end", ["stopped", "killed"])
def test_the_nodes_of_dev_stop_in_order_with_it(tmp_path: Path, end: str) -> None:
    data = tmp_path / "Жуков"
    arguments = ["dev", "--nodes", 2, "--data", data, "--port", free_ports(20), "--plain", 0]
    with contextlib.closing(Command(tmp_path, *arguments)) as dev:
        dev.wait_until_said("all 2 nodes serve")
        locks = [data / name / "lock" for name in ("node1", "node2")]
        pid = int(locks[0].read_text())
        kill = f"taskkill /f /pid {pid}" if WINDOWS else f"kill -9 {pid}"
        assert f"node1 is process {pid}; kill it with `{kill}`" in dev.said()
        assert f"data in {data / 'node1'}" in dev.said()
        if end == "stopped":
            assert dev.stop() == 0
            assert dev.said().count("stopped: everything is on disk") == 2
        else:
            dev.process.kill()
        wait_for(lambda: not any(map(os.path.exists, locks)), PATIENCE, "the nodes to stop")
