"""The operations that erase records; see `operations`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from zbroker.client.admin.operations import Operation, ask, expect_reply, find_topic, new_request_id
from zbroker.client.admin.requests import AdminRequest
from zbroker.client.base_client import require
from zbroker.client.consumer.consumer_settings import check_time, parse_until
from zbroker.client.records import TopicPartition
from zbroker.errors import NotReady
from zbroker.protocol import messages
from zbroker.protocol.erasures import make_erasure

LATE_TRIES = 15
"""How often an erasure is sent while running nodes lack it. The controller waits two seconds each time."""


class Selection(NamedTuple):
    """Which records to erase."""

    keys: tuple[bytes, ...] = ()
    since: int | None = None
    until: int | None = None
    once: str | None = None


def parse_selection(keys: Iterable[str | bytes] | None, since: Any, until: Any, once: str | None) -> Selection:
    """Returns the arguments of `Admin.erase_records` as a selection. Raises `InvalidRequest`."""
    require(not isinstance(keys, str | bytes), f"keys is a list, such as [{keys!r}]")
    chosen = [key.encode() if isinstance(key, str) else key for key in keys or ()]
    require(keys is None or bool(chosen), "keys is empty; leave it out to erase the records of all keys in a period")
    require(bool(chosen) or (since, until) != (None, None), "an erasure needs keys, a period, or both")
    return Selection(tuple(dict.fromkeys(chosen)), _parse_time("since", since), _parse_time("until", until), once)


def _parse_time(name: str, moment: Any) -> int | None:
    return check_time(moment) if type(moment) is int else parse_until(moment)


def erase_records(name: str, selection: Selection) -> Operation[None]:
    """See `Admin.erase_records`."""
    _, topic = yield from find_topic(name, "manage")
    ends = yield from take_ends(topic)
    yield from commit(topic, make_erasure(new_request_id(), ends, *selection))


def take_ends(topic: messages.Topic) -> Operation[tuple[tuple[int, int], ...]]:
    """Returns each partition's high watermark and leader epoch."""
    outcomes = yield [
        AdminRequest(
            messages.ListOffsets(topic=topic.name, topic_id=topic.topic_id, partition=number),
            TopicPartition(topic.name, number),
        )
        for number in range(len(topic.partitions))
    ]
    replies = [expect_reply(outcome, messages.ListOffsetsReply) for outcome in outcomes]
    return tuple((reply.offset, reply.leader_epoch) for reply in replies)


def commit(topic: messages.Topic, erasure: messages.Erasure) -> Operation[messages.Topic]:
    """Commits an erasure, and returns the topic once every running replica knows it."""
    for _ in range(LATE_TRIES):
        request = messages.EraseRecords(name=topic.name, topic_id=topic.topic_id, erasure=erasure)
        reply = yield from ask(request, messages.EraseRecordsReply)
        if not reply.late:
            return reply.topic
    raise NotReady(f"the erasure is stored, but {', '.join(reply.late)} may still serve the records")


def compact_topic(name: str) -> Operation[None]:
    """Has a compacted topic compacted up to its present ends. Needs the rights `read` and `write`.

    Run it with `client._run`. Each call stays in the topic's metadata, so call it only after an erasure.
    """
    _, topic = yield from find_topic(name, "write")
    ends = yield from take_ends(topic)
    request = messages.CompactTopic(name=name, topic_id=topic.topic_id, erasure_id=new_request_id(), ends=ends)
    yield from ask(request, messages.CompactTopicReply)
