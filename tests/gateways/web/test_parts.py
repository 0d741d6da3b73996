"""The parts of `zbroker web` that need no node."""

import asyncio
import json
from unittest.mock import Mock

import msgpack
import pytest
import uvicorn
from hypothesis import given
from hypothesis import strategies as st
from uvicorn.server import ServerState

from zbroker.client.records import Record
from zbroker.errors import DeliveryTimeout, Forbidden, InvalidRecord, Overloaded, ServersUnreachable
from zbroker.gateways.reading.positions import Position
from zbroker.gateways.web import bodies, connection, problems, stream_response
from zbroker.gateways.web.bookmarks import Bookmark
from zbroker.gateways.web.parameters import Parameters, parse_choices
from zbroker.gateways.web.spans import encode_record
from zbroker.gateways.web.users import Users
from zbroker.protocol.messages import Ancestor, Partition, Topic
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import free_ports

DEEP = b"[" * 201 + b"]" * 201


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b'{\r\n "id": 9007199254740993.0}\n', '"value":{"id":9007199254740993.0}'),
        (b"21.5\r\n", '"value":21.5'),
        (b'{"a": NaN}', '"value":{"a":null}'),
        (msgpack.packb({"a": [1]}), '"value":{"a":[1]}'),
        (b"a\r\n\ndata: 1", r'"value":"a\r\n\ndata: 1"'),
        ("a\x85\u2028".encode(), r'"value":"a\u0085\u2028"'),
        ('["\u2029é"]'.encode(), r'"value":["\u2029é"]'),
        (msgpack.packb([1, 2]), '"value_base64":"kgEC"'),
        (msgpack.packb(53), '"value":5'),
        (b"007", '"value":"007"'),
        (b"", '"value":""'),
        (None, '"value":null'),
        (b'"\xff"', '"value_base64":"Iv8i"'),
        (DEEP, f'"value":"{DEEP.decode()}"'),
    ],
    ids=range(14),
)
def test_a_value_in_an_answer(value, expected):
    assert f',{expected},"headers"' in encode_record(Record("t", 0, 0, 0, None, value, ())).decode()


@given(st.binary() | st.text('{}[]":, \r\n\\1aud8é\x85\u2028').map(str.encode))
def test_any_record_is_one_line_of_json(data):
    line = encode_record(Record("t", 0, 0, 0, data, data, (("a", data),)))
    assert len(line.decode().splitlines()) == 1
    assert json.loads(line.decode())["topic"] == "t"


def topic_with(topic_id, ancestors=()):
    partitions = [Partition(partition=0), Partition(partition=1)]
    return Topic(name="ovens", topic_id=topic_id, partitions=partitions, ancestors=ancestors)


def test_an_id_that_browsers_have_kept_is_read_and_follows_a_restore():
    text = "p3_3e452e3c66eaa62e7e.17k18bcfe568001234m1.40s50u60"
    bookmark = Bookmark.parse(text, "id")
    assert bookmark.attach(topic_with("old")) == []
    assert bookmark.format().decode() == text
    restored = topic_with("new", (Ancestor("old", end_offsets=(20, 30)),))
    assert [(gap.partition, gap.reason) for gap in bookmark.attach(restored)] == [(1, "diverged")]
    positions = [progress.position for progress in bookmark.partitions_of(restored)]
    assert positions == [Position(17, 1_700_000_000_000 << 16 | 0x1234, 1), Position(30)]


def test_a_restore_drops_the_epochs_of_an_id():
    text = "p3_3e452e3c66eaa62e7e.17k18bcfe568001234m1l9.20l9s25"
    bookmark = Bookmark.parse(text, "id")
    assert bookmark.format().decode() == text
    assert bookmark.attach(topic_with("new", (Ancestor("old", end_offsets=(20, 30)),))) == []
    assert bookmark.format().endswith(b".17k18bcfe568001234m1.20s25")


def test_only_a_write_of_unknown_outcome_is_504():
    errors = [DeliveryTimeout(outcome_unknown=True), DeliveryTimeout(), InvalidRecord(reason="schema"), Overloaded()]
    assert list(map(problems.status_of, errors)) == [504, 503, 422, 429]
    assert ["retry-after" in problems.headers_of(error) for error in errors] == [False, True, False, True]


def run_connection(request, unsent, ticks):
    """Returns the transport of a connection that has got some bytes, and whose answer never ends."""

    async def app(scope, receive, send):
        await asyncio.Event().wait()

    async def run():
        transport = Mock(get_write_buffer_size=unsent, get_extra_info=lambda *_: None)
        transport.is_closing = lambda: transport.close.called
        made = connection.WebConnection(uvicorn.Config(app, log_config=None, ws="none"), ServerState(), {})
        made.connection_made(transport)
        if request:
            made.data_received(request)
        for _ in range(ticks):
            made.on_tick(1)
        for task in made.tasks:
            task.cancel()  # before it has begun, so that it writes nothing
        return transport

    return asyncio.run(run())


def test_a_slow_request_gets_408_and_a_large_body_has_more_time():
    head = b"POST /topics/t HTTP/1.0\r\nContent-Length: 100000\r\n\r\n"
    for request in (b"", head[:20], head + b"1"):
        transport = run_connection(request, lambda: 0, connection.REQUEST_S + 2)
        assert transport.write.call_args_list[0].args[0].startswith(b"HTTP/1.1 408")
        assert transport.close.called
    assert not run_connection(head + bytes(40_000), lambda: 0, connection.REQUEST_S + 2).close.called


def test_only_a_client_that_takes_nothing_is_dropped():
    request = b"GET /events HTTP/1.0\r\n\r\n"
    ticks = connection.UNREAD_S + 2
    assert run_connection(request, lambda: 70_000, ticks).abort.called
    for unsent in (lambda: 0, iter(range(70_000, 0, -1)).__next__):
        transport = run_connection(request, unsent, ticks)
        assert not transport.abort.called
        assert not transport.close.called


def test_large_bodies_do_not_shut_small_ones_out():
    memory = bodies.BodyMemory()
    memory.size = bodies.ALL_BODIES_BYTES_MAX

    def read(size):
        async def receive():
            return {"type": "http.request", "body": bytes(size), "more_body": False}

        body = bodies.Body({"content-length": str(size)}, receive, memory)
        try:
            return asyncio.run(body.read())
        finally:
            body.release()

    assert read(100) == bytes(100)
    with pytest.raises(Overloaded):
        read(bodies.SMALL_BYTES + 1)
    assert memory.size == bodies.ALL_BODIES_BYTES_MAX


def test_in_an_outage_a_stream_answers_200_and_sends_comments(monkeypatch):
    monkeypatch.setattr(stream_response, "COMMENT_INTERVAL_S", 0)
    streams = stream_response.OpenStreams(lambda: 1)
    sent = []

    async def log_in():
        raise ServersUnreachable

    async def send(message):
        sent.append(message.get("status") or message["body"])
        if len(sent) == 4:
            streams.stopping.set()

    response = stream_response.StreamResponse(streams, log_in, ["t"], parse_choices(Parameters(b""), "latest", 17), 0)
    asyncio.run(response({"method": "GET"}, asyncio.Event().wait, send))
    assert sent[:4] == [200, b": waiting for the cluster\nid: p0o17\nretry: 1000\n\n", b":\n\n", b":\n\n"]
    assert streams.count == 0


def test_a_stream_is_refused_if_there_is_no_room_for_its_user():
    async def log_in():
        raise Overloaded("18 other users")

    choices = parse_choices(Parameters(b""), "latest", 17)
    response = stream_response.StreamResponse(stream_response.OpenStreams(lambda: 1), log_in, ["t"], choices, 30)
    with pytest.raises(Overloaded, match="other users"):
        asyncio.run(response({"method": "GET"}, asyncio.Event().wait, None))


def test_a_password_without_tls_is_refused(tmp_path):
    async def log_in():
        users = Users(f"127.0.0.1:{free_ports()}", 1, cluster_key(tmp_path / "key"), None, takes_passwords=False)
        try:
            await users.login_of("Basic YTpi", "")
        finally:
            await users.close()

    with pytest.raises(Forbidden, match="no TLS"):
        asyncio.run(log_in())
