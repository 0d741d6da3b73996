"""Limits count the bytes that Kafka's clients send and get. Sequences, timestamps and watermarks are Kafka's."""

import random
import time

import pytest
from gateways.kafka.kafka_clients import NOW, altered, batch, batches_in, create, stored, values_in
from kafka.record.default_records import DefaultRecordBatchBuilder

from zbroker import Producer
from zbroker.errors import MessageTooLarge
from zbroker.gateways.kafka import codecs, records
from zbroker.gateways.kafka.errors import Code
from zbroker.gateways.kafka.sequences import Sequences

HOUR = 3_600_000


def with_many_headers(count):
    """Each header takes twice as many bytes in zbroker's encoding."""
    builder = DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 30)
    for index in range(count):
        builder.append(index, NOW, b"k", None, [("", b"")] * 20)
    return bytes(builder.build())


def compressed(data):
    return altered(data, codecs.compress(codecs.LZ4, data[records.HEADER.size :]), attributes=codecs.LZ4)


@pytest.mark.parametrize("policy", ["delete", "compact"])
@pytest.mark.parametrize("count", [5, 1500])
def test_a_batch_of_exactly_max_message_bytes_is_taken(node, raw, name, policy, count):
    data = with_many_headers(count)
    create(raw, name, {"max.message.bytes": len(data), "cleanup.policy": policy})
    assert raw.produce(name, with_many_headers(count + 1)).error_code == Code.MESSAGE_TOO_LARGE
    assert raw.produce(name, data).base_offset == 0
    assert len(stored(node.servers, name, count)) == count


def test_a_compressed_batch_counts_as_it_was_sent_and_zbrokers_own_uncompressed(node, raw, name):
    create(raw, name, {"max.message.bytes": 10_000})
    assert raw.produce(name, compressed(batch(bytes(1_000_000)))).base_offset == 0
    assert values_in(raw.fetch(name)) == [bytes(1_000_000)]
    with Producer(node.servers, key=node.key, compression="lz4") as producer, pytest.raises(MessageTooLarge):
        producer.send(name, bytes(20_000)).result()


def test_a_batch_that_would_not_fit_into_a_frame_is_refused_and_harms_nobody(raw, name):
    create(raw, name, {"max.message.bytes": 80 << 20})
    assert raw.produce(name, batch(bytes((64 << 20) - 80))).error_code == Code.MESSAGE_TOO_LARGE
    assert raw.produce(name, batch(bytes(32 << 20))).base_offset == 0


@pytest.mark.parametrize("wait", [0, 100], ids=["from the leader", "from pushes"])
def test_a_response_keeps_to_max_bytes_though_kafkas_batches_are_larger(raw, topic, wait):
    data = batch(*[b""] * 500, times=[NOW + 100 * at % 120 for at in range(500)])
    raw.fetch(topic, max_wait_ms=wait)
    for _ in range(4):
        raw.produce(topic, data)
    for most, batches in ((3 * len(data) - 1, 2), (1, 1)):
        assert len(raw.fetch(topic, max_bytes=most, max_wait_ms=wait).records) == batches * len(data)


@pytest.mark.parametrize("wait", [0, 100], ids=["from the leader", "from pushes"])
def test_a_batch_that_was_sent_compressed_stays_within_a_fetchs_limit(raw, topic, wait):
    values = [b"the same line " * 70] * 200
    raw.fetch(topic, max_wait_ms=wait)
    raw.produce(topic, compressed(batch(*values)))
    for most, codec in ((10_000, codecs.GZIP), (1 << 20, codecs.NONE)):
        found = raw.fetch(topic, max_bytes=most, max_wait_ms=wait)
        assert len(found.records) <= most
        assert [each.compression_type for each in batches_in(found.records)] == [codec]
        assert values_in(found) == values


def test_a_batch_that_gzip_cannot_shrink_is_fetched_with_its_own_codec(raw, topic):
    values = [random.Random(1).randbytes(40_000)] * 20  # gzip looks back only 32 KiB
    data = batch(*values)
    raw.produce(topic, altered(data, codecs.compress(codecs.ZSTD, data[records.HEADER.size :]), attributes=codecs.ZSTD))
    found = raw.fetch(topic, max_bytes=100_000)
    header = records.read_header(memoryview(found.records))
    assert len(found.records) <= 100_000
    assert header.attributes == codecs.ZSTD
    assert codecs.decompress(codecs.ZSTD, memoryview(found.records)[records.HEADER.size :], 1 << 20) == [
        data[records.HEADER.size :]
    ]


def test_only_the_first_batch_of_a_response_exceeds_its_partitions_limit(raw, topic):
    raw.send_produce(topic, batch(bytes(1000)), batch(bytes(1000)))
    raw.receive()
    wanted = [{"partition": number, "partition_max_bytes": 900} for number in (1, 0)]
    found = raw.ask("Fetch", topics=[{"topic": topic, "partitions": wanted}]).responses[0].partitions
    assert [(each.partition_index, len(values_in(each))) for each in found] == [(1, 1), (0, 0)]


def test_partitions_that_find_no_room_have_their_watermarks(raw, admin, name):
    admin.create_topic(name, partitions=20)
    raw.send_produce(name, *(batch(*[bytes(100)] * (number + 1)) for number in range(20)))
    raw.receive()
    raw.send_fetch(name, *[0] * 20, max_bytes=200)
    found = raw.receive().responses[0].partitions
    ends = [(each.error_code, each.log_start_offset, each.last_stable_offset, each.high_watermark) for each in found]
    assert ends == [(0, 0, number + 1, number + 1) for number in range(20)]
    assert sum(bool(each.records) for each in found) == 1


def test_a_producer_goes_on_behind_a_first_batch_that_was_refused(raw, name):
    create(raw, name, {"max.message.bytes": 1000})
    producer = raw.new_producer()
    values = [bytes(2000), b"a", b"b"]
    found = [raw.produce(name, batch(value, base_sequence=at, **producer)) for at, value in enumerate(values)]
    assert [(each.error_code, each.base_offset) for each in found] == [(Code.MESSAGE_TOO_LARGE, -1), (0, 0), (0, 1)]


def test_a_batch_is_not_the_first_while_an_earlier_one_may_arrive():
    sequences, writer = Sequences(), (0, "t", 0, 1, 0)
    assert [sequences.begin(writer, at, is_only_gateway=True) for at in (0, 1)] == [True, False]
    assert sequences.settle(writer, 0, 1, Code.NOT_LEADER_OR_FOLLOWER, first=True) == Code.NOT_LEADER_OR_FOLLOWER
    assert sequences.settle(writer, 1, 1, Code.UNKNOWN_PRODUCER_ID) == Code.NOT_LEADER_OR_FOLLOWER
    assert not sequences.begin(writer, 2, is_only_gateway=True)
    sequences.settle(writer, 2, 1, Code.UNKNOWN_PRODUCER_ID)
    assert sequences.begin(writer, 0, is_only_gateway=True)


def test_with_several_gateways_a_batch_is_the_first_when_it_comes_again():
    sequences, writer = Sequences(), (0, "t", 0, 1, 0)
    assert not sequences.begin(writer, 5, is_only_gateway=False)
    assert sequences.settle(writer, 5, 1, Code.UNKNOWN_PRODUCER_ID) == Code.NOT_LEADER_OR_FOLLOWER
    assert sequences.begin(writer, 5, is_only_gateway=False)
    # The node refuses it even so, and the producer has to begin a new epoch.
    assert sequences.settle(writer, 5, 1, Code.UNKNOWN_PRODUCER_ID, first=True) == Code.UNKNOWN_PRODUCER_ID


@pytest.mark.parametrize("base", [NOW * 1000, NOW * 10**6, -5])
def test_a_topic_with_the_time_of_the_append_ignores_the_producers(raw, name, base):
    create(raw, name, {"message.timestamp.type": "LogAppendTime"})
    reply = raw.produce(name, altered(batch(b"a", b"b"), base_timestamp=base))
    found = [(each.value, each.timestamp) for each in batches_in(raw.fetch(name).records)[0]]
    assert found == [(b"a", reply.log_append_time_ms), (b"b", reply.log_append_time_ms)]


def test_limits_on_timestamps_hold_and_name_the_records(raw, name):
    create(raw, name, {"message.timestamp.before.max.ms": HOUR, "message.timestamp.after.max.ms": HOUR})
    now = time.time_ns() // 10**6
    reply = raw.produce(name, batch(b"a", b"b", b"c", times=[now - 2 * HOUR, now, now + 2 * HOUR]))
    assert (reply.error_code, [each.batch_index for each in reply.record_errors]) == (Code.INVALID_TIMESTAMP, [0, 2])
    assert raw.produce(name, batch(b"a", times=[now])).base_offset == 0


def test_the_largest_timestamp_is_that_of_a_record_that_is_kept(raw, admin, topic):
    assert raw.offset_at(topic, -3).offset == -1
    raw.produce(topic, batch(b"a", b"b", times=[NOW + 9, NOW]))
    raw.produce(topic, batch(b"c", b"d", b"e", times=[NOW + 1, NOW + 5, NOW + 5]))
    assert (raw.offset_at(topic, -3).offset, raw.offset_at(topic, -3).timestamp) == (0, NOW + 9)
    raw.ask("DeleteRecords", topics=[{"name": topic, "partitions": [{"offset": 1}]}])
    assert (raw.offset_at(topic, -3).offset, raw.offset_at(topic, -3).timestamp) == (3, NOW + 5)
