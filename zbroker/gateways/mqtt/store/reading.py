"""Fetches records for the MQTT server, and steps over offsets that can never be read.

Retention may have deleted the wanted offsets, or they may be damaged. The server has to go on all the same, so `fetch`
returns such a *gap* in place of an error, and the caller reports what is lost.

*Loaded history* is records that were over an hour old when they were loaded from a file. They are not new messages, so
the callers that deliver to subscribers leave them out.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from itertools import compress

import msgspec

from zbroker.client.batch_records import to_records
from zbroker.client.partition_reader import NamedPartition
from zbroker.client.positions import Absence, absence_in
from zbroker.client.records import Record
from zbroker.errors import DataDamaged, InvalidRecord, OffsetOutOfRange
from zbroker.gateways.mqtt.events import Events
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.protocol.batch import PayloadRecord
from zbroker.protocol.chunks import Batch
from zbroker.protocol.loaded_history import LOADED, is_loaded_history
from zbroker.protocol.messages import FetchReply, Isolation
from zbroker.protocol.unreadable import LogGap, find_gap

WAIT_MS = 1000


class Chunk(msgspec.Struct):
    """What one fetch has brought. A gap has no batches, and its reply has only `next_offset`."""

    partition: NamedPartition
    batches: list[Batch]
    reply: FetchReply
    gap: LogGap | None = None

    @property
    def is_last(self) -> bool:
        """Whether nothing more could be read."""
        return self.gap is None and self.reply.next_offset >= self.reply.high_watermark

    @property
    def is_held(self) -> bool:
        """Whether it ends at an open transaction."""
        return self.is_last and self.reply.replicated_end >= 0

    def absence_at(self, offset: int) -> Absence:
        """Returns why its batches have no record at an offset."""
        at = bisect_right(self.batches, offset, key=lambda batch: batch.header.next_offset)
        return absence_in((batch.header for batch in self.batches[at : at + 1]), offset)

    def runs(self, first: int, events: Events, *, only_live: bool = False) -> Iterator[tuple[list[Record], int]]:
        """Yields the records from an offset on, a few at a time, with the id of their producer.

        Args:
            only_live: whether to leave out loaded history. Most of it is not even decoded.
        """
        for batch in self.batches:
            header = batch.header
            if header.is_control or header.next_offset <= first:
                continue
            if only_live and is_loaded_history(header, header.max_timestamp):
                continue
            try:
                for offsets, rows in _live_slices(batch, first) if only_live else batch.slices(first):
                    if rows:
                        records = to_records(header, self.partition.topic, self.partition.partition, offsets, rows)
                        yield records, header.producer_id
            except InvalidRecord as error:
                events.log(
                    "mqtt_gap", self.partition, f"the MQTT server skips records of {self.partition.name}: {error}"
                )


def _live_slices(batch: Batch, first: int) -> Iterator[tuple[list[int], list[PayloadRecord]]]:
    header = batch.header
    for offsets, rows in batch.slices(first):
        if header.attributes & LOADED:
            live = [not is_loaded_history(header, header.base_timestamp + row.timestamp_delta) for row in rows]
            yield list(compress(offsets, live)), list(compress(rows, live))
        else:
            yield offsets, rows


async def fetch(
    requests: Requests,
    partition: NamedPartition,
    offset: int,
    *,
    size: int | None = None,
    wait: bool = True,
    epoch: int = -1,
    isolation: Isolation = "committed",
) -> Chunk:
    """Returns about `size` bytes of records from an offset on, or the gap that begins there.

    Args:
        epoch: the leader epoch of the record before the offset, if it is known.

    Raises:
        OffsetOutOfRange, Diverged: the partition has lost records before the offset.
    """
    try:
        reader = requests.reader(partition, isolation)
        reply, batches = await reader.fetch(offset, epoch, size=size, wait_ms=WAIT_MS if wait else 0)
    except (OffsetOutOfRange, DataDamaged, InvalidRecord) as error:
        if (gap := find_gap(error, offset)) is None:
            raise
        return Chunk(partition, [], FetchReply(next_offset=gap.offsets.stop), gap)
    return Chunk(partition, batches, reply)
