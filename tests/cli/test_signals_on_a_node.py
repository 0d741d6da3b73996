"""Commands that are stopped, frozen, or asked by a person whether they are meant, against a real node."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from zbroker import Admin, Producer
from zbroker.testing.nodes import NodeProcess, running_node, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.real_starts]

SESSION = 10
"""Seconds after which a silent member is out of its group."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_node(tmp_path_factory.mktemp("node")) as node:
        yield node


def start(node: NodeProcess, *arguments: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", "zbroker", *arguments, "--servers", node.servers],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    )  # fmt: skip


ENDS = [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGHUP, 129)]


@pytest.mark.parametrize(("number", "status"), ENDS)
def test_a_signal_ends_a_member_in_order(server: NodeProcess, number: signal.Signals, status: int) -> None:
    topic = f"ends-{status}"
    with Admin(server.servers) as admin, Producer(server.servers) as producer:
        admin.create_topic(topic)
        producer.send(topic, b"1").result(10)
        member = start(server, "consume", topic, "--group", topic, "--from", "earliest")
        assert member.stdout is not None
        assert member.stdout.readline() == b"1\n"
        producer.send(topic, b"2").result(10)
        assert member.stdout.readline() == b"2\n"
        member.send_signal(number)
        _, said = member.communicate(timeout=20)
        assert (member.returncode, said) == (status, b"")
        found = admin.describe_group(topic)
    assert found.members == ()
    assert [one.offset for one in found.offsets] == [2]


def test_sigterm_ends_a_producer_once_all_is_sent(server: NodeProcess) -> None:
    with Admin(server.servers) as admin:
        admin.create_topic("sent")
        process = start(server, "produce", "sent")
        assert process.stdin is not None
        process.stdin.write(b"1\n2\n")
        process.stdin.flush()
        wait_for(lambda: admin.offsets("sent") == {0: 2}, 10, "the records")
        process.send_signal(signal.SIGTERM)
        _, said = process.communicate(timeout=20)
    assert process.returncode == 143
    assert said == b"zbroker: interrupted: 2 records acknowledged\n"


def test_a_member_that_was_frozen_goes_on(server: NodeProcess) -> None:
    with Admin(server.servers) as admin, Producer(server.servers) as producer:
        admin.create_topic("frozen")
        producer.send("frozen", b"before").result(10)
        member = start(server, "consume", "frozen", "--group", "g", "--from", "earliest")
        assert member.stdout is not None
        assert member.stdout.readline() == b"before\n"
        member.send_signal(signal.SIGSTOP)
        wait_for(lambda: not admin.describe_group("g").members, 3 * SESSION, "the member to be out")
        member.send_signal(signal.SIGCONT)
        producer.send("frozen", b"after").result(10)
        line = member.stdout.readline()
        while line == b"before\n":  # it may not have been committed
            line = member.stdout.readline()
        assert line == b"after\n"
        member.send_signal(signal.SIGTERM)
        _, said = member.communicate(timeout=20)
    assert b"it joins again" in said


# A person at a terminal ---


def at_a_terminal(node: NodeProcess, *arguments: str, until: bytes, answer: bytes) -> tuple[int, str]:
    """Runs a command in a terminal of its own, and types once something was written there."""
    pty = pytest.importorskip("pty")
    pid, terminal = pty.fork()
    if pid == 0:
        command = [sys.executable, "-m", "zbroker", *arguments, "--servers", node.servers]
        os.execv(sys.executable, command)
    shown = b""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        try:
            shown += os.read(terminal, 4096)
        except OSError:  # the other side is closed
            break
        if answer and until in shown:
            os.write(terminal, answer)
            answer = b""
    _, status = os.waitpid(pid, 0)
    os.close(terminal)
    return os.waitstatus_to_exitcode(status), shown.decode()


def test_a_person_is_asked_before_a_topic_is_deleted(server: NodeProcess) -> None:
    with Admin(server.servers) as admin:
        admin.create_topic("precious")
        question = "delete topic precious with 0 records for good?"
        for answer in (b"n\n", b"\n", b"\x04"):
            status, shown = at_a_terminal(server, "topic", "delete", "precious", until=b"[y/N]", answer=answer)
            assert status == 1
            assert question in shown
            assert "nothing was changed" in shown
        assert [topic.name for topic in admin.topics() if topic.name == "precious"]
        status, shown = at_a_terminal(server, "topic", "delete", "precious", until=b"[y/N]", answer=b"y\n")
        assert status == 0
        assert "deleted topic precious" in shown
        admin.create_topic("precious")
        _, shown = at_a_terminal(server, "topic", "delete", "precious", "--yes", until=b"?", answer=b"")
        assert "?" not in shown


def test_a_terminal_says_what_is_waited_for(server: NodeProcess) -> None:
    with Admin(server.servers) as admin:
        admin.create_topic("quiet")
    status, shown = at_a_terminal(server, "consume", "quiet", until=b"to stop", answer=b"\x03")
    assert status == 130
    assert "waiting for new records of quiet; press Ctrl-C to stop" in shown


# The last records, and an end ---


def test_the_last_records_and_those_until_a_time(server: NodeProcess) -> None:
    with Admin(server.servers) as admin, Producer(server.servers) as producer:
        admin.create_topic("times", partitions=2)
        for second in range(6):
            producer.send("times", b"%d" % second, timestamp=second * 1000, partition=second % 2)

    def values(*options: str, topic: str = "times") -> list[bytes]:
        process = start(server, "consume", topic, *options)
        out, errors = process.communicate(timeout=30)
        assert process.returncode == 0, errors
        return out.split()

    assert values("--last", "3", "--until-end") == [b"3", b"4", b"5"]
    assert values("--last", "1", "--until-end", "--partition", "0") == [b"4"]
    assert values("--last", "9", "--max", "2", topic="ti*") == [b"0", b"1"]
    assert sorted(values("--from", "4", "--until-end", topic="no*")) == []
    until = "--until=1970-01-01T00:00:03Z"
    assert sorted(values("--from", "earliest", until)) == [b"0", b"1", b"2"]
    assert sorted(values("--from=1970-01-01T00:00:01Z", until)) == [b"1", b"2"]
    follower = start(server, "consume", "times", "--last", "1", "--json")
    assert follower.stdout is not None
    assert json.loads(follower.stdout.readline())["value"] == "5"
    with Producer(server.servers) as producer:
        producer.send("times", b"6").result(10)
    assert json.loads(follower.stdout.readline())["value"] == "6", "it goes on behind them"
    follower.terminate()
    follower.communicate(timeout=20)
