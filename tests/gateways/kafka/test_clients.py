"""Real clients of Kafka beside zbroker's own: the same records, the same groups."""

from __future__ import annotations

import asyncio
import contextlib

import aiokafka
import confluent_kafka
import kafka
import pytest
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic
from gateways.kafka.kafka_clients import NOW, batch, batches_in, member, pythonic, rdkafka, stored, take, values_in
from support.patience import PATIENCE

from zbroker import Consumer, Producer
from zbroker.errors import GroupNotEmpty
from zbroker.gateways.kafka.errors import Code
from zbroker.testing.nodes import wait_for

RECORDS = [
    (b"key", b"value" * 1000, [("a", b"1"), ("a", None), ("ä", b"")], NOW),
    (None, b"", [], NOW - 1),
    (b"", None, [], NOW + 2**33),
]


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
@pytest.mark.smoke
def test_what_librdkafka_writes_is_read_natively(node, topic, codec):
    producer = confluent_kafka.Producer(rdkafka(node.kafka, node.key, compression_type=codec, enable_idempotence=True))
    for key, value, headers, time in RECORDS:
        producer.produce(topic, value, key, partition=0, headers=headers, timestamp=time)
    assert producer.flush(PATIENCE) == 0
    assert [(r.key, r.value, list(r.headers), r.timestamp) for r in stored(node.servers, topic, 3)] == RECORDS


@pytest.mark.parametrize(("protocol", "codec"), [("classic", "lz4"), ("consumer", "zstd")])
def test_librdkafka_reads_native_records_and_a_native_member_goes_on_behind_it(node, raw, topic, protocol, codec):
    with Producer(node.servers, compression=codec) as producer:
        for key, value, headers, time in RECORDS:
            producer.send(topic, value, key, partition=0, headers=headers, timestamp=time)
    with member(node.kafka, node.key, topic, topic, group_protocol=protocol) as consumer:
        found = take(consumer, 3)
        assert [(r.key(), r.value(), r.headers() or [], r.timestamp()[1]) for r in found] == RECORDS
        consumer.commit(found[1], asynchronous=False)
    assert topic in [each.group_id for each in raw.ask("ListGroups", types_filter=[protocol]).groups]
    assert [each.offset for each in stored(node.servers, topic, 1, group=topic)] == [2]


def test_kafka_python(node, raw, topic):
    settings = pythonic(node.kafka, node.key)
    with contextlib.closing(kafka.KafkaProducer(compression_type="gzip", **settings)) as producer:
        assert producer.send(topic, b"a" * 100, partition=0).get(PATIENCE).offset == 0
    consumer = kafka.KafkaConsumer(topic, group_id=topic, auto_offset_reset="earliest", **settings)
    with contextlib.closing(consumer):
        assert next(consumer).value == b"a" * 100
        consumer.commit()
    assert raw.committed(topic)[0] == 1


def test_aiokafka(node, raw, topic):
    async def run(**settings):
        async with aiokafka.AIOKafkaProducer(
            compression_type="snappy", enable_idempotence=True, **settings
        ) as producer:
            await producer.send_and_wait(topic, b"a" * 100_000, partition=0)
        async with aiokafka.AIOKafkaConsumer(
            topic, group_id=topic, auto_offset_reset="earliest", **settings
        ) as consumer:
            return await consumer.getone()

    assert asyncio.run(run(**pythonic(node.kafka, node.key))).value == b"a" * 100_000
    assert raw.committed(topic)[0] == 1


def test_librdkafka_and_zbroker_put_a_key_into_the_same_partition(node, admin, name):
    admin.create_topic(name, partitions=7)
    theirs = confluent_kafka.Producer(rdkafka(node.kafka, node.key))
    with Producer(node.servers) as ours:
        for number in range(50):
            theirs.produce(name, b"", b"%d" % number)
            ours.send(name, b"", b"%d" % number)
    theirs.flush(PATIENCE)
    assert len({(each.key, each.partition) for each in stored(node.servers, name, 100)}) == 50


def both_views(node, admin, group):
    """Each member's partitions, as zbroker's admin client and Kafka's see them."""
    ours = {each.id: [one.partition for one in each.assignment] for each in admin.describe_group(group).members}
    client = AdminClient(rdkafka(node.kafka, node.key))
    members = client.describe_consumer_groups([group])[group].result(PATIENCE).members
    return ours, {each.member_id: [one.partition for one in each.assignment.topic_partitions] for each in members}


@pytest.mark.smoke
def test_a_native_consumer_and_one_of_librdkafka_share_a_group(node, admin, raw, topic):
    with (
        member(node.kafka, node.key, topic, topic, group_protocol="consumer") as theirs,
        Consumer(node.servers, topic, group=topic, start="earliest") as ours,
    ):
        wait_for(lambda: theirs.poll(0.05) or len(theirs.assignment()) == 2, PATIENCE)
        wait_for(lambda: theirs.poll(0.05) or ours.poll(0.05) or ours.assignment(), PATIENCE)
        raw.send_produce(topic, batch(b"a"), batch(b"b"))
        raw.receive()
        assert {take(theirs, 1)[0].value(), wait_for(lambda: ours.poll(0.1), PATIENCE)[0].value} == {b"a", b"b"}
        theirs.commit(asynchronous=False)
        ours.commit()
        native, foreign = both_views(node, admin, topic)
        assert (native, sorted(native.values())) == (foreign, [[0], [1]])
        assert [each.offset for each in admin.describe_group(topic).offsets] == raw.committed(topic) == [1, 1]
        raw.send_join(topic)
        assert raw.receive().error_code == Code.INCONSISTENT_GROUP_PROTOCOL


def test_classic_members_are_shown_natively_and_keep_native_members_out(node, admin, topic):
    with (
        member(node.kafka, node.key, topic, topic, heartbeat_interval_ms=100) as one,
        member(node.kafka, node.key, topic, topic, heartbeat_interval_ms=100) as other,
    ):
        wait_for(lambda: one.poll(0.05) or other.poll(0.05) or (one.assignment() and other.assignment()), PATIENCE)
        wait_for(lambda: (topic, "stable", 2) in [(each.name, each.state, each.members) for each in admin.groups()])
        native, foreign = both_views(node, admin, topic)
        assert (native, sorted(native.values())) == (foreign, [[0], [1]])
        with (
            Consumer(node.servers, topic, group=topic) as ours,
            pytest.raises(GroupNotEmpty, match="protocol=consumer"),
        ):
            ours.poll(PATIENCE)


def test_a_regular_expression_finds_a_topic_that_is_created_later(node, admin, raw, name):
    with member(node.kafka, node.key, name, f"^{name}-[0-9]+", group_protocol="consumer") as consumer:
        wait_for(lambda: consumer.poll(0.05) or raw.group(name).members, PATIENCE)
        for topic in (f"{name}-x", f"{name}-1"):
            raw.produce(admin.create_topic(topic).name, batch(b"a"))
        assert take(consumer, 1)[0].topic() == f"{name}-1"
        assert len(consumer.assignment()) == 1


def test_a_static_member_of_the_consumer_protocol_is_replaced_only_after_it_has_left(raw, topic):
    def beat(member_id, epoch=0):
        fields = {"instance_id": "a", "subscribed_topic_names": [topic], "rebalance_timeout_ms": 9000}
        return raw.ask("ConsumerGroupHeartbeat", group_id=topic, member_id=member_id, member_epoch=epoch, **fields)

    first = beat("first")
    assert beat("second").error_code == Code.UNRELEASED_INSTANCE_ID
    beat("first", -2)
    assert beat("second").assignment == first.assignment
    assert beat("first", first.member_epoch).error_code == Code.FENCED_MEMBER_EPOCH


def test_an_admin_client_manages_a_topic(node, admin, raw, name):
    client = AdminClient(rdkafka(node.kafka, node.key))
    for topic, said in (
        (NewTopic(name, 1, 3), "INVALID_REPLICATION_FACTOR.*the cluster has one node"),
        (NewTopic(name, 1, config={"retention.m": "1"}), "did you mean 'retention.ms'"),
        (NewTopic("__mine", 1), "the system's own"),
    ):
        with pytest.raises(confluent_kafka.KafkaException, match=said):
            client.create_topics([topic])[topic.topic].result(PATIENCE)
    for dry in (True, False):
        topic = NewTopic(name, 1, config={"message.timestamp.type": "LogAppendTime"})
        client.create_topics([topic], validate_only=dry)[name].result(PATIENCE)
    client.create_partitions([NewPartitions(name, 3)])[name].result(PATIENCE)
    assert len(admin.describe_topic(name).partitions) == 3
    appended = raw.produce(name, batch(b"a", b"b")).log_append_time_ms
    assert [each.timestamp for each in batches_in(raw.fetch(name).records)[0]] == [appended] * 2
    (deleted,) = client.delete_records([confluent_kafka.TopicPartition(name, 0, 1)]).values()
    assert (deleted.result(PATIENCE).low_watermark, raw.fetch(name).error_code) == (1, Code.OFFSET_OUT_OF_RANGE)
    raw.commit(name, 1, group_id=name)
    raw.ask("OffsetDelete", group_id=name, topics=[{"name": name, "partitions": [{}]}])
    assert raw.committed(name) == []
    client.delete_consumer_groups([name])[name].result(PATIENCE)
    client.delete_topics([name])[name].result(PATIENCE)
    assert name not in [each.name for each in (*admin.topics(), *admin.groups())]


def test_records_without_keys_are_named_when_a_compacted_topic_refuses_them(admin, raw, name):
    admin.create_topic(name, cleanup="compact")
    reply = raw.produce(name, batch(b"a", b"b"))
    assert (reply.error_code, [each.batch_index for each in reply.record_errors]) == (Code.INVALID_RECORD, [0, 1])


def test_a_fetch_waits_for_min_bytes_and_keeps_to_max_bytes(connect, raw, topic):
    writer = connect()
    raw.send_fetch(topic, 0, min_bytes=1000, max_wait_ms=30_000)
    for value in (b"small", bytes(1000)):
        writer.produce(topic, batch(value))
    assert values_in(raw.fetched()) == [b"small", bytes(1000)]
    for wait in (0, 30_000):
        assert values_in(raw.fetch(topic, max_bytes=1, max_wait_ms=wait)) == [b"small"]


def test_a_fetch_reads_on_below_min_bytes_if_the_leader_has_more(raw, topic):
    values = [bytes([number]) * 450 for number in range(3)]
    for value in values:
        raw.produce(topic, batch(value))
    raw.send_fetch(topic, 0, 0, min_bytes=1500, max_bytes=2000, max_wait_ms=30_000)  # 1,000 bytes a partition at first
    assert values_in(raw.fetched()) == values


def test_what_was_sent_with_acks_0_before_a_close_is_written(node, connect, topic):
    with connect() as client:
        for number in range(300):
            client.send_produce(topic, batch(b"%d" % number), acks=0)
    assert [int(each.value) for each in stored(node.servers, topic, 300)] == list(range(300))


def test_a_loss_with_acks_0_closes_the_connection(raw, name):
    raw.send_produce(name, batch(b"a"), acks=0)
    assert raw.read_frame() == b""
