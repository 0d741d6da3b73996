"""The gateway's pure parts."""

from __future__ import annotations

import contextlib
import random

import pytest
from gateways.kafka.kafka_clients import KEYS, NOW, altered, batch, batches_in
from gateways.kafka.random_messages import random_message
from hypothesis import given
from hypothesis import strategies as st
from kafka.protocol import admin, consumer, metadata, producer, sasl

from zbroker.base.units import Address
from zbroker.errors import InvalidTimestamp
from zbroker.gateways.kafka import codecs, records, wire
from zbroker.gateways.kafka.apis.table import APIS
from zbroker.gateways.kafka.brokers import Brokers, broker_ids
from zbroker.gateways.kafka.classic_group import ClassicGroup, Join
from zbroker.gateways.kafka.client import tails
from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.gateways.kafka.sequences import Sequences
from zbroker.protocol import batch as native
from zbroker.protocol.messages import Node, Push

ORACLE = {name: kind for module in (admin, consumer, metadata, producer, sasl) for name, kind in vars(module).items()}


@pytest.mark.parametrize("api", [name for name in KEYS if not name.startswith(("ConsumerGroup", "Share"))])
def test_kafka_python_reads_and_writes_the_same_bytes(api):
    dice, offered = random.Random(api), APIS[KEYS[api]]
    for name in (f"{api}Request", f"{api}Response"):
        for version in range(offered.min_version, offered.max_version + 1):
            fields = random_message(name, version, dice, ["", "ü", "x" * 200]) | {"error_code": 0}
            data = wire.encode(name, version, fields)
            decoded = ORACLE[name].decode(data, version=version)
            decoded.with_header()
            assert bytes(decoded.encode()) == data
            wire.codec(name, version).read(wire.Reader(data))
            if data:
                with pytest.raises(wire.Malformed):
                    wire.codec(name, version).read(wire.Reader(data[:-1]))


def to_native(data):
    view = memoryview(data)
    return records.from_kafka(view, records.read_header(view), sequence=-1, limit=1 << 20, wall=NOW)


def stamped(rows, offset=0):
    data = native.encode_batch(rows, base_timestamp=NOW, max_timestamp=NOW)
    native.stamp(data, base_offset=offset, append_time=NOW, run_time=0, leader_epoch=0)
    return data


BYTES = st.none() | st.binary(max_size=5)
ROWS = st.tuples(
    st.integers(-2, 2) | st.integers(-NOW, NOW),
    BYTES,
    BYTES,
    st.lists(st.tuples(st.text(max_size=3), BYTES), max_size=2),
)


@pytest.mark.slow
@given(st.lists(ROWS, min_size=1, max_size=4), st.sampled_from(sorted(codecs.BY_NAME.values())))
def test_records_survive_both_ways(rows, codec):
    data = stamped(rows)
    back = to_native(records.to_kafka(data, 0, native.read_header(data), codec))
    header = native.validate_batch(back, max_length=1 << 20)
    found = [
        (header.base_timestamp + delta - NOW, key, value, list(more))
        for delta, key, value, more in native.decode_records(back, 0, header)
    ]
    assert found == rows


def test_a_client_that_ignores_the_flag_for_append_times_gets_the_append_time():
    """kafka-go adds each record's delta to the batch's base timestamp, whatever the attributes say."""
    data = native.encode_batch([(0, None, b"a", ()), (7, None, b"b", ())], base_timestamp=5, max_timestamp=12)
    native.stamp(data, base_offset=0, append_time=NOW, run_time=0, leader_epoch=0, stamp_attributes=native.APPEND_TIME)
    back = to_native(records.to_kafka(data, 0, native.read_header(data)))
    header = native.read_header(back)
    assert [header.base_timestamp + row[0] for row in native.decode_records(back, 0, header)] == [NOW, NOW]


def test_a_record_without_a_timestamp_gets_the_gateways_time():
    assert native.read_header(to_native(batch(b"", base_timestamp=-1))).base_timestamp == NOW


def test_mutated_records_are_refused_or_make_a_batch_that_every_reader_takes():
    dice, good, taken = random.Random(0), batch(b"a", b"bc", key=b"k"), 0
    for _ in range(3000):
        payload = bytearray(good[records.HEADER.size :])
        at = dice.randrange(len(payload))
        payload[at : at + dice.randrange(3)] = dice.choice([dice.randbytes(1), b"\xff" * dice.randrange(12)])
        with contextlib.suppress(KafkaError, InvalidTimestamp):
            data = to_native(altered(good, bytes(payload)))
            assert len(native.decode_records(data, 0, native.validate_batch(data, max_length=1 << 20))) == 2
            taken += 1
    assert 0 < taken < 3000


def test_batches_behind_a_failed_one_are_repeated_once():
    sequences, writer = Sequences(), (0, "t", 0, 1, 0)
    first = [Code.REQUEST_TIMED_OUT, Code.NONE, Code.OUT_OF_ORDER_SEQUENCE_NUMBER]
    assert [sequences.settle(writer, at, 1, code) for at, code in enumerate(first)] == [7, 7, 6]
    again = [Code.NONE, Code.NONE, Code.NONE, Code.MESSAGE_TOO_LARGE, Code.OUT_OF_ORDER_SEQUENCE_NUMBER]
    assert [sequences.settle(writer, at, 1, code) for at, code in enumerate(again)] == again


def test_a_tail_answers_only_what_recent_pushes_say():
    calls, woken = [], []
    every = tails.Tails(lambda *call: calls.append(call))
    every.follow("t", "id", 0, 0.0)
    tail = every.by_id["id", 0]
    tail.waiters.add(lambda: woken.append(True))
    assert tail.read(0, 1000, 0, 0.0) is None
    for offset in (0, 2):  # the push between them is lost
        every.on_push(
            Push(topic_id="id", leader_epoch=0, high_watermark=offset + 1), stamped([(0, None, b"", ())], offset), 0.0
        )
    assert [batches_in(each)[0].base_offset for each in tail.read(0, 1000, 0, 0.0)] == [0]
    assert (tail.read(1, 1000, 0, 0.0), tail.read(3, 1000, 0, 0.0), len(woken)) == (None, [], 2)
    assert tail.read(3, 1000, 0, tails.FRESH) is None
    every.on_push(Push(topic_id="id", leader_epoch=1, high_watermark=3), None, 0.0)
    assert tail.read(2, 1000, 0, 0.0) is None
    every.on_tick(tails.UNUSED_MAX + 1)
    assert calls == [(("t", 0), True), (("t", 0), False)]


def test_gateways_agree_on_a_stand_in():
    nodes = [Node(name=f"n{at}", host="h", port=1, kafka=f"h{at}:9092" * (at < 4)) for at in range(1, 5)]
    one, two = (Brokers(nodes, f"n{at}", Address(f"h{at}", 9092), {"n3"}) for at in (1, 2))
    assert [each.node_id for each in one.live.values()] == [1, 2]
    assert all(one.for_node(each.name) == two.for_node(each.name) in one.live.values() for each in nodes)
    assert len(set(broker_ids(["a1", "b1", "c"]).values())) == 3


@pytest.mark.parametrize("seed", range(10))
def test_a_classic_group_answers_each_request_once_and_ends_empty(seed):
    dice, group, now, answers, states = random.Random(seed), ClassicGroup(), 0.0, [], set()
    for step in range(1000):
        now += dice.choice([0, 0, 0.1, 1])
        who, answer = dice.choice([*group.members, *group.members, ""]), []
        instance = group.members[who].join.instance_id if who else dice.choice([None, "a"])
        with contextlib.suppress(KafkaError):
            if (action := dice.random()) < 0.5:
                protocols = dict.fromkeys(dice.choice(["x", "xy", "xy", "xy", "y"]), b"")
                join = Join(
                    member_id=who, instance_id=instance, protocol_type="c", protocols=protocols, session_timeout=5,
                    rebalance_timeout=3, version=3,
                )  # fmt: skip
                group.join(join, str(step), answer.append, now)
            elif action < 0.85:
                member = group.heartbeat(who, instance, group.generation, now)
                group.sync(member, {name: name.encode() for name in group.members}, answer.append, now)
            else:
                answer.append(group.leave(who, instance, now))
            answers.append(answer)
        group.on_tick(now)
        states.add(group.state)
        if group.state == "Stable":
            assert len({each.assignment for each in group.members.values()} - {b""}) == len(group.members)
            assert all(group.protocol in each.join.protocols for each in group.members.values())
    for second in range(20):
        group.on_tick(now + second)
    assert ({len(each) for each in answers}, group.state) == ({1}, "Empty")
    assert "Stable" in states


def test_sequences_of_writers_that_are_long_gone_are_forgotten():
    sequences = Sequences()
    for hour in range(10):
        sequences.on_tick(hour * 3600.0)
        for connection in (0, 1 + hour):
            sequences.unwrap((connection, "t", 0, 1, 0), hour)
    assert sorted(key[0] for key in sequences._writers) == [0, 9, 10]
