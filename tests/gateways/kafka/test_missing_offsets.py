"""What a Kafka client, and the gateway's log, say of partitions without a committed offset."""

import asyncio
from types import SimpleNamespace

import pytest

from zbroker.errors import WaitTimedOut
from zbroker.gateways.kafka.apis.offsets import offset_fetch
from zbroker.protocol.messages import FetchOffsetsReply, GroupOffset, ListOffsetsReply, TopicPartitions


def test_an_expired_offset_is_answered_as_none_with_the_reason_and_logged(caplog):
    async def ask(_request):
        expired = [TopicPartitions(topic_id=name, topic=name, partitions=[1]) for name in ("orders", "others")]
        return FetchOffsetsReply(offsets=[GroupOffset(topic="orders", offset=7)], expired=expired)

    session = SimpleNamespace(version=7, rejoining_group="", client=SimpleNamespace(ask=ask))
    topics = [SimpleNamespace(name="orders", partition_indexes=[0, 1, 2])]
    request = SimpleNamespace(group_id="billing", topics=topics, require_stable=False)
    (topic,) = asyncio.run(offset_fetch(session, request))["topics"]
    answers = [(one["committed_offset"], one["metadata"], one["error_code"]) for one in topic["partitions"]]
    assert answers == [(7, "", 0), (-1, "the committed offset has expired", 0), (-1, "", 0)]
    assert "group billing in orders/1 have expired" in caplog.text
    assert "others" not in caplog.text


def test_an_added_partition_is_answered_with_its_log_start():
    async def ask(request, partition=None):
        if partition:
            return ListOffsetsReply(offset=40 + request.partition)
        return FetchOffsetsReply(offsets=[GroupOffset(topic="orders", offset=7, first_added=2)])

    async def refresh():
        client.topics = {"orders": SimpleNamespace(partitions=[None] * 4)}

    client = SimpleNamespace(ask=ask, refresh=refresh)
    session = SimpleNamespace(version=7, rejoining_group="", client=client)
    topics = [SimpleNamespace(name="orders", partition_indexes=range(5))]
    request = SimpleNamespace(group_id="billing", topics=topics, require_stable=False)
    (topic,) = asyncio.run(offset_fetch(session, request))["topics"]
    assert [one["committed_offset"] for one in topic["partitions"]] == [7, -1, 42, 43, -1]


@pytest.mark.parametrize(
    ("second", "is_warned"),
    [
        (ListOffsetsReply(), False),
        (ListOffsetsReply(log_start_offset=9, high_watermark=9), False),
        (ListOffsetsReply(log_start_offset=9, high_watermark=10), True),
        (WaitTimedOut("no leader"), True),
    ],
    ids=["never written", "all expired", "with a record", "unknown"],
)
def test_a_member_that_joins_again_is_warned_of_only_if_it_could_skip_records(second, is_warned):
    async def ask(_request, partition=None, _timeout=None):
        if partition is None:
            return FetchOffsetsReply(offsets=[GroupOffset(topic="orders", offset=7)])
        reply = {1: ListOffsetsReply(), 2: second}[partition[1]]
        if isinstance(reply, Exception):
            raise reply
        return reply

    events = []
    session = SimpleNamespace(version=7, rejoining_group="billing", client=SimpleNamespace(ask=ask))
    session.warn = lambda event, _sentence: events.append(event)
    topics = [SimpleNamespace(name="orders", partition_indexes=[0, 1, 2])]
    request = SimpleNamespace(group_id="billing", topics=topics, require_stable=False)
    (topic,) = asyncio.run(offset_fetch(session, request))["topics"]
    assert [(one["committed_offset"], one["error_code"]) for one in topic["partitions"]] == [(7, 0), (-1, 0), (-1, 0)]
    assert events == ["position_reset"] * is_warned


@pytest.mark.parametrize(("answer_s", "asked", "warnings"), [(0.1, 200, 0), (1.0, 64, 68)])
def test_a_member_that_joins_again_waits_a_second_at_most_for_all_its_topics(monkeypatch, answer_s, asked, warnings):
    now = 0.0
    partitions = []

    async def ask(_request, partition=None, _timeout=None):
        nonlocal now
        if partition is None:
            return FetchOffsetsReply()
        partitions.append(partition)
        answered_at = now + answer_s
        await asyncio.sleep(0)
        now = answered_at
        return ListOffsetsReply()

    monkeypatch.setattr("zbroker.gateways.kafka.apis.offsets.monotonic", lambda: now)
    events = []
    session = SimpleNamespace(version=7, rejoining_group="billing", client=SimpleNamespace(ask=ask))
    session.warn = lambda event, _sentence: events.append(event)
    topics = [SimpleNamespace(name=f"line-{number}", partition_indexes=[0, 1]) for number in range(100)]
    asyncio.run(offset_fetch(session, SimpleNamespace(group_id="billing", topics=topics, require_stable=False)))
    assert now <= 1
    assert (len(partitions), len(events)) == (asked, warnings)
