"""Asks where the partitions of several topics end at one moment, so that a reader such as a query knows where to stop.

An open transaction *holds back* the offsets from the last stable offset to the high watermark: a reader of committed
records cannot get them yet. So each end is that range, and `may_hold_back` says whether it can have a record of a
wanted period.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import cast

from zbroker.client.admin.admin import Admin, run_operation
from zbroker.client.admin.operations import list_offsets, reader_of
from zbroker.client.partition_reader import NamedPartition
from zbroker.client.periods import ALWAYS, Period
from zbroker.client.records import TopicPartition
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages

SEARCHED_BYTES_MAX = 4 << 20
"""The most uncompressed bytes of one fetch that `may_hold_back` searches, since a server's other requests wait."""

Ends = dict[TopicPartition, range | ZBrokerError]
"""The offsets from each partition's last stable offset to its high watermark, or why they are not known."""
Listed = dict[TopicPartition, messages.ListOffsetsReply | ZBrokerError]


def list_ends(client: Admin, topics: Sequence[messages.Topic]) -> Listed:
    """Returns each leader's answer about its partition's start and end offsets, or the error."""
    partitions = [NamedPartition.of(topic, part.partition) for topic in topics for part in topic.partitions]
    return cast("Listed", run_operation(client, lambda: list_offsets(partitions))) if topics else {}


def take_ends(
    client: Admin,
    topics: Sequence[messages.Topic],
    ask: Callable[[Admin, Sequence[messages.Topic]], Listed] = list_ends,
) -> Ends:
    """Returns the ends of all partitions. All requests are sent before an answer is awaited."""
    return {
        tp: found if isinstance(found, ZBrokerError) else range(found.high_watermark, found.offset)
        for tp, found in ask(client, topics).items()
    }


async def may_hold_back(topic: messages.Topic, partition: int, held: range, period: Period) -> bool:
    """Returns whether the offsets in and behind an open transaction may have a record of a period."""
    if period == ALWAYS:
        return True
    reader, offset = reader_of(topic, partition, isolation="uncommitted"), held.start
    while offset < held.stop:
        try:
            reply, batches = await reader.fetch(offset, period=period)
        except ZBrokerError:
            return True
        is_too_large = sum(batch.header.uncompressed_size for batch in batches) > SEARCHED_BYTES_MAX
        if reply.next_offset <= offset or is_too_large or any(map(period.needs, batches)):
            return True
        offset = reply.next_offset
    return False
