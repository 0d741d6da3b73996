"""`KeyValueTable` and `zbroker table` on real nodes."""

from __future__ import annotations

import itertools
import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner
from support.patience import PATIENCE

from zbroker import (
    Admin,
    ClientClosed,
    Conflict,
    InvalidRequest,
    InvalidTopic,
    KeyValueTable,
    Producer,
    RequestTimedOut,
)
from zbroker.cli.root import cli
from zbroker.testing.nodes import ClusterProcesses, running_node, wait_for


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as running:
        yield running


@pytest.fixture
def topic(shared_node, request):
    with Admin(shared_node.servers, PATIENCE) as admin:
        return admin.create_topic(request.node.name, partitions=1, cleanup="compact").name


@pytest.fixture
def table(shared_node, topic):
    with KeyValueTable(shared_node.servers, topic, request_timeout=PATIENCE) as opened:
        yield opened


def test_wrong_arguments_are_refused_before_anything_is_sent():
    with pytest.raises(InvalidTopic):
        KeyValueTable(None, "__groups")
    for timeout in (0, None, float("nan"), "1"):
        with pytest.raises(InvalidRequest, match="request_timeout"):
            KeyValueTable(None, "t", request_timeout=timeout)
    with KeyValueTable(None, "t") as table:
        for call in (lambda: table.put("k", None), lambda: table.get(1), lambda: table.watch(None)):
            with pytest.raises(InvalidRequest, match="is bytes or str"):
                call()
        for expected in (-1, True, "0"):
            with pytest.raises(InvalidRequest, match="expected is a revision"):
                table.delete("k", expected=expected)
    with pytest.raises(ClientClosed, match="the table was closed"):
        table.get("k")


@pytest.mark.processes
def test_reads_writes_and_a_watch(shared_node, topic, table):
    revision = table.put("oven.limit", "220")
    table.create("", b"")
    changes = table.watch("oven.")
    assert table.get(b"oven.limit").offset == revision
    table.put("oven.limit", b"230", expected=revision)
    for call in (lambda: table.create("", "x"), lambda: table.delete("oven.limit", expected=revision)):
        with pytest.raises(Conflict):
            call()
    with Producer(shared_node.servers) as producer:
        producer.send(topic, b"shut", key=b"oven.door", timestamp=1_700_000_000_000).result(PATIENCE)
    assert table.get("oven.door").timestamp == 1_700_000_000_000
    assert list(table.items().items()) == [(b"", b""), (b"oven.door", b"shut"), (b"oven.limit", b"230")]
    table.delete("oven.limit")
    assert (table.get("oven.limit"), table.items("oven.")) == (None, {b"oven.door": b"shut"})
    assert [next(changes).value for _ in range(4)] == [b"220", b"230", b"shut", None]
    with ThreadPoolExecutor() as pool:
        rest = pool.submit(list, changes)
        table.put("other", "the watch holds up nothing")
        table.close()
        assert rest.result(PATIENCE) == []


@pytest.mark.processes
def test_a_watch_marks_the_end_of_the_current_records(table):
    empty = table.watch(mark_ready=True)
    table.put("a", "1")
    filled = table.watch(mark_ready=True)
    table.put("b", "2")
    for changes, expected in ((empty, [None, b"a", b"b"]), (filled, [b"a", None, b"b"])):
        assert [record and record.key for record in itertools.islice(changes, 3)] == expected


@pytest.mark.processes
def test_commands(shared_node, topic):
    def run(command, *arguments):
        done = CliRunner().invoke(cli, ["table", command, topic, "--servers", shared_node.servers, *arguments])
        return done.exit_code, done.stdout

    assert run("put", "a", "1", "--create") == (0, "0\n")
    assert run("put", "a", "2", "--create") == run("put", "a", "2", "--expected", "7") == (1, "")
    assert run("put", "a", "2", "--create", "--expected", "0") == (2, "")
    assert run("put", "--expected", "0", "--", "a", "-2") == (0, "1\n")
    assert run("put", "b", "") == (0, "2\n")
    assert (run("get", "a"), run("list"), run("list", "b")) == ((0, "-2\n"), (0, "a=-2\nb=\n"), (0, "b=\n"))
    assert json.loads(run("get", "a", "--json")[1])["offset"] == 1
    assert run("get", "c") == run("delete", "c") == run("delete", "a", "--expected", "0") == (1, "")
    command = [sys.executable, "-m", "zbroker", "table", "watch", topic, "a", "--servers", shared_node.servers]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
        try:
            assert watch.stdout.readline() == "a=-2\n"
            assert run("delete", "a", "--expected", "1") == (0, "")
            assert watch.stdout.readline() == "a\n"
            watch.send_signal(signal.SIGINT)
            assert watch.wait(PATIENCE) == 130
        finally:
            watch.kill()


@pytest.mark.processes
def test_the_command_watch_ends_with_its_reader_though_nothing_changes(shared_node, topic, table):
    table.put("ready", "yes")
    command = [sys.executable, "-m", "zbroker", "table", "watch", topic, "--servers", shared_node.servers]
    command += ["--ready-line", "that is all"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as watch:
        try:
            assert watch.stdout.readline() == "ready=yes\n"
            assert watch.stdout.readline() == "that is all\n"
            watch.stdout.close()
            assert (watch.wait(PATIENCE), watch.stderr.read()) == (0, "")
        finally:
            watch.kill()


@pytest.mark.processes
def test_a_thread_that_gets_no_turn_gives_up_and_writes_nothing(table):
    with table._locked(), ThreadPoolExecutor() as pool:  # as a call that the cluster does not answer
        table._timeout = 0.05
        error = pool.submit(table.put, "k", "late").exception(PATIENCE)
        table._timeout = PATIENCE
    assert isinstance(error, RequestTimedOut)
    assert not error.outcome_unknown
    assert table.create("k", "first") == 0


@pytest.mark.processes
def test_a_watch_waits_for_a_node_that_is_down(node, caplog, monkeypatch):
    monkeypatch.setattr("zbroker.client.lasting_warning.USUAL_GAP_S", 0)
    with Admin(node.servers, PATIENCE) as admin:
        admin.create_topic("t", partitions=1, cleanup="compact")
    with ThreadPoolExecutor() as pool, KeyValueTable(node.servers, "t", request_timeout=PATIENCE) as table:
        changes = table.watch()
        table._timeout = 0.2  # only now: a busy machine may need longer to begin
        node.kill()
        change = pool.submit(next, changes)
        wait_for(lambda: "cannot be watched for now" in caplog.text, PATIENCE)
        table._timeout = PATIENCE
        node.start()
        table.put("k", "v")
        assert change.result(PATIENCE).value == b"v"


@pytest.mark.processes
@pytest.mark.long
def test_a_counter_of_several_threads_and_clients_is_exact_though_the_leader_is_killed(tmp_path):
    done = []

    def increase(table):
        count = 0
        while count < 25:
            record = table.get("n")
            try:
                done.append(table.put("n", str(int(record.value) + 1), expected=record.offset))
            except Conflict:
                continue
            count += 1

    with ClusterProcesses(tmp_path) as cluster:
        cluster.admin.create_topic("t", partitions=1, replicas=3, cleanup="compact")
        cluster.wait_until_healed()
        leader = cluster.leader_of("t")
        one, other = (KeyValueTable(cluster.servers, "t", request_timeout=PATIENCE) for _ in range(2))
        with ThreadPoolExecutor(4) as pool, one, other:
            one.create("n", "0")
            changes = other.watch()
            threads = [pool.submit(increase, table) for table in (one, one, other, other)]
            wait_for(lambda: len(done) >= 10, PATIENCE)
            cluster.kill(leader)
            for thread in threads:
                thread.result(PATIENCE)
            assert one.items() == {b"n": b"100"}
            assert [int(next(changes).value) for _ in range(101)] == list(range(101))
