"""The values that mean something special in Kafka's requests: -1, -2, null and empty."""

import asyncio
from types import SimpleNamespace

import pytest
from gateways.kafka.kafka_clients import RawTransaction, batch, values_in
from support.patience import PATIENCE

from zbroker.errors import Overloaded
from zbroker.gateways.kafka.apis.fetch import fetch
from zbroker.gateways.kafka.apis.offsets import offset_commit
from zbroker.gateways.kafka.errors import Code
from zbroker.testing.nodes import wait_for


@pytest.fixture
def trimmed(raw, topic):
    """A topic whose partition 0 has the offsets 2 and 3."""
    raw.produce(topic, batch(b"a", b"b"))
    raw.produce(topic, batch(b"c", b"d"))
    reply = raw.ask("DeleteRecords", topics=[{"name": topic, "partitions": [{"offset": 2}]}])
    assert reply.topics[0].partitions[0].low_watermark == 2
    return topic


@pytest.mark.parametrize("session_id", [-1, 0, 5])
def test_the_epoch_alone_says_whether_a_fetch_needs_a_session(raw, topic, session_id):
    raw.produce(topic, batch(b"a"))
    for epoch in (-1, 0):
        assert values_in(raw.fetch(topic, session_id=session_id, session_epoch=epoch)) == [b"a"]
    raw.send_fetch(topic, 0, session_id=session_id, session_epoch=1)
    assert raw.receive().error_code == Code.FETCH_SESSION_ID_NOT_FOUND


def test_a_fetch_of_no_partitions_does_not_wait():
    request = SimpleNamespace(session_epoch=-1, topics=[SimpleNamespace(topic="t", partitions=[])], max_wait_ms=30_000)
    assert asyncio.run(fetch(None, request)) == {}


def test_the_reply_to_a_batch_and_to_its_repetition_has_the_log_start_offset(raw, trimmed):
    data = batch(b"e", base_sequence=0, **raw.new_producer())
    replies = [raw.produce(trimmed, data), raw.produce(trimmed, data), raw.produce(trimmed, batch(b"f"), acks=1)]
    assert [(each.base_offset, each.log_start_offset) for each in replies] == [(4, 2), (4, 2), (5, 2)]


@pytest.mark.parametrize("is_member", [False, True])
@pytest.mark.parametrize(("offset", "stored"), [(-2, [2]), (-1, []), (-3, [])])
def test_a_commit_of_minus_two_stores_the_first_offset_and_other_negative_ones_none(
    raw, trimmed, is_member, offset, stored
):
    me = raw.join_alone(trimmed) if is_member else {"group_id": trimmed}
    assert (raw.commit(trimmed, 4, **me), raw.commit(trimmed, offset, **me)) == (0, 0)
    assert raw.committed(trimmed) == stored


def test_a_transaction_commits_the_first_offset_for_minus_two(raw, trimmed):
    writer = RawTransaction(raw, trimmed, trimmed)
    assert (writer.commit_offset(trimmed, -2), writer.end(commit=True)) == (0, 0)
    assert wait_for(lambda: raw.committed(trimmed), PATIENCE) == [2]


def test_minus_two_for_a_missing_partition_fails_only_that_partition(raw, trimmed):
    partitions = [{"partition_index": number, "committed_offset": -2} for number in (0, 9)]
    topics = [{"name": name, "partitions": partitions} for name in (trimmed, f"{trimmed}-none")]
    reply = raw.ask("OffsetCommit", group_id=trimmed, topics=topics)
    codes = [each.error_code for topic in reply.topics for each in topic.partitions]
    assert (codes, raw.committed(trimmed)) == ([0, *[Code.UNKNOWN_TOPIC_OR_PARTITION] * 3], [2])


def test_a_commit_of_minus_two_is_to_be_repeated_while_the_leader_does_not_answer():
    asked = []

    async def ask(message, *_):
        asked.append(type(message).__name__)
        raise Overloaded("busy")

    async def look_up(_):
        return {}

    client = SimpleNamespace(ask=ask, look_up=look_up, find=lambda *_: None)
    session = SimpleNamespace(client=client, note_refusal=lambda *_: None)
    partition = SimpleNamespace(partition_index=0, committed_offset=-2, committed_metadata=None)
    topics = [SimpleNamespace(name="t", partitions=[partition])]
    request = SimpleNamespace(group_id="g", generation_id_or_member_epoch=-1, topics=topics)
    response = asyncio.run(offset_commit(session, request))
    assert response["topics"][0]["partitions"][0]["error_code"] == Code.COORDINATOR_NOT_AVAILABLE
    assert asked == ["ListOffsets"]


def test_a_member_that_commits_without_a_generation_keeps_its_id(raw, topic):
    me = raw.join_alone(topic) | {"generation_id": -1}
    assert raw.commit(topic, 1, **me) == Code.ILLEGAL_GENERATION
    assert raw.commit(topic, 1, **me | {"member_id": "nobody"}) == Code.UNKNOWN_MEMBER_ID


def test_offsets_of_a_topic_without_partitions_are_an_empty_list(raw, topic):
    reply = raw.ask("OffsetFetch", 7, group_id=topic, topics=[{"name": topic}])
    assert [(each.name, each.partitions) for each in reply.topics] == [(topic, [])]


@pytest.mark.parametrize("half", [{"producer_id": 5}, {"producer_epoch": 0}])
def test_half_a_producer_id_is_refused_and_fences_nobody(raw, topic, half):
    writer = RawTransaction(raw, topic, topic)
    reply = raw.ask("InitProducerId", transactional_id=topic, transaction_timeout_ms=60_000, **half)
    assert (reply.error_code, writer.produce(b"a"), writer.end(commit=True)) == (Code.INVALID_REQUEST, 0, 0)


def test_a_duration_of_zero_lists_idle_producers_too(raw, topic):
    ids = [RawTransaction(raw, topic, topic).producer["producer_id"]]
    reply = raw.ask("ListTransactions", producer_id_filters=ids, duration_filter=0)
    assert [each.transactional_id for each in reply.transaction_states] == [topic]


def test_an_unknown_endpoint_type_is_not_taken_for_that_of_controllers(raw):
    codes = [raw.ask("DescribeCluster", endpoint_type=kind).error_code for kind in (0, 1, 2)]
    assert codes == [115, 0, Code.MISMATCHED_ENDPOINT_TYPE]
