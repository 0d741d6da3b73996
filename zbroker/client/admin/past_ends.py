"""Asks where a partition ended some time ago, for readers that would rather repeat a record than miss it. Pure."""

from __future__ import annotations

from typing import Any

import msgspec

from zbroker.client.admin.operations import Operation, ask
from zbroker.client.records import TopicPartition
from zbroker.protocol.messages import ListOffsets, ListOffsetsReply


def past_end(
    partition: TopicPartition, topic_id: str | None, ago_ms: int, now: int, **options: Any
) -> Operation[ListOffsetsReply]:
    """Returns a reply whose offset is the first that could not be read so long ago, or an earlier offset.

    Args:
        now: this machine's clock, ms since the epoch.
        options: those of an `AdminRequest`.
    """
    topic, number = partition
    request = ListOffsets(topic=topic, topic_id=topic_id, partition=number, ago=max(1, ago_ms) * 1000, errs_early=True)
    past = yield from ask(request, ListOffsetsReply, partition, **options)
    if past.is_measured:
        return past
    # A node before version 0.8 counts all that it had at its start as old, so the records' timestamps have to tell.
    request = msgspec.structs.replace(request, at="time", timestamp=max(0, now - ago_ms))
    stamped = yield from ask(request, ListOffsetsReply, partition)
    return stamped if stamped.offset < past.offset else past
