"""The flow of messages, with clients that follow the protocol to its edges, and clients that break it."""

import contextlib
import random
import struct

import pytest
from gateways.sql import raw
from gateways.sql.raw import FLUSH, SYNC, Raw, bind, describe, execute, parse, query
from gateways.sql.test_parsers import MESSAGES, mutated

from zbroker.gateways.sql import conversation, server

ENDLESS = "select max(hash(x)) from range(1000000000000) t(x)"


@pytest.fixture
def client(port):
    with Raw(port) as connected:
        yield connected


def test_each_statement_of_a_query_is_answered_up_to_the_first_error(client):
    assert client.ask(query("select 1; set timezone = 'Europe/Berlin'; select nothing; select 2")) == "TDCCEZ"
    assert client.ask(query("set timezone = 'Europe/Berlin'")) == "CSZ"
    assert client.ask(query("-- ping")) == "IZ"


def test_after_an_error_messages_are_ignored_until_sync(client):
    assert client.ask(parse("select nothing"), bind(), execute(), query("select 1"), execute(), SYNC) == "12EZ"
    assert client.ask(parse("select 1"), bind(), describe(b"P"), execute(), SYNC) == "12TDCZ"


def test_flush_sends_what_is_waiting(client):
    client.socket.sendall(parse("select 1") + FLUSH)
    assert client.receive() == (b"1", b"")


def test_a_portal_gives_its_rows_in_pieces_until_its_transaction_ends(client):
    client.ask(query("begin"))
    assert client.ask(parse("from range(5)"), bind(portal="p"), execute("p", 2), SYNC) == "12DDsZ"
    assert client.bodies(b"Z") == [b"T"]
    client.ask(query("select 'between'"))
    assert client.ask(execute("p", 2), execute("p", 2), SYNC) == "DDsDCZ"
    assert client.values == ["2", "3", "4"]
    client.ask(query("commit"))
    assert client.ask(execute("p"), SYNC) == "EZ"
    assert client.error["C"] == "34000"


def test_deallocate_frees_prepared_statements(client):
    client.ask(parse("select 1", name="a"), parse("select 1", name="B"), SYNC)
    assert client.ask(query("deallocate A"), parse("select 2", name="a"), SYNC) + client.until_ready() == "CZ1Z"
    client.ask(query("deallocate all"))
    assert client.bodies(b"C") == [b"DEALLOCATE ALL\0"]
    assert client.ask(bind(statement="B"), SYNC) == "EZ"


def test_a_large_result_arrives_whole_and_in_order(client):
    client.ask(query("select range::text || repeat('x', 300) from range(30000) order by range desc"))
    assert [value.rstrip("x") for value in client.values] == [str(number) for number in reversed(range(30000))]


@pytest.mark.parametrize(
    ("messages", "state"),
    [
        ([parse("select 1", name="s"), parse("select 2", name="s")], "42P05"),
        ([parse("select 1; select 2")], "42000"),
        ([parse("select $1"), bind()], "22023"),
        ([parse("select $1", 23), bind(b"\0", binary=True), execute()], "22023"),
        ([bind(statement="none")], "26000"),
        ([raw.message(b"P", "", b"select '\xb0'\0", bytes(2))], "22021"),
        ([parse("select 1"), *(bind(portal=f"p{n}") for n in range(conversation.PORTALS_MAX + 1))], "54000"),
        ([parse("select 1" + " " * 10**6 + "+ 1", name=f"s{n}") for n in range(5)], "54000"),
    ],
)
def test_a_mistake_gets_an_error_and_the_connection_goes_on(client, messages, state):
    client.ask(*messages, SYNC)
    assert (client.error["S"], client.error["C"]) == ("ERROR", state)
    assert client.ask(query("select 1")) == "TDCZ"


@pytest.mark.parametrize(
    "data", [b"Q\x7f\xff\xff\xff", b"Q\0\0\0\3", b"Q\0\0\0\5x", b"?\0\0\0\4", raw.message(b"D", b"X", "")]
)
def test_a_malformed_or_oversized_message_ends_the_connection_at_once(client, data):
    assert client.ask(data) == "E"
    assert (client.error["S"], client.error["C"]) == ("FATAL", "08P01")


@pytest.mark.parametrize(
    ("first", "said"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "expected PostgreSQL's protocol"),
        (raw.startup(2 << 16, user="a"), "version 2.0"),
        (raw.startup(database="plant"), "no user name"),
    ],
)
def test_a_wrong_first_message_is_refused(port, first, said):
    with Raw(port, first) as client:
        assert client.until_ready() == "E"
        assert said in client.error["M"]


def test_a_client_is_told_what_the_port_lacks(port):
    requests = struct.pack("!iiii", 8, 80877104, 8, 80877103)
    with Raw(port, requests + raw.startup((3 << 16) + 2, user="a", **{"_pq_.new": "on"})) as client:
        assert client.read(2) == b"NN"
        assert client.receive() == (b"v", struct.pack("!ii", 3 << 16, 1) + b"_pq_.new\0")


def test_only_the_connections_key_cancels_its_query(port, client):
    (key,) = client.bodies(b"K")

    def cancel(guess):
        with Raw(port, struct.pack("!ii", 16, 80877102) + guess) as other:
            assert other.receive() is None

    client.socket.sendall(parse(ENDLESS) + bind() + FLUSH + execute() + SYNC)
    assert [client.receive()[0], client.receive()[0]] == [b"1", b"2"]
    cancel(bytes(8))
    with Raw(port) as neighbour:
        assert neighbour.ask(query("select 1")) == "TDCZ"
    client.socket.setblocking(False)
    with pytest.raises(BlockingIOError):
        client.socket.recv(1)
    client.socket.setblocking(True)
    cancel(key)
    assert client.until_ready() == "EZ"
    assert client.error["M"] == "the query was cancelled"


def test_the_queries_of_clients_who_have_left_end(port, client):
    for _ in range(6):  # more than DuckDB runs at a time
        with Raw(port) as leaving:
            leaving.socket.sendall(query(ENDLESS))
            client.ask(query("select 1"))
            assert client.values == ["1"]


def test_a_host_that_never_logs_in_loses_only_its_own_connections(port):
    with contextlib.ExitStack() as stack:
        patient = stack.enter_context(Raw(port, b"", source="127.0.0.2"))
        oldest, *_ = (stack.enter_context(Raw(port, b"")) for _ in range(server.NEWCOMERS_MAX + 1))
        assert oldest.receive() is None
        patient.socket.sendall(struct.pack("!ii", 8, 80877103))
        assert patient.read(1) == b"N"


def test_damaged_conversations_harm_no_other_connection(port, client):
    rng = random.Random(3)
    ends = set()
    for _ in range(150):
        with Raw(port) as other, contextlib.suppress(ConnectionError):
            data = b"".join(rng.choices(MESSAGES, k=4) if rng.random() < 0.5 else MESSAGES)
            other.socket.sendall(mutated(rng, data))
            other.socket.shutdown(1)
            ends.add(other.until_ready()[-1:])
    assert ends >= {"E", "Z"}
    assert client.ask(query("select 1")) == "TDCZ"
