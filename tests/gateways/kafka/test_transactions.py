"""Transactions in both versions of Kafka's protocol: what readers see, who is fenced, and which codes clients get."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from unittest.mock import Mock

import aiokafka
import confluent_kafka
import kafka
import psutil
import pytest
from gateways.kafka.kafka_clients import (
    NOW,
    RawTransaction,
    batch,
    gateway_pid,
    member,
    pythonic,
    rdkafka,
    stored,
    take,
    values_in,
)
from support.patience import PATIENCE

from zbroker import errors
from zbroker.client.network.node_versions import too_old
from zbroker.gateways.kafka import records
from zbroker.gateways.kafka.apis.transactions import end_txn
from zbroker.gateways.kafka.errors import Code, transaction_failure
from zbroker.gateways.kafka.sequences import Sequences
from zbroker.protocol.messages import HelloReply
from zbroker.testing.nodes import wait_for

BOTH = pytest.mark.parametrize("protocol", [1, 2])
COMMITTED = {"isolation_level": 1}


def wait_for_stable(raw, topic, offset):
    """A commit is answered before its markers are written."""
    wait_for(lambda: raw.offset_at(topic, -1, **COMMITTED).offset == offset, PATIENCE, f"the stable offset {offset}")


def stable_offsets(raw, group):
    reply = raw.ask("OffsetFetch", 7, group_id=group, topics=None, require_stable=True)
    return [(each.error_code, each.committed_offset) for topic in reply.topics for each in topic.partitions]


@BOTH
def test_each_isolation_level_has_its_records_and_its_end(raw, topic, protocol):
    writer = RawTransaction(raw, topic, topic, protocol)
    assert [writer.produce(b"a", b"b"), writer.end(commit=True)] == [0, 0]
    assert [writer.produce(b"aborted"), writer.end(commit=False), writer.produce(b"open")] == [0, 0, 0]
    raw.produce(topic, batch(b"behind", times=[NOW + 1]))
    committed, uncommitted = raw.fetch(topic, **COMMITTED), raw.fetch(topic)
    assert values_in(committed) == [b"a", b"b"]
    assert values_in(uncommitted) == [b"a", b"b", b"aborted", b"open", b"behind"]
    assert {(each.last_stable_offset, each.high_watermark) for each in (committed, uncommitted)} == {(5, 7)}
    for timestamp, expected in {-1: [7, 5], NOW + 1: [6, -1], -3: [6, 0]}.items():
        assert [raw.offset_at(topic, timestamp, isolation_level=level).offset for level in (0, 1)] == expected
    beyond = raw.fetch(topic, 6, **COMMITTED)
    assert (beyond.error_code, values_in(beyond)) == (0, [])


def test_waiting_fetches_wake_when_their_own_end_moves(connect, raw, topic):
    writer, eager, patient = RawTransaction(raw, topic, topic), connect(), connect()
    eager.send_fetch(topic, 0, max_wait_ms=30_000)
    patient.send_fetch(topic, 0, max_wait_ms=30_000, **COMMITTED)
    writer.produce(b"a")
    found = eager.fetched()
    assert (values_in(found), found.last_stable_offset, found.high_watermark) == ([b"a"], 0, 1)
    writer.end(commit=True)
    found = patient.fetched()
    assert (values_in(found), found.last_stable_offset) == ([b"a"], 2)


@BOTH
def test_a_new_instance_aborts_and_fences_the_old_one(raw, topic, protocol):
    old = RawTransaction(raw, topic, topic, protocol)
    old.produce(b"old")
    new = RawTransaction(raw, topic, topic, protocol)
    assert old.produce(b"late", adds=False) == Code.INVALID_PRODUCER_EPOCH
    assert old.end(commit=True) == old.ask("InitProducerId", transaction_timeout_ms=1000).error_code
    assert [old.ask("EndTxn", version, committed=True).error_code for version in (1, 2)] == [
        Code.INVALID_PRODUCER_EPOCH,
        Code.PRODUCER_FENCED,
    ]
    assert [new.produce(b"new"), new.end(commit=True)] == [0, 0]
    wait_for_stable(raw, topic, 4)
    assert values_in(raw.fetch(topic, **COMMITTED)) == [b"new"]


@BOTH
@pytest.mark.parametrize("version", [4, 5])
def test_another_connection_commits_and_repeats_as_flink_does(connect, raw, topic, protocol, version):
    writer = RawTransaction(connect(), topic, topic, protocol)
    writer.produce(b"a")
    writer.client.close()
    writer.client = raw
    codes = [writer.ask("EndTxn", version, committed=commit).error_code for commit in (True, True, False)]
    assert codes == [0, 0, Code.INVALID_TXN_STATE]
    wait_for_stable(raw, topic, 2)
    assert values_in(raw.fetch(topic, **COMMITTED)) == [b"a"]


def abandon_end(node, connect, writer, *, commit):
    """Sends an EndTxn while the gateway hangs, and gives up its connection. Returns once the gateway has closed it."""
    client = connect()
    client.ask("Metadata", topics=[])
    gateway = psutil.Process(gateway_pid(node))
    gateway.suspend()
    try:
        wait_for(lambda: gateway.status() == psutil.STATUS_STOPPED, PATIENCE)
        client.send("EndTxn", 4, transactional_id=writer.name, committed=commit, **writer.producer)
        client.socket.shutdown(socket.SHUT_WR)
    finally:
        gateway.resume()
    assert client.read_frame() == b""


@pytest.mark.parametrize("commit", [True, False])
def test_a_woken_gateway_drops_the_end_of_a_closed_connection(node, connect, raw, topic, commit):
    writer = RawTransaction(raw, topic, topic, 1)
    writer.produce(b"debit")
    abandon_end(node, connect, writer, commit=commit)
    assert [writer.produce(b"credit"), writer.end(commit=not commit)] == [0, 0]
    wait_for_stable(raw, topic, 3)
    assert values_in(raw.fetch(topic, **COMMITTED)) == ([] if commit else [b"debit", b"credit"])


def test_a_transaction_whose_end_was_dropped_is_aborted_at_its_timeout(node, connect, raw, topic):
    writer = RawTransaction(raw, topic, topic, 1, timeout_ms=1000)
    assert writer.add({topic: [0]}) == [0]
    abandon_end(node, connect, writer, commit=True)
    wait_for_stable(raw, topic, 1)
    assert writer.end(commit=True) == Code.PRODUCER_FENCED


def test_a_decided_transaction_completes_without_its_connection(connect, raw, topic):
    writer = RawTransaction(connect(), topic, topic, 1)
    assert [writer.produce(b"a"), writer.end(commit=True)] == [0, 0]
    writer.client.close()
    wait_for_stable(raw, topic, 2)
    assert values_in(raw.fetch(topic, **COMMITTED)) == [b"a"]


def test_a_producer_that_goes_on_can_repeat_its_request_for_an_epoch(raw, topic):
    writer = RawTransaction(raw, topic, topic, 1)
    replies = [writer.ask("InitProducerId", transaction_timeout_ms=1000) for _ in range(2)]
    assert [(each.error_code, each.producer_epoch) for each in replies] == [(0, 1)] * 2


@BOTH
def test_a_batch_behind_the_end_opens_nothing(raw, topic, protocol):
    writer = RawTransaction(raw, topic, topic, protocol)
    writer.produce(b"a")
    writer.ask("EndTxn", 3 + protocol, committed=False)
    wait_for_stable(raw, topic, 2)
    assert writer.produce(b"late", adds=False) == [Code.INVALID_TXN_STATE, Code.INVALID_PRODUCER_EPOCH][protocol - 1]
    assert raw.offset_at(topic, -1).offset == 2


def test_a_transaction_that_has_timed_out_cannot_be_committed(raw, topic):
    writer = RawTransaction(raw, topic, topic, timeout_ms=1)
    assert writer.add({topic: [0]}) == [0]
    wait_for_stable(raw, topic, 1)
    assert writer.end(commit=True) == Code.PRODUCER_FENCED


def test_bad_requests_get_the_codes_that_name_their_cause(raw, topic):
    for name, timeout, code in (
        (topic, 0, Code.INVALID_TRANSACTION_TIMEOUT),
        (topic, 3_600_001, Code.INVALID_TRANSACTION_TIMEOUT),
        ("", 1000, Code.INVALID_REQUEST),
        ("x" * 256, 1000, Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
        ("x\n", 1000, Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
    ):
        assert raw.ask("InitProducerId", transactional_id=name, transaction_timeout_ms=timeout).error_code == code
    writer = RawTransaction(raw, topic, topic, 1)
    assert writer.add({topic: [0, 2]}) == [Code.COORDINATOR_LOAD_IN_PROGRESS, Code.UNKNOWN_TOPIC_OR_PARTITION]
    assert writer.add({topic: [0], "a b": [0]}) == [Code.OPERATION_NOT_ATTEMPTED, Code.INVALID_TOPIC_EXCEPTION]
    assert writer.end(commit=True) == Code.INVALID_TXN_STATE
    assert writer.ask("EndTxn", transactional_id=f"{topic}-none").error_code == Code.INVALID_PRODUCER_ID_MAPPING
    data = batch(b"a", attributes=records.TRANSACTIONAL, base_sequence=0, **writer.producer)
    assert raw.produce(topic, data).error_code == Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED


@BOTH
def test_offsets_are_unstable_until_their_transaction_ends(raw, topic, protocol):
    writer, me = RawTransaction(raw, topic, topic, protocol), raw.join_alone(topic)
    assert writer.commit_offset(offset=5, **me) == 0
    assert (stable_offsets(raw, topic), raw.committed(topic)) == ([(Code.UNSTABLE_OFFSET_COMMIT, -1)], [])
    writer.end(commit=True)
    wait_for(lambda: stable_offsets(raw, topic) == [(0, 5)], PATIENCE)
    assert writer.commit_offset(topic, 9) == 0  # which names no member
    assert (stable_offsets(raw, topic), raw.committed(topic)) == ([(Code.UNSTABLE_OFFSET_COMMIT, -1)], [5])
    writer.end(commit=False)
    wait_for(lambda: stable_offsets(raw, topic) == [(0, 5)], PATIENCE)


def test_only_a_present_member_sends_offsets(raw, topic):
    writer, me, other = RawTransaction(raw, topic, topic), raw.join_alone(topic), f"{topic}-consumer"
    assert writer.commit_offset(offset=1, **me | {"generation_id": 0}) == Code.ILLEGAL_GENERATION
    assert writer.commit_offset(offset=1, **me | {"member_id": "gone"}) == Code.UNKNOWN_MEMBER_ID
    assert stable_offsets(raw, topic) == []
    joined = raw.ask(
        "ConsumerGroupHeartbeat", group_id=other, member_id="m", subscribed_topic_names=[topic],
        rebalance_timeout_ms=300_000, topic_partitions=[],
    )  # fmt: skip
    for member_id, epoch, code in (
        ("gone", joined.member_epoch, Code.UNKNOWN_MEMBER_ID),
        ("m", 0, Code.ILLEGAL_GENERATION),
        ("m", joined.member_epoch, 0),
    ):
        assert writer.commit_offset(other, 1, member_id=member_id, generation_id=epoch) == code


def test_a_tool_finds_what_holds_readers_back_and_aborts_it(raw, topic):
    def listed(**filters):
        reply = raw.ask("ListTransactions", producer_id_filters=[writer.producer["producer_id"]], **filters)
        return [(each.transactional_id, each.transaction_state) for each in reply.transaction_states]

    def write_marker(**fields):
        marker = {**writer.producer, "topics": [{"name": topic, "partition_indexes": [0]}], **fields}
        return raw.ask("WriteTxnMarkers", markers=[marker]).markers[0].topics[0].partitions[0].error_code

    raw.produce(topic, batch(b"a"))
    writer = RawTransaction(raw, topic, topic)
    assert (listed(), listed(state_filters=["Ongoing"])) == ([(topic, "Empty")], [])
    writer.produce(b"b", b"c")
    assert (listed(state_filters=["Ongoing"]), listed(duration_filter=3_600_000)) == ([(topic, "Ongoing")], [])
    (found,) = raw.ask("DescribeProducers", topics=[{"name": topic, "partition_indexes": [0]}]).topics[0].partitions
    assert [
        (each.producer_id, each.last_sequence, each.current_txn_start_offset) for each in found.active_producers
    ] == [(writer.producer["producer_id"], 1, 1)]
    known, unknown = raw.ask("DescribeTransactions", transactional_ids=[topic, f"{topic}-none"]).transaction_states
    assert ([vars(each) for each in known.topics], known.transaction_timeout_ms) == (
        [{"topic": topic, "partitions": [0]}],
        300_000,
    )
    assert abs(known.transaction_start_time_ms / 1000 - time.time()) < 300
    assert unknown.error_code == Code.TRANSACTIONAL_ID_NOT_FOUND
    assert write_marker(transaction_result=True) == Code.CLUSTER_AUTHORIZATION_FAILED
    assert [write_marker(producer_epoch=7), write_marker()] == [Code.INVALID_PRODUCER_EPOCH, 0]
    wait_for(lambda: listed() == [(topic, "CompleteAbort")], PATIENCE)
    assert values_in(raw.fetch(topic, **COMMITTED)) == [b"a"]


@pytest.mark.parametrize("group_protocol", ["classic", "consumer"])
def test_librdkafka_copies_once_and_its_position_passes_the_markers(node, admin, raw, topic, group_protocol):
    copy, source = admin.create_topic(f"{topic}-copy", partitions=1).name, RawTransaction(raw, f"{topic}-in", topic)
    for value, commit in ((b"a", True), (b"b", True), (b"aborted", False)):
        assert [source.produce(value), source.end(commit=commit)] == [0, 0]
    producer = confluent_kafka.Producer(rdkafka(node.kafka, node.key, transactional_id=topic))
    producer.list_topics(copy, PATIENCE)  # before it has a connection, it looks for its coordinator only twice a second
    producer.init_transactions(PATIENCE)
    with member(node.kafka, node.key, topic, topic, group_protocol=group_protocol) as consumer:
        found, partition = take(consumer, 2), [confluent_kafka.TopicPartition(topic, 0)]
        wait_for(lambda: consumer.poll(0.01) is None and consumer.position(partition)[0].offset == 6, PATIENCE)
        for end in (producer.abort_transaction, producer.commit_transaction):
            producer.begin_transaction()
            for each in found:
                producer.produce(copy, each.value())
            producer.flush(PATIENCE)
            producer.send_offsets_to_transaction(
                consumer.position(partition), consumer.consumer_group_metadata(), PATIENCE
            )
            end(PATIENCE)
        assert consumer.committed(partition, PATIENCE)[0].offset == 6
    assert [(each.offset, each.value) for each in stored(node.servers, copy, 2, key=node.key)] == [(3, b"a"), (4, b"b")]


@pytest.mark.slow
def test_kafka_python_and_aiokafka_write_and_read_transactions(node, topic):
    settings, partition = pythonic(node.kafka, node.key), kafka.TopicPartition(topic, 0)
    with contextlib.closing(kafka.KafkaProducer(transactional_id=topic, **settings)) as producer:
        producer.init_transactions()
        for value, end in ((b"aborted", producer.abort_transaction), (b"a", producer.commit_transaction)):
            producer.begin_transaction()
            producer.send(topic, value, partition=0).get(PATIENCE)
            end()

    async def write_and_read():
        async with aiokafka.AIOKafkaProducer(transactional_id=topic, **settings) as producer, producer.transaction():
            await producer.send(topic, b"b", partition=0)
        options = {"isolation_level": "read_committed", "auto_offset_reset": "earliest", **settings}
        async with aiokafka.AIOKafkaConsumer(topic, **options) as consumer:
            return [(await asyncio.wait_for(consumer.getone(), PATIENCE)).value for _ in range(2)]

    assert asyncio.run(write_and_read()) == [b"a", b"b"]
    with contextlib.closing(
        kafka.KafkaConsumer(isolation_level="read_committed", auto_offset_reset="earliest", **settings)
    ) as consumer:
        consumer.assign([partition])
        found = []
        wait_for(
            lambda: found.extend(consumer.poll(50).get(partition, ())) or consumer.position(partition) == 6, PATIENCE
        )
    assert [each.value for each in found] == [b"a", b"b"]


@pytest.mark.slow
def test_librdkafka_is_woken_although_it_adds_a_partition_after_its_offsets(raw, topic):
    producer = {"transactional_id": topic, **RawTransaction(raw, topic, topic, protocol=1).producer}
    added = {**producer, "topics": [{"name": topic, "partitions": [0]}]}
    raw.send("AddOffsetsToTxn", 0, group_id=topic, **producer)
    raw.send("AddPartitionsToTxn", 0, **{f"v3and_below_{name}": value for name, value in added.items()})
    assert raw.receive().error_code == 0
    assert raw.receive().results_by_topic_v3and_below[0].results_by_partition[0].partition_error_code == 0
    assert raw.read_frame() == b""


def test_the_newer_protocol_is_announced(node):
    with contextlib.closing(kafka.KafkaAdminClient(**pythonic(node.kafka, node.key))) as client:
        assert client.describe_features()["transaction.version"]["finalized"] == (2, 2)


def test_an_unknown_outcome_gets_only_a_code_that_clients_repeat():
    kinds = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, errors.ZBrokerError)]
    unknown = [kind("", outcome_unknown=True) for kind in kinds if kind.__init__ is errors.ZBrokerError.__init__]
    codes = {transaction_failure(error, "a")["error_code"] for error in [*unknown, errors.InternalError()]}
    assert codes == {Code.COORDINATOR_NOT_AVAILABLE}


def test_a_producer_ends_with_the_name_of_a_node_that_is_too_old():
    refusal = transaction_failure(
        too_old(HelloReply(node="node2", software="zbroker 0.3.0"), outcome_unknown=False), "a"
    )
    assert refusal["error_code"] == Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    assert "node2" in refusal["error_message"]


def test_sequences_are_kept_for_a_producer_and_not_for_each_of_its_transactions():
    sequences = Sequences()
    for epoch in range(3):
        assert sequences.begin((0, "t", 0, 1, epoch), 0, is_only_gateway=True)
    sequences.settle((0, "t", 0, 1, 1), 0, 1, Code.NONE)
    assert not sequences.begin((0, "t", 0, 1, 2), 1, is_only_gateway=True)
    assert len(sequences._writers) == 1


@pytest.mark.parametrize(
    ("version", "software", "client_id", "code"),
    [
        (5, "apache-kafka-java", "producer-1", Code.TRANSACTION_ABORTABLE),
        (5, "apache-kafka-java", "app-StreamThread-1-producer", Code.PRODUCER_FENCED),
        (3, "apache-kafka-java", "producer-1", Code.UNKNOWN_PRODUCER_ID),
        (1, "librdkafka", "rdkafka", Code.UNKNOWN_PRODUCER_ID),
        (3, "kafka-python", "mine", Code.INVALID_TXN_STATE),
        (0, "", "aiokafka", Code.INVALID_TXN_STATE),
    ],
)
def test_a_commit_of_lost_records_gets_the_code_that_its_client_survives(version, software, client_id, code):
    session = Mock(version=version, software=software, client_id=client_id)
    session.client.ask.side_effect = errors.TransactionAborted("lost", reason="records_lost")
    request = Mock(transactional_id="x", committed=True, producer_id=1, producer_epoch=0)
    assert asyncio.run(end_txn(session, request))["error_code"] == code
    assert session.client.ask.call_args.args[0].cannot_retry == (code == Code.INVALID_TXN_STATE)
