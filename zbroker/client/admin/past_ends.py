"""Asks where a partition ended some time ago, for readers that would rather repeat a record than miss it. Pure."""

from __future__ import annotations

from typing import Any

from zbroker.client.admin.operations import ask
from zbroker.client.records import TopicPartition
from zbroker.protocol.messages import ListOffsets, ListOffsetsReply


async def past_end(partition: TopicPartition, topic_id: str | None, ago_ms: int, **options: Any) -> ListOffsetsReply:
    """Returns a reply whose offset is the first that could not be read so long ago, or an earlier offset.

    Args:
        options: those of an `AdminRequest`.
    """
    topic, number = partition
    request = ListOffsets(topic=topic, topic_id=topic_id, partition=number, ago=max(1, ago_ms) * 1000, errs_early=True)
    return await ask(request, ListOffsetsReply, partition, **options)
