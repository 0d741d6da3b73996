"""`KeyValueTable.lock` and `zbroker table lock` on a real node, with holders that are killed and frozen."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from click.testing import CliRunner
from support.patience import PATIENCE
from support.sites import running_site

from zbroker import Admin, InvalidRequest, KeyValueTable, LeaseLost, WaitTimedOut
from zbroker.cli.root import cli
from zbroker.testing.nodes import running_node, wait_for

HOLDER = """
import os, sqlite3, sys
from zbroker import KeyValueTable, LeaseLost

servers, topic, path = sys.argv[1:]
database = sqlite3.connect(path, isolation_level=None, timeout=60)
with KeyValueTable(servers, topic, request_timeout=60) as table:
    while True:
        lock = table.lock("k", ttl=1)
        print(lock.fencing_number, flush=True)
        sys.stdin.readline()
        # It writes without a look at the lock, like a program that froze just after its check.
        written = database.execute(
            "INSERT INTO writes SELECT :number, :pid WHERE :number >= (SELECT coalesce(max(number), 0) FROM writes)",
            {"number": lock.fencing_number, "pid": os.getpid()},
        )
        print(written.rowcount, lock.held, flush=True)
        sys.stdin.readline()
        try:
            lock.release()
        except LeaseLost:
            pass
"""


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


@pytest.fixture
def start():
    """Starts Python with arguments, and kills it after the test."""
    with contextlib.ExitStack() as stack:

        def started(*arguments):
            pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            process = stack.enter_context(subprocess.Popen([sys.executable, *arguments], text=True, **pipes))
            stack.callback(process.kill)
            return process

        yield started


def test_wrong_arguments_are_refused_before_anything_is_sent():
    wrong = [("ttl", ttl) for ttl in (0, 0.5, 1e6, None, True, "10", float("nan"))]
    wrong += [("timeout", -1), ("holder", b"me"), ("holder", "\udc80")]
    with KeyValueTable(None, "t") as table:
        for name, value in wrong:
            with pytest.raises(InvalidRequest, match=f"{name} is"):
                table.lock("k", **{name: value})


@pytest.mark.processes
def test_a_lock_has_one_holder_and_a_waiter_gets_it_next(table):
    with ThreadPoolExecutor() as pool, table.lock("k", ttl=600, holder="line 1") as first:
        with pytest.raises(WaitTimedOut, match="is held by 'line 1'"):
            table.lock("k", timeout=0)
        waiter = pool.submit(table.lock, "k", timeout=PATIENCE)
        assert not first.wait_lost(0)
        assert json.loads(table.get("k").value)["fencing_number"] == first.fencing_number
    with waiter.result() as second:
        assert second.fencing_number > first.fencing_number
        first.release()  # a second time, which leaves the next holder alone
        with pytest.raises(LeaseLost, match="was released"):
            first.check()
    assert json.loads(table.get("k").value)["holder"] is None


@pytest.mark.processes
def test_a_lock_is_renewed_beside_a_loop_of_writes_until_its_key_is_deleted(table):
    lock = table.lock("k", ttl=4)
    revisions = set()
    while len(revisions) < 3:
        revisions.add(table.get("k").offset)
        table.put("other", "")
        lock.check()
    table.delete("k")
    assert lock.wait_lost(PATIENCE)
    with pytest.raises(LeaseLost, match="its key was deleted"):
        lock.release()


@pytest.mark.processes
def test_the_end_of_a_block_reports_a_loss_unless_the_block_has_failed(table):
    def overwrite_and_fail():
        table.put("k", "mine")
        raise KeyError

    with pytest.raises(LeaseLost), table.lock("k"):
        table.delete("k")
    with pytest.raises(KeyError), table.lock("k"):
        overwrite_and_fail()
    assert table.get("k").value == b"mine"


@pytest.mark.processes
def test_a_holder_notices_an_outage_and_numbers_rise_after_a_restore(tmp_path):
    with running_site(tmp_path) as site:
        with Admin(site.servers, PATIENCE) as admin:
            admin.create_topic("t", partitions=1, cleanup="compact")
        with KeyValueTable(site.servers, "t", request_timeout=PATIENCE) as table:
            table.lock("k").release()
            site.back_up()
            forgotten = table.lock("k", ttl=600)
            site.restore()
            lock = table.lock("k", ttl=1, timeout=PATIENCE)
            assert lock.fencing_number > forgotten.fencing_number
            with pytest.raises(LeaseLost, match="restored"):
                forgotten.release()
            site.node.kill()
            assert lock.wait_lost(PATIENCE)
            with pytest.raises(LeaseLost, match="not renewed within its ttl of 1 s"):
                lock.check()


@pytest.mark.processes
def test_with_holders_killed_and_frozen_no_two_succeed_with_one_number(shared_node, topic, tmp_path, start):
    path = tmp_path / "resource.db"

    def go_on(holder):
        print(file=holder.stdin, flush=True)
        return holder.stdout.readline().split()

    def new_holder():
        holder = start("-c", HOLDER, shared_node.servers, topic, str(path))
        numbers.append(int(holder.stdout.readline()))
        return holder

    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("CREATE TABLE writes (number, pid)")
        numbers = []
        succeeded = []
        frozen = new_holder()
        for _ in range(2):
            frozen.send_signal(signal.SIGSTOP)
            killed = new_holder()
            assert go_on(killed)[0] == "1"
            succeeded.append((numbers[-1], killed.pid))
            frozen.send_signal(signal.SIGCONT)
            assert go_on(frozen) == ["0", "False"], "its write is refused, and it knows of its loss"
            killed.kill()
            numbers.append(int(go_on(frozen)[0]))
        assert go_on(frozen)[0] == "1"
        succeeded.append((numbers[-1], frozen.pid))
        assert database.execute("SELECT * FROM writes").fetchall() == succeeded
    assert numbers == sorted(set(numbers))


@pytest.mark.processes
def test_the_command_passes_the_number_and_the_status_on(shared_node, topic, table, tmp_path):
    def run(*arguments):
        return CliRunner().invoke(cli, ["table", "lock", topic, "k", "--servers", shared_node.servers, *arguments])

    noted = tmp_path / "number"
    assert run("--", "sh", "-c", f"echo $ZBROKER_FENCING_NUMBER > {noted}; exit 3").exit_code == 3
    assert json.loads(table.get("k").value)["fencing_number"] == int(noted.read_text())
    assert "cannot start" in run("--", str(tmp_path / "missing")).stderr
    assert run().exit_code == run("--wait", "1", "--no-wait", "true").exit_code == 2
    with table.lock("k", timeout=0, holder="line 1"):
        assert "sh -c" in run("--no-wait", "--", "echo hello").stderr  # said before any wait for the lock
        for limit in ("--no-wait", "--wait=10ms"):
            refused = run(limit, "--", "true")
            assert refused.exit_code == 75
            assert "is held by 'line 1'" in refused.stderr


@pytest.mark.processes
def test_the_command_ends_with_its_lock_and_the_lock_with_a_signal(shared_node, topic, table, start):
    def start_command(ttl):
        options = ["--servers", shared_node.servers, "--ttl", ttl]
        process = start(
            "-m", "zbroker", "table", "lock", topic, "k", *options, "--", "sh", "-c", "echo $$; exec sleep 600"
        )
        return process, int(process.stdout.readline())

    process, pid = start_command("4")
    table.delete("k")
    assert process.wait(PATIENCE) == 75
    assert process.stderr.read().count("is lost") == 1
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    process, _ = start_command("600")
    process.terminate()
    assert process.wait(PATIENCE) == 128 + signal.SIGTERM
    table.lock("k", timeout=0).release()


@pytest.mark.processes
def test_the_command_reads_the_input_and_ends_with_the_lock_of_a_frozen_holder(shared_node, topic, start):
    options = ["--servers", shared_node.servers, "--ttl", "3"]
    script = "read word; echo $$ $word; exec sleep 600"
    process = start("-m", "zbroker", "table", "lock", topic, "k", *options, "--", "sh", "-c", script)
    print("bread", file=process.stdin, flush=True)
    pid, word = process.stdout.readline().split()
    assert word == "bread"
    process.send_signal(signal.SIGSTOP)
    wait_for(lambda: not psutil.pid_exists(int(pid)), PATIENCE, "the command's end")
    process.send_signal(signal.SIGCONT)
    assert process.wait(PATIENCE) == 75
