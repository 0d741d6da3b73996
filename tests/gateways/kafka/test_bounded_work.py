"""However much one request holds, the event loop keeps turning for the other clients."""

import asyncio
import random
import socket
import threading
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest
from gateways.kafka.kafka_clients import NOW, altered, batch, batches_in, values_in
from gateways.kafka.test_races import gateway_of

from zbroker.gateways.kafka import codecs, gateway, pacing, records, subscriptions, wire
from zbroker.gateways.kafka.apis.table import APIS
from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.protocol import batch as native
from zbroker.protocol.chunks import HEADERS_MAX, SLICE_BYTES

MANY = 300
NAMES = [f"\0{number}" for number in range(MANY)]
PARTITIONS = [{"partition": -at, "index": -at, "partition_index": -at} for at in range(1, MANY + 1)]
WITHOUT_A_NODE = {
    "Produce": {"acks": 1, "topic_data": [{"name": "\0", "partition_data": PARTITIONS}]},
    "Fetch": {"topics": [{"topic": "\0", "partitions": PARTITIONS}]},
    "Metadata": {"topics": [{"name": name} for name in NAMES]},
    "OffsetCommit": {"group_id": "g", "topics": [{"name": "t", "partitions": PARTITIONS}]},
    "OffsetFetch": {"groups": [{"group_id": name} for name in NAMES]},
    "FindCoordinator": {"coordinator_keys": NAMES},
    "DescribeGroups": {"groups": NAMES},
    "DeleteGroups": {"groups_names": NAMES},
}


@pytest.mark.parametrize("name", WITHOUT_A_NODE)
def test_a_request_that_waits_for_no_node_still_takes_turns(node, monkeypatch, name):
    monkeypatch.setattr(pacing, "TIME_SLICE", -1)
    api = next(api for api in APIS.values() if api.name == name)
    data = wire.encode(f"{name}Request", api.max_version, WITHOUT_A_NODE[name])

    async def count_turns():
        session, turns = gateway.Session(gateway_of(node), ""), 0
        session.login, session.version = session.gateway.client, api.max_version
        with closing(session.client):
            request = wire.codec(f"{name}Request", api.max_version).read(wire.Reader(data))
            handling = asyncio.create_task(api.handle(session, request))
            while not handling.done():
                turns += 1
                await asyncio.sleep(0)
            handling.result()
        return turns

    assert asyncio.run(count_turns()) >= MANY


def test_short_work_overtakes_long_work():
    async def both():
        turns, short_is_done = gateway.Turns(), threading.Event()
        return await asyncio.gather(
            turns.run(lambda: short_is_done.wait(60), is_long=True), turns.run(short_is_done.set)
        )

    assert asyncio.run(both()) == [True, None]


def test_a_request_and_a_response_of_many_elements_are_whole(raw):
    names = [f"\0{number}" for number in range(3 * wire.FEW_ELEMENTS)]
    assert [topic.name for topic in raw.ask("Metadata", topics=[{"name": name} for name in names]).topics] == names
    assert wire.is_long({"topics": [{"partitions": [{}] * 50}] * 50})
    assert not wire.is_long({"topics": [{"partitions": [{}] * 5}] * 5})


def to_native(data):
    view = memoryview(data)
    return records.from_kafka(view, records.read_header(view), sequence=-1, limit=4 << 20, wall=NOW)


def to_kafka(rows):
    data = native.encode_batch(rows, base_timestamp=NOW, max_timestamp=NOW)
    return bytes(records.to_kafka(data, 0, native.read_header(data)))


@pytest.mark.parametrize("first_delta", [0, 5])
def test_a_large_batch_is_transcoded_in_slices_and_stays_the_same(monkeypatch, first_delta):
    dice, sizes, decode = random.Random(0), [], records.DefaultRecordBatch
    monkeypatch.setattr(records, "DefaultRecordBatch", lambda data: sizes.append(len(data)) or decode(data))
    rows = [(dice.randint(-2, 9), None, bytes(dice.choice([0, 60, 200, 9000])), (("h", b"1"),)) for _ in range(400)]
    rows[0] = (first_delta, b"k", None, ())
    back = to_native(to_kafka(rows))
    header = native.validate_batch(back, max_length=4 << 20)
    assert [(header.base_timestamp - NOW + row[0], *row[1:]) for row in native.decode_records(back, 0, header)] == rows
    assert header.max_timestamp == NOW + 9
    assert SLICE_BYTES < max(sizes) < SLICE_BYTES + 10_000 < sum(sizes)


@pytest.mark.parametrize("count", [1, 299, 301, 600])
@pytest.mark.parametrize("size", [1000, SLICE_BYTES // 10])
def test_a_large_batch_with_a_wrong_count_is_refused(count, size):
    with pytest.raises(KafkaError, match="malformed"):
        to_native(altered(batch(*[bytes(size)] * 300), record_count=count, last_offset_delta=count - 1))


def test_a_record_with_too_many_headers_is_refused(monkeypatch):
    data = to_kafka([(0, b"key", None, (("a", None),) * HEADERS_MAX)])
    assert native.read_header(to_native(data)).span == 1
    monkeypatch.setattr(records, "HEADERS_MAX", HEADERS_MAX - 1)
    with pytest.raises(KafkaError, match="50,000 headers"):
        to_native(data)


def test_a_few_compressed_bytes_with_many_records_go_both_ways(connect, raw, topic):
    waiting, count = connect(), 20_000
    raw.fetch(topic, max_wait_ms=50)  # from now on, batches are pushed
    waiting.send_fetch(topic, 0, max_wait_ms=30_000)
    plain = batch(*[b""] * count)
    data = altered(plain, codecs.compress(codecs.ZSTD, plain[records.HEADER.size :]), attributes=codecs.ZSTD)
    assert raw.produce(topic, data).error_code == 0
    assert len(values_in(waiting.fetched())) == count
    assert [found.last_offset_delta for found in batches_in(raw.fetch(topic).records)] == [count - 1]


def heartbeat(**fields):
    data = wire.encode("ConsumerGroupHeartbeatRequest", 1, fields)
    return wire.codec("ConsumerGroupHeartbeatRequest", 1).read(wire.Reader(data))


def test_subscriptions_have_a_limit_in_bytes(monkeypatch):
    monkeypatch.setattr(subscriptions, "BYTES_MAX", 100_000)
    kept, large = subscriptions.Subscriptions(), heartbeat(subscribed_topic_names=[f"t{n}" for n in range(1000)])
    for _ in range(3):
        kept.update(("user", "group", "first"), large, 0.0)
    with pytest.raises(KafkaError) as refused:
        kept.update(("user", "group", "second"), large, 0.0)
    assert refused.value.code == Code.GROUP_MAX_SIZE_REACHED
    kept.update(("user", "group", "small"), heartbeat(subscribed_topic_names=["t"]), 0.0)
    assert len(kept.update(("user", "group", "second"), large, 60.0).names) == 1000


def test_an_expression_has_a_limit_and_is_matched_once_with_each_topic(monkeypatch):
    kept, key, tried = subscriptions.Subscriptions(), ("user", "group", "member"), []
    for costly in ("a" * 1001, "(?i)" + r"\pL" * 21):
        with pytest.raises(KafkaError, match="at most 1000 characters"):
            kept.update(key, heartbeat(subscribed_topic_regex=costly), 0.0)

    def starting_with(regex):
        return SimpleNamespace(fullmatch=lambda name: tried.append(name) or name.startswith(regex))

    def topics(known, **fields):
        found = kept.update(key, heartbeat(member_epoch=1, rebalance_timeout_ms=1, **fields), 0.0)
        return asyncio.run(found.topics(dict.fromkeys(known)))

    monkeypatch.setattr(subscriptions, "_compile", starting_with)
    assert topics(["a1", "b1"], subscribed_topic_regex="a") == ["a1"]
    assert topics(["a2", "b1"]) == ["a2"]
    assert tried == ["a1", "b1", "a2"]
    assert topics(["a2", "b1"], subscribed_topic_regex="b") == ["b1"]
    assert topics(["a2", "b1"], subscribed_topic_regex="", subscribed_topic_names=["c"]) == ["c"]


def test_sockets_that_are_ready_at_once_are_served_over_many_turns():
    async def turns_of_callbacks():
        loop, turn, served = asyncio.get_running_loop(), 0, []

        def on_end(ours):
            served.append(turn)
            loop.remove_reader(ours)
            ours.close()

        for ours, theirs in [socket.socketpair() for _ in range(MANY)]:
            loop.add_reader(ours, on_end, ours)
            theirs.close()
        while len(served) < MANY:
            turn += 1
            await asyncio.sleep(0)
        return served

    with asyncio.Runner(loop_factory=pacing.new_event_loop) as runner:
        assert max(Counter(runner.run(turns_of_callbacks())).values()) == pacing.EVENTS_MAX
