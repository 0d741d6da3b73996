"""Whatever a client sends, it gets a code or is closed. The fixture `node` checks that the gateway never raises."""

from __future__ import annotations

import gzip
import os
import random
import struct

import cramjam
import pytest
from gateways.kafka.kafka_clients import KEYS, NOW, altered, batch, frame, values_in
from gateways.kafka.random_messages import random_message

from zbroker.gateways.kafka import codecs, wire
from zbroker.gateways.kafka.apis.table import APIS
from zbroker.gateways.kafka.errors import Code

ROUNDS = int(os.environ.get("ZBROKER_KAFKA_ROUNDS", "20"))
GOOD = batch(b"value")
BOMB = bytes(17 << 20)

UNANSWERABLE = {
    "negative length": struct.pack(">i", -1),
    "no header": bytes(4),
    "2 GiB": struct.pack(">i", 2**31 - 1),
    "50 MiB of metadata": struct.pack(">ihhih", 50 << 20, 3, 1, 0, 0),
    "a browser": b"POST / HTTP/1.1\r\n\r\n",
    "TLS": b"\x16\x03\x01\x02\x00",
    "unknown API": frame(999, 0, b""),
    "unknown version": frame(3, 99, b""),
    "negative version": frame(0, -1, b""),
    "client id beyond the end": struct.pack(">ihhih", 10, 18, 0, 0, 500),
    "an array that reads itself again": frame(3, 1, struct.pack(">ih", 40_000, -2)),
    "too many elements": frame(3, 1, struct.pack(">i", 60_000) + bytes(120_000)),
    "endless varint": frame(3, 12, b"\xff" * 100),
    "null for a name": frame(10, 0, struct.pack(">h", -1)),
    "no UTF-8": frame(10, 0, b"\0\1\xff"),
}


@pytest.mark.parametrize("case", UNANSWERABLE)
def test_what_has_no_response_closes_only_that_connection(connect, raw, case):
    hostile = connect()
    hostile.socket.sendall(UNANSWERABLE[case])
    assert hostile.read_frame() == b""
    assert raw.ask("Metadata", topics=[]).brokers


def test_versions_that_are_not_offered_get_a_code(raw, topic):
    raw.socket.sendall(frame(18, 99, b"whatever the future brings"))
    reply = wire.codec("ApiVersionsResponse", 0).read(wire.Reader(raw.read_frame(), 4))
    assert reply.error_code == Code.UNSUPPORTED_VERSION
    assert {(18, 0, 4), (0, 0, 12)} <= {tuple(vars(each).values()) for each in reply.api_keys}
    assert raw.ask("Fetch", 13).error_code == raw.produce(topic, GOOD, version=2).error_code == Code.UNSUPPORTED_VERSION


def test_the_versions_that_an_old_sarama_sends_without_asking(raw, topic):
    raw.ask("OffsetCommit", 1, group_id=topic, topics=[{"name": topic, "partitions": [{"committed_offset": 7}]}])
    assert raw.committed(topic) == [7]
    (found,) = raw.ask("DescribeConfigs", 0, resources=[{"resource_type": 2, "resource_name": topic}]).results
    assert {each.is_default for each in found.configs} == {True}


BAD_BATCHES = {
    "nothing": (b"", Code.INVALID_RECORD),
    "cut short": (GOOD[:-1], Code.INVALID_RECORD),
    "two": (GOOD + GOOD, Code.INVALID_RECORD),
    "a flipped bit": (GOOD[:-1] + b"\1", Code.CORRUPT_MESSAGE),
    "magic 1": (altered(GOOD, magic=1), Code.INVALID_RECORD),
    "control": (altered(GOOD, attributes=0x20), Code.INVALID_RECORD),
    "too few records": (altered(GOOD, record_count=2**31 - 1, last_offset_delta=2**31 - 2), Code.INVALID_RECORD),
    "a key of 2^63 bytes": (altered(GOOD, b"\2\0\0\0\xfe" + b"\xff" * 8 + b"\1"), Code.INVALID_RECORD),
    "a header name that is no UTF-8": (altered(GOOD, b"\x12\0\0\0\1\1\2\2\xff\1"), Code.INVALID_RECORD),
    "a producer without a sequence": (altered(GOOD, producer_id=5), Code.INVALID_RECORD),
    "nanoseconds": (batch(b"", times=[NOW * 10**6]), Code.INVALID_TIMESTAMP),
    "before 1970": (altered(GOOD, base_timestamp=-5), Code.INVALID_TIMESTAMP),
    "codec 5": (altered(GOOD, attributes=5), Code.UNSUPPORTED_COMPRESSION_TYPE),
    "gzip bomb": (altered(GOOD, gzip.compress(BOMB, 1), attributes=1), Code.MESSAGE_TOO_LARGE),
    "snappy bomb": (altered(GOOD, bytes(cramjam.snappy.compress_raw(BOMB)), attributes=2), Code.MESSAGE_TOO_LARGE),
    "lz4 bomb": (altered(GOOD, codecs.compress(3, BOMB), attributes=3), Code.MESSAGE_TOO_LARGE),
    "zstd bomb": (altered(GOOD, codecs.compress(4, BOMB) * 1000, attributes=4), Code.MESSAGE_TOO_LARGE),
    **{f"not codec {codec}": (altered(GOOD, attributes=codec), Code.INVALID_RECORD) for codec in range(1, 5)},
}


def test_bad_batches_are_refused_and_leave_nothing_behind(raw, topic):
    found = {case: raw.produce(topic, data).error_code for case, (data, _) in BAD_BATCHES.items()}
    assert found == {case: code for case, (_, code) in BAD_BATCHES.items()}
    assert raw.produce(topic, GOOD, acks=2).error_code == Code.INVALID_REQUIRED_ACKS
    assert raw.produce("__groups", GOOD).error_code == Code.INVALID_TOPIC_EXCEPTION
    assert raw.produce(topic, GOOD).base_offset == 0


def test_calls_of_a_group_in_the_wrong_order(raw, topic):
    stranger = {"group_id": topic, "member_id": "nobody", "generation_id": 1}
    for api in ("SyncGroup", "Heartbeat", "LeaveGroup"):
        assert raw.ask(api, 2, **stranger).error_code == Code.UNKNOWN_MEMBER_ID
    assert raw.commit(topic, 1, **stranger) == Code.UNKNOWN_MEMBER_ID
    raw.send_join(topic, raw.new_member_id(topic))
    me = raw.joined(topic)
    assert raw.commit(topic, 1, **me) == Code.REBALANCE_IN_PROGRESS
    assert raw.commit(topic, 1, **me | {"generation_id": 0}) == Code.ILLEGAL_GENERATION
    assert raw.ask("DeleteGroups", groups_names=[topic]).results[0].error_code == Code.NON_EMPTY_GROUP
    assert raw.committed(topic) == []


def test_no_regular_expression_takes_exponential_time(raw, admin, name):
    admin.create_topic("a" * 100 + name)
    join = {"group_id": name, "member_id": "m", "rebalance_timeout_ms": 1000}
    assert raw.ask("ConsumerGroupHeartbeat", subscribed_topic_regex="(a|aa)+", **join).error_code == 0
    assert (
        raw.ask("ConsumerGroupHeartbeat", subscribed_topic_regex="(", **join).error_code
        == Code.INVALID_REGULAR_EXPRESSION
    )


@pytest.mark.parametrize("api", [name for name in KEYS if not name.startswith("Sasl")])
def test_every_request_with_odd_values_is_answered(raw, topic, api):
    dice, offered = random.Random(api), APIS[KEYS[api]]
    words = [topic] * 6 + ["", "*", "\0\n", "__groups", "ü" * 300, "x" * 32_767, "cleanup.policy", "1"]
    raw.produce(topic, GOOD)
    for _ in range(ROUNDS):
        version = dice.randint(offered.min_version, offered.max_version)
        fields = random_message(f"{api}Request", version, dice, words)
        fields |= {
            "acks": fields.get("acks") or 1,
            "max_wait_ms": 1,
            "session_timeout_ms": 1000,
            "rebalance_timeout_ms": 0,
        }
        assert "error_code=-1" not in repr(raw.ask(api, version, **fields))


def test_a_client_that_does_not_read_waits_alone_and_loses_nothing(connect, raw, topic):
    raw.produce(topic, batch(bytes(1 << 20)))
    deaf = connect()
    for _ in range(60):
        deaf.send_fetch(topic, 0)
    deaf.send_produce(topic, GOOD)
    for _ in range(60):
        assert raw.fetch(topic).high_watermark == 1
    assert all(len(deaf.fetched().records) > 1 << 20 for _ in range(60))
    assert deaf.produced().base_offset == 1


@pytest.mark.slow
def test_requests_that_never_end_are_closed_when_memory_is_short(connect, raw, topic):
    hoarders, chunk = [connect() for _ in range(6)], bytes(1 << 20)
    for hoarder in hoarders:
        hoarder.socket.sendall(struct.pack(">ihhih", 100 << 20, 0, 7, 0, 0))
        for _ in range(99 if hoarder is hoarders[0] else 85):
            hoarder.socket.sendall(chunk)
    assert hoarders[0].read_frame() == b""
    raw.produce(topic, GOOD)
    assert values_in(raw.fetch(topic)) == [b"value"]
