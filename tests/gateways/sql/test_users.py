"""One user's queries affect only that user, and the server's process from its start to its end."""

import contextlib
import re
import signal

import psutil
import psycopg
import pytest
from gateways.sql.ports import connect, running_port
from gateways.sql.raw import FLUSH, SYNC, Raw, bind, execute, parse, query
from gateways.sql.test_protocol import ENDLESS
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.gateways.sql.databases import DATABASES_MAX
from zbroker.gateways.sql.server import USER_CONNECTIONS_MAX
from zbroker.testing.nodes import free_ports, wait_for
from zbroker.testing.server_process import ServerProcess

pytestmark = pytest.mark.keyless("it has keys of its own")
COUNT = "select count(*) from ovens"


@pytest.fixture(scope="module")
def users(lab):
    lab.admin.create_topic("ovens")
    with Producer(lab.servers, key=lab.key) as producer:
        producer.send("ovens", '{"celsius": 180.5}')
    return [lab.user(read="ovens") for _ in range(DATABASES_MAX + 1)]


@pytest.fixture
def port(lab, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    with running_port(tmp_path, lab.servers, "--key", lab.key, "--memory", "64MiB") as running:
        yield running


def databases(port):
    return psutil.Process(port.process.pid).children()


def keep_busy(port, key):
    client = Raw(port, key=key)
    client.socket.sendall(parse(ENDLESS) + bind() + FLUSH + execute() + SYNC)
    assert client.receive()[0] == b"1"
    return client


def test_queries_that_take_too_much_fail_by_themselves(port, users):
    with connect(port, users[0]) as greedy, connect(port, users[1]) as modest:
        modest.execute(COUNT)
        before = databases(port)
        for sql, said in {
            "select list(x::text) from range(100000000) t(x)": "give the port more with --memory",
            "select 1 from range(1000001)": "more than 1,000,000 rows",
            "select repeat('x', 10000) from range(10000)": "more than 64",
            "copy (select 1 from range(1000001)) to stdout": "more than 1,000,000 rows",
            "select len(range(30000000))": "took more than 384",  # DuckDB's limit does not cover this
        }.items():
            with pytest.raises(psycopg.Error, match=said):
                greedy.execute(sql)
            assert greedy.execute(COUNT).fetchall() == modest.execute(COUNT).fetchall() == [(1,)]
        assert [process.is_running() for process in before].count(True) == 1


LARGE = "select repeat('x', 10000) from range(5000)"
"""The results of a user have room for two of these."""


def test_suspended_portals_lose_their_rows_and_block_no_other_query(port, users):
    with Raw(port, key=users[0]) as hung, connect(port, users[0]) as panel:
        hung.ask(query("begin"))
        hung.ask(parse("from range(3)"), bind(portal="small"), execute("small", 1), SYNC)
        for portal in "abc":
            assert hung.ask(parse(LARGE), bind(portal=portal), execute(portal, 1), SYNC) == "12DsZ"
            assert panel.execute(COUNT).fetchall() == [(1,)]
        assert hung.ask(execute("a", 1), SYNC) == "EZ"
        assert "the result was dropped" in hung.error["M"]
        assert hung.ask(execute("c", 1), execute("small"), SYNC) == "DsDDCZ"


@pytest.mark.parametrize(("sql", "start"), [(LARGE, b"T"), (f"copy ({LARGE}) to stdout", b"H")], ids=["rows", "copy"])
def test_clients_that_stop_reading_block_no_other_query(port, users, sql, start):
    with contextlib.ExitStack() as stack, connect(port, users[0]) as panel:
        hung = [stack.enter_context(Raw(port, key=users[0])) for _ in range(3)]
        for client in hung:
            client.socket.sendall(query(sql))
            assert client.receive()[0] == start
            assert panel.execute(COUNT).fetchall() == [(1,)]
        assert re.fullmatch("[Dd]+EZ", hung[0].until_ready())
        assert "the result was dropped" in hung[0].error["M"]
        assert hung[0].ask(query(COUNT)) == "TDCZ"
        assert re.fullmatch("[Dd]{5000}c?CZ", hung[2].until_ready())


def test_a_users_flood_leaves_room_for_others(port, users):
    with contextlib.ExitStack() as stack:
        for number in range(USER_CONNECTIONS_MAX):
            stack.enter_context(keep_busy(port, users[0]) if number < 6 else Raw(port, key=users[0]))
        with pytest.raises(psycopg.OperationalError, match="at most 100 connections"):
            connect(port, users[0])
        with connect(port, users[1]) as other:
            assert other.execute(COUNT).fetchall() == [(1,)]


def test_a_fifth_user_takes_the_longest_idle_database_but_no_busy_one(port, users):
    with contextlib.ExitStack() as stack:
        *others, fifth = (stack.enter_context(connect(port, key)) for key in users)
        for db in [*others, others[0]]:
            db.execute(COUNT)
        first, second, *rest = sorted(databases(port), key=psutil.Process.create_time)
        fifth.execute(COUNT)
        wait_for(lambda: not second.is_running(), PATIENCE)
        assert all(process.is_running() for process in (first, *rest))
        for key in (users[0], *users[2:]):
            stack.enter_context(keep_busy(port, key))
        with pytest.raises(psycopg.Error, match="4 other users have queries in progress"):
            others[1].execute(COUNT)


@pytest.mark.real_starts
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)])
def test_the_databases_and_their_files_end_with_the_server(port, users, tmp_path, number, status):
    with keep_busy(port, users[0]):
        (database,) = databases(port)
        assert list(tmp_path.glob("state/**/cache.db"))
        port.process.send_signal(number)
        assert port.process.wait(PATIENCE) == status
        wait_for(lambda: not database.is_running() or database.status() == psutil.STATUS_ZOMBIE, PATIENCE)
    assert not list(tmp_path.glob("state/**/cache.db"))


def test_without_a_cluster_a_client_is_told_why(tmp_path):
    waiting = ServerProcess("sql", tmp_path, f"127.0.0.1:{free_ports(1)}", "--timeout", "0.3")
    waiting.spawn()
    try:
        wait_for(lambda: "waiting for the cluster" in waiting.said(), PATIENCE)
        with pytest.raises(psycopg.OperationalError, match="no server answered"):
            connect(waiting)
    finally:
        waiting.kill()


def test_the_server_ends_if_the_cluster_needs_a_key(lab, tmp_path):
    keyless = ServerProcess("sql", tmp_path, lab.servers)
    keyless.spawn()
    assert keyless.process.wait(PATIENCE) == 1
    assert "key" in keyless.said()
