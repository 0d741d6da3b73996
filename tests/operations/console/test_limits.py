"""What a visitor sends, and what a record holds, costs the console a bounded amount of work and memory."""

import contextlib
import json
import socket
import tracemalloc

import msgpack
import pytest
from operations.console.visitors import Visitor
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.client.periods import ALWAYS
from zbroker.client.records import TopicPartition
from zbroker.gateways.http import connection
from zbroker.gateways.reading import client
from zbroker.operations.console import forms
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch, read_header, stamp
from zbroker.protocol.chunks import HEADERS_MAX, Batch

COSTLY = {
    "deep MessagePack": b"\x91" * 400 + b"\xdc" + (31_000).to_bytes(2) + bytes(31_000),
    "deep JSON": b"[" * 400 + b"0," * 15_000 + b"0" + b"]" * 400,
    "a million maps": msgpack.packb([[{}] * 1000] * 1000),
}


@pytest.mark.parametrize("case", COSTLY)
def test_a_value_is_shown_with_little_memory(case):
    tracemalloc.start()
    try:
        assert forms.all_forms(COSTLY[case], forms.PREVIEW_BYTES)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


def test_brackets_in_strings_are_no_nesting():
    value = {"a": '\\"' + "[" * 100, "b": [1]}
    for data in (json.dumps(value).encode(), msgpack.packb(value)):
        assert forms.all_forms(data, 1000)[0].text == json.dumps(value, indent=2)


def chunks_of(rows):
    data = encode_batch(rows, base_timestamp=0, max_timestamp=0, codec=2)
    stamp(data, base_offset=0, append_time=0, run_time=0, leader_epoch=0)
    reply, offset = messages.FetchReply(next_offset=len(rows), high_watermark=len(rows)), 0
    while offset < len(rows):
        chunk = client._decode(TopicPartition("t", 0), [Batch(data, 0, read_header(data))], offset, reply, ALWAYS)
        assert chunk.next_offset > offset
        offset = chunk.next_offset
        yield chunk


@pytest.mark.parametrize(("count", "headers"), [(150_000, 0), (200, 1000)])
def test_a_batch_of_very_many_items_is_read_in_parts(count, headers):
    chunks = list(chunks_of([(0, None, None, (("", None),) * headers)] * count))
    assert [record.offset for chunk in chunks for record in chunk.records] == list(range(count))
    assert max(len(chunk.records) for chunk in chunks) * (1 + headers) < 90_000


def test_a_record_with_too_many_headers_is_named():
    (chunk,) = chunks_of([(0, None, None, (("", None),) * (HEADERS_MAX + 1))])
    assert "a record has 50,001 headers" in chunk.problem


def test_an_export_of_large_batches_is_whole(visitor, servers, topic):
    with Producer(servers, compression="zstd", linger_ms=500) as producer:
        producer.send_many(topic, [b""] * 60_000)
    lines = visitor.get("export", name=topic).body.splitlines()
    assert [json.loads(line)["offset"] for line in lines] == list(range(60_000))


def test_requests_past_a_limit_are_refused_with_the_limit(visitor, topic):
    text = ["text", ""]
    answers = {
        "50 parameters": visitor.ask("GET", "/api/session?" + "a&" * 100),
        "32,768 bytes of cookies": visitor.ask("GET", "/api/session", Cookie="a=b; " * 10_000),
        "262,144 bytes here": visitor.post("alter-topic", name=topic, settings={"a": [[]] * 70_000}),
        "262,144 characters": visitor.post("produce", name=topic, value=["msgpack", json.dumps([[]] * 70_000)]),
        "262,144 bytes": visitor.post("produce", name=topic, value=text, headers=[["", *text]] * 20_000),
        "<= 1000": visitor.post("produce", name=topic, value=text, headers=[["", *text]] * 1001),
    }
    assert [limit for limit, answer in answers.items() if limit not in answer.json["message"]] == []
    with visitor.records(topic, after="0-0_" * 5000) as events:
        assert "4096 positions" in events.next("problem")["error"]["message"]
    assert visitor.post("produce", name=topic, value=["text", "a," * 1_000_000]).status == 200


def test_a_head_of_very_many_lines_is_refused_before_its_end(console):
    with socket.create_connection(("127.0.0.1", console.port), PATIENCE) as sender:
        sender.sendall(b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * connection.HEAD_LINES_MAX)
        assert b"at most 200 headers" in sender.makefile("rb").read()


def test_idle_connections_shut_nobody_out_and_end_no_page(console, visitor, topic, producer):
    with contextlib.ExitStack() as stack:
        events = stack.enter_context(visitor.records(topic, live="true"))
        events.page()
        idle = [
            stack.enter_context(socket.create_connection(("127.0.0.1", console.port), PATIENCE))
            for _ in range(connection.CONNECTIONS_MAX)
        ]
        assert visitor.get("session").json["signed_in"]
        assert idle[0].recv(1) == b""
        producer.send(topic, b"still here")
        assert events.next("tail")["rows"][0]["value"]["text"] == "still here"


def test_unfinished_tls_handshakes_count_as_connections(lab, shared):
    visitor = Visitor(shared).sign_in(lab.key)
    with contextlib.ExitStack() as stack:
        events = stack.enter_context(visitor.stream("mesh"))
        idle = [
            stack.enter_context(socket.create_connection(("127.0.0.1", shared.port), PATIENCE))
            for _ in range(connection.CONNECTIONS_MAX)
        ]
        assert visitor.get("session").json["signed_in"]
        idle[0].settimeout(40)  # asyncio alone would wait for 60 s
        assert idle[0].recv(1) == b""
        topic = lab.topic()
        assert events.next("cluster", lambda cluster: topic in [one["name"] for one in cluster["topics"]])
