"""Passes over the batches that have no record of a period, without decoding their keys and values."""

from __future__ import annotations

from functools import partial

from zbroker.client.admin.fetching import fetch_batches
from zbroker.client.periods import Period
from zbroker.errors import DataDamaged, InvalidRecord, OffsetOutOfRange
from zbroker.protocol.chunks import Batch
from zbroker.protocol.messages import Fetch, Topic
from zbroker.serving.positions import Position
from zbroker.serving.reading import aside
from zbroker.web.client import WebClient

FETCH_BYTES = 1 << 20
SEARCHED_BYTES_MAX = 16 << 20
"""Of one fetch, however well it was compressed. Other requests' records wait meanwhile."""


async def skip_to_period(
    client: WebClient, topic: Topic, partition: int, position: Position, period: Period
) -> Position:
    """Fetches once, and returns a position up to which no record is in the period."""
    offset = position.offset
    fetch = Fetch(topic=topic.name, topic_id=topic.topic_id, partition=partition, offset=offset, max_bytes=FETCH_BYTES)
    try:
        reply, batches = await client.run(fetch_batches(fetch, timeout=client.timeout))
    except (OffsetOutOfRange, DataDamaged, InvalidRecord):
        return position  # the read that follows reports the gap
    needed = await aside(partial(_first_needed, batches, period, reply.next_offset))
    return position.moved_to(needed, reply.last_fetched_epoch) if needed > offset else position


async def period_ends_at(client: WebClient, topic: Topic, partition: int, offset: int, period: Period) -> bool:
    """Returns `Period.ends_at` for the batch at an offset, or False if there is no readable batch."""
    fetch = Fetch(topic=topic.name, topic_id=topic.topic_id, partition=partition, offset=offset, max_bytes=1)
    try:
        _, batches = await client.run(fetch_batches(fetch, timeout=client.timeout))
    except (OffsetOutOfRange, DataDamaged, InvalidRecord):
        return False
    return bool(batches) and period.ends_at(batches[0].header)


def _first_needed(batches: list[Batch], period: Period, end: int) -> int:
    size = 0
    for batch in batches:
        if size > SEARCHED_BYTES_MAX or period.needs(batch):
            return batch.header.base_offset
        size += batch.header.uncompressed_size
    return end
