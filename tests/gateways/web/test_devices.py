"""Devices and proxies: repeated writes, many users, slow readers, and the habits of small clients."""

from __future__ import annotations

import asyncio
import gzip
import json
from time import monotonic
from unittest.mock import AsyncMock, Mock
from urllib.parse import urlsplit

import pytest
import uvicorn
from gateways.web.callers import Caller
from starlette.responses import Response
from support.nginx import PREFIX, running_nginx
from support.patience import PATIENCE
from uvicorn.server import ServerState

from zbroker.errors import NotReady, Overloaded
from zbroker.gateways.web import bodies, connection, downloads, idempotency, login_pool, producer_ids, refusals
from zbroker.gateways.web.file_budget import FileBudget
from zbroker.gateways.web.login import Login, closing
from zbroker.gateways.web.tables import Conditions
from zbroker.gateways.web.writing import PartitionOffset
from zbroker.protocol.messages import Ancestor, Topic
from zbroker.shared.security.keys import cluster_key, find_key
from zbroker.testing.nodes import wait_for

KEYED = {"Idempotency-Key": '"till-17"'}
GZIP = {"Content-Encoding": "gzip"}


def test_a_repeated_post_is_stored_once(caller, topic):
    path = f"/topics/{topic}"
    first, second = (caller.ask("POST", path, b"sale", KEYED) for _ in range(2))
    assert first.json == second.json
    assert caller.ask("POST", path, b"other", KEYED).status == 422
    assert caller.ask("POST", path, b"sale", KEYED, key="other").status == 422
    assert caller.values(topic) == ["sale"]


def test_a_repeated_post_is_stored_once_in_a_recreated_topic(caller, admin, topic):
    caller.ask("POST", f"/topics/{topic}", b"sale", KEYED)
    admin.delete_topic(topic)
    admin.create_topic(topic)
    assert [caller.ask("POST", f"/topics/{topic}", b"sale", KEYED).status for _ in range(2)] == [200, 200]
    assert caller.values(topic) == ["sale"]


def test_a_repeated_write_sends_only_the_records_that_a_restored_topic_lacks():
    attempt = AsyncMock(side_effect=lambda indexes: [PartitionOffset(0, index) for index in indexes])
    restored = Topic(name="t", topic_id="new", ancestors=(Ancestor("old", end_offsets=(1,)),))
    write = idempotency.KeyedWrite("u", b"", 2)
    for topic in (Topic(name="t", topic_id="old"), None, restored, restored):
        asyncio.run(write.outcomes(attempt, AsyncMock(return_value=topic), Mock(), PATIENCE))
    assert [call.args[0] for call in attempt.call_args_list] == [[0, 1], [1]]


def test_a_repeated_batch_stores_only_the_records_that_failed(caller, admin, topic):
    admin.set_schema(topic, {"required": ["a"]})
    body = json.dumps([{"key": "k", "value": value} for value in ({"a": 1}, {"b": 2})])
    assert caller.ask("POST", f"/topics/{topic}/records", body, KEYED).status == 422
    admin.set_schema(topic, {"required": ["a"]}, mode="warn")
    assert caller.ask("POST", f"/topics/{topic}/records", body, KEYED).status == 200
    assert caller.values(topic) == [{"a": 1}, {"b": 2}]


def test_a_repeated_put_does_not_undo_a_later_put(caller, admin):
    admin.create_topic("setpoints", 1, cleanup="compact")
    for value, headers in ((b"1", KEYED), (b"2", None), (b"1", KEYED)):
        assert caller.ask("PUT", "/tables/setpoints/a", value, headers).status == 200
    assert caller.get("/tables/setpoints/a").json["value"] == 2


def test_a_retry_attaches_to_the_pending_write_and_never_resends_an_unknown_record():
    sent = []
    is_back = asyncio.Event()

    async def attempt(indexes):
        sent.append(indexes)
        await is_back.wait()
        return [[PartitionOffset(0, 7), NotReady("", outcome_unknown=True), NotReady("")][index] for index in indexes]

    async def run():
        keys = idempotency.IdempotencyKeys()

        def post(timeout):
            return keys.write_of("u", "t", "k", b"", 3).outcomes(attempt, AsyncMock(return_value=None), Mock(), timeout)

        assert all(outcome.outcome_unknown for outcome in await post(0))
        keys.expire(monotonic() + 2 * idempotency.KEPT_S)
        is_back.set()
        for _ in range(2):
            stored, unknown, failed = await post(PATIENCE)
            assert (stored, unknown.outcome_unknown, failed.outcome_unknown) == ((0, 7), True, False)

    asyncio.run(run())
    assert sent == [[0, 1, 2], [2]]


def test_full_memory_refuses_one_users_new_keys_and_forgets_none(monkeypatch):
    monkeypatch.setattr(idempotency, "ALL_KEYS_BYTES_MAX", 2 * idempotency.KEY_BYTES)
    keys = idempotency.IdempotencyKeys()
    first = keys.write_of("a", "t", "1", b"", 0)
    with pytest.raises(Overloaded):
        keys.write_of("a", "t", "2", b"", 0)
    assert keys.write_of("b", "t", "1", b"", 0) is not first
    assert keys.write_of("a", "t", "1", b"", 0) is first
    keys.expire(monotonic() + idempotency.KEPT_S + 1)
    assert keys.write_of("a", "t", "1", b"", 0) is not first


def test_only_idle_logins_make_room(monkeypatch, tmp_path):
    monkeypatch.setattr(login_pool, "FULL_WAIT_S", 0)

    def open_login(key):
        fields = {"error": None, "requests": 1, "client_count": 2, "used_at": 0}
        return Mock(metadata=Mock(user=key.user), refresh=lambda: asyncio.sleep(0), **fields)

    pool = login_pool.LoginPool(open_login, list, lambda may_borrow: (4 if may_borrow else 2) - pool.client_count())

    def log_in():
        return asyncio.run(pool.authenticate("u", cluster_key(tmp_path / "key").pair._fields()["secret"], ""))

    busy, idle = log_in(), log_in()
    with pytest.raises(Overloaded, match="2 other users"):
        log_in()
    idle.requests = 0
    log_in()
    assert (busy.close.called, idle.close.called) == (False, True)


def test_busy_users_borrow_the_files_that_connections_do_not_need():
    budget = FileBudget(1024)
    budget.count_connections = lambda: 30
    assert (budget.connections_max(), budget.streams_max()) == (512, 384)
    assert (budget.free_for_clients(may_borrow=False), budget.free_for_clients(may_borrow=True)) == (500, 964)
    budget.count_client_files = lambda: 964
    assert (budget.connections_max(), budget.streams_max()) == (48, 36)


def test_the_slowest_streams_are_dropped_when_their_memory_is_full():
    streams = [
        Mock(blocked_s=seconds, scope={"path": "/events"}, client=None, transport=Mock(get_write_buffer_size=int))
        for seconds in range(100)
    ]
    connection.drop_slowest_streams(streams)
    assert [stream.blocked_s for stream in streams if stream.transport.abort.called] == [98, 99]


def test_a_users_next_login_continues_the_producer_id_and_loses_nothing(servers, admin):
    admin.create_topic("turns", 1, cleanup="compact")

    async def write(as_table):
        login = Login([servers], PATIENCE, find_key(None))
        await login.refresh()
        if as_table:
            table = await login.table("turns")
            offset = await table.write(b"k", b"1", Conditions(None, None))
            writer = table.writer
        else:
            producer = await login.producer(is_keyed=False)
            offset = (await producer.send_and_wait("turns", b"1", b"k")).offset
            writer = producer_ids.writer_of(producer)
            for sender in writer.queues.values():
                sender._bump_epoch()  # as after a timeout
            await producer.send_and_wait("turns", b"2", b"k")
        login.close()
        await asyncio.gather(*closing)
        return offset, writer.last_identity()[0]

    results = [asyncio.run(write(as_table)) for as_table in (False, False, True, True, False)]
    assert results == [(offset, results[0][1]) for offset in (0, 2, 4, 5, 6)]


def test_a_response_counts_until_it_is_sent():
    memory = downloads.Downloads()
    sent = []

    async def send(message):
        sent.append(len(message.get("body", b"")))
        memory.check_room(downloads.PIECE_BYTES)
        with pytest.raises(Overloaded):
            memory.check_room(downloads.ALL_RESPONSES_BYTES_MAX)

    asyncio.run(memory.send(Response(bytes(downloads.PIECE_BYTES + 1)), send))
    assert sent == [0, downloads.PIECE_BYTES, 1]
    memory.check_room(downloads.ALL_RESPONSES_BYTES_MAX)


def connect(app, request):
    made = connection.WebConnection(uvicorn.Config(app, log_config=None, ws="none"), ServerState(), {})
    made.connection_made(Mock(get_write_buffer_size=int, get_extra_info=lambda *_: None, is_closing=bool))
    made.data_received(request)
    return made


@pytest.mark.parametrize(("sent", "expected"), [(b"21", [b"21"]), (b"2", []), (b"21.5", [])])
def test_only_a_complete_body_is_read_after_a_hang_up(sent, expected):
    read = []

    async def app(scope, receive, send):
        read.append(await bodies.Body({"content-length": "2"}, receive, bodies.BodyMemory(), scope["state"]).read())

    async def run():
        made = connect(app, b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n" + sent)
        made.connection_lost(ConnectionResetError())
        await asyncio.wait(made.tasks)

    asyncio.run(run())
    assert read == expected


@pytest.mark.parametrize(("rest", "count"), [(b"\r\n", 0), (b"GET / HTTP/1.1\r\n", 0), (b"POST / HTTP/1.1\r\n", 1)])
def test_a_write_that_a_hang_up_discards_is_logged(monkeypatch, rest, count):
    monkeypatch.setattr(connection, "refusal_log", Mock())

    async def run():
        made = connect(Response(), b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n1" + rest)
        made.connection_lost(ConnectionResetError())
        await asyncio.wait(made.tasks)

    asyncio.run(run())
    assert connection.refusal_log.note.call_count == count


def test_a_kept_connection_has_a_time_limit_only_within_a_request():
    async def run():
        made = connect(Response(), b"GET / HTTP/1.1\r\nHost: a\r\n\r\n\r\n")
        await asyncio.wait(made.tasks)
        made.timeout_keep_alive_handler()
        made.on_tick(86_400)
        made.data_received(b"GET")
        made.on_tick(1)
        assert not made.transport.close.called
        made.on_tick(connection.REQUEST_S)
        assert made.transport.close.called

    asyncio.run(run())


def test_gzip_is_unpacked_within_the_limit(caller, topic):
    packed = gzip.compress(b"door ") + gzip.compress(b"open")
    too_large = gzip.compress(bytes(bodies.BODY_BYTES_MAX + 1))
    for body, status in ((packed, 200), (packed[:-1], 415), (b"plain", 415), (too_large, 413)):
        assert caller.ask("POST", f"/topics/{topic}", body, GZIP).status == status
    assert caller.values(topic) == ["door open"]


def test_a_url_may_have_utf8_and_ignored_parameters(caller, topic):
    caller.raw(f"POST /topics/{topic}?key=Küche&event=up HTTP/1.0\r\nContent-Length: 2\r\n\r\n21".encode())
    assert [record["key"] for record in caller.page(topic)["records"]] == ["Küche"]


def test_a_refusal_is_logged_without_secrets(web, caller, topic):
    assert b"illegal header line" in caller.raw(b"GET / HTTP/1.0\r\nAuthorization hush\r\n\r\n")
    assert "--ignore-parameter" in caller.ask("POST", f"/topics/{topic}", b"1", token="hush").json["detail"]
    wait_for(lambda: f"POST /topics/{topic} from 127.0.0.1 got 400" in web.said(), PATIENCE, "the log")
    assert "hush" not in web.said()


def test_refusals_above_the_rate_are_counted(monkeypatch):
    monkeypatch.setattr(refusals, "log", Mock())
    log = refusals.RefusalLog()
    for host in range(100):
        log.note(str(host), "POST /", 400, "")
    log.on_tick(60)
    assert refusals.log.warning.call_count == 21
    assert refusals.log.warning.call_args.args[-1] == 80


def test_the_nginx_block_of_the_docs(web, topic, tmp_path):
    with running_nginx(tmp_path, web.port) as url:
        caller = Caller(urlsplit(url).port)
        path = f"{PREFIX}/topics/{topic}/records"
        body = json.dumps([{"value": "a" * 600_000}] * 2)
        assert caller.ask("POST", path, body, {"Origin": url.removesuffix(PREFIX)}).status == 200
        assert caller.get(path, format="csv", limit=1).headers["link"].startswith("<?")
        assert b"event: end" in caller.get(f"{PREFIX}/events", topic=topic, from_="earliest", limit=1).body
