"""Fetches a partition's records at any offset, for the console and the gateways.

A consumer would read ahead and be pushed every new record, which is wasted on a request for a few records. So this
client fetches only what is asked for. Deleted or damaged offsets come back as a chunk that names the problem and the
offset to go on at. Decoding is left to the caller, which can do it on a thread. It stops at about `DECODED_BYTES_MAX`,
since a small compressed batch can hold very many records.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from zbroker.client.admin.operations import Operation, Result, ask, exchange, find_topic, reader_of
from zbroker.client.aio.admin import AsyncAdmin
from zbroker.client.batch_records import to_records
from zbroker.client.partition_reader import NamedPartition, PartitionReader
from zbroker.client.periods import ALWAYS, Period
from zbroker.client.records import Record
from zbroker.errors import DataDamaged, InvalidRecord, OffsetOutOfRange, ZBrokerError
from zbroker.gateways.reading.chunk import Chunk
from zbroker.protocol import messages
from zbroker.protocol.batch import BatchHeader, PayloadRecord
from zbroker.protocol.chunks import SLICE_BYTES, Batch
from zbroker.protocol.unreadable import find_gap
from zbroker.shared.security.keys import KeyFile

DECODED_BYTES_MAX = 4 << 20
"""A fetch is decoded up to about here, however well it was compressed. Other pages' records wait meanwhile."""
TIMES_SPEEDUP = 4
"""How much cheaper it is to decode only the timestamps."""
ITEM_BYTES = 100
"""What a record or a header counts as, beside its bytes."""


class Fetched(NamedTuple):
    """A fetch whose records are not decoded yet. A few bytes can hold a million, so `decode` is for a thread.

    Attributes:
        reply: an empty one if the offsets could not be read.
        are_deleted: whether the offsets lie before the log's start.
        first_batch: the header of the first batch, if there is one.
    """

    has_offsets: bool
    decode: Callable[[], Chunk]
    reply: messages.FetchReply
    first_batch: Sequence[BatchHeader] = ()
    are_deleted: bool = False

    @property
    def compacted_below(self) -> int:
        """A tombstone below this offset has no earlier record of its key left."""
        return max(self.reply.compacted_below, self.reply.tombstones_removed_below)


class Fetcher(ABC):
    """Fetches records at any offset, through any client that runs operations."""

    timeout: float

    @property
    @abstractmethod
    def disconnects(self) -> int:
        """How many connections the client has lost."""

    @abstractmethod
    async def run(self, operation: Operation[Result]) -> Result:
        """Runs an operation. The timeout counts for each of its steps."""

    async def _fetch_batches(
        self, partition: NamedPartition, offset: int, size: int, wait_ms: int = 0, period: Period = ALWAYS,
        **options: Any,
    ) -> tuple[messages.FetchReply, list[Batch]]:  # fmt: skip
        reader = PartitionReader(partial(exchange, timeout=self.timeout), partition, size=size, **options)
        return await self.run(reader.fetch(offset, wait_ms=wait_ms, period=period))

    async def ends(self, topic: messages.Topic, partition: int, time: int | None = None) -> messages.ListOffsetsReply:
        """A partition's readable ends, and the offset of the first record not before a time (ms since the epoch)."""
        at = "latest" if time is None else "time"
        return await self.run(reader_of(topic, partition).offsets(at=at, timestamp=time or 0, isolation="committed"))

    async def fetch(
        self,
        topic: messages.Topic,
        partition: int,
        offset: int,
        size: int,
        *,
        wait: bool = False,
        period: Period = ALWAYS,
    ) -> Fetched:
        """Returns about `size` bytes of records from an offset on, or steps over unreadable offsets and says so.

        Batches without a record of the period are passed over. The other batches are returned whole.
        """
        named, wait_ms = NamedPartition.of(topic, partition), int(self.timeout * 600) if wait else 0
        try:
            reply, batches = await self._fetch_batches(named, offset, size, wait_ms, period)
        except (OffsetOutOfRange, DataDamaged, InvalidRecord) as error:
            gap = _gap(error, partition, offset)
            return Fetched(True, lambda: gap, messages.FetchReply(), are_deleted=isinstance(error, OffsetOutOfRange))
        decode = partial(_decode, named, batches, offset, reply, period)
        return Fetched(reply.next_offset > offset, decode, reply, [batch.header for batch in batches[:1]])


class FetchingClient(AsyncAdmin, Fetcher):
    """An admin client that fetches records at any offset. A consumer would read ahead, and be pushed everything."""

    def __init__(self, servers: list[str], timeout: float, key: KeyFile | None, client_id: str) -> None:
        super().__init__(servers, timeout, key=key or "", client_id=client_id)
        self.servers, self.timeout, self.key = servers, timeout, key or ""

    @property
    def disconnects(self) -> int:
        """See `Fetcher`."""
        return self._requests.network.disconnects

    async def run(self, operation: Operation[Result]) -> Result:
        """See `Fetcher`."""
        return await self._call(operation, timeout_each_step=True)

    async def find(self, name: str) -> messages.Topic:
        """A topic's id and leaders."""
        return (await self._call(find_topic(name)))[1]

    async def user_list(self) -> list[messages.User]:
        """Returns all users. It asks once, and does not wait long for a controller."""
        return (await self._call(ask(messages.DescribeUsers(), messages.DescribeUsersReply, attempts=1))).users


def _gap(error: ZBrokerError, partition: int, offset: int) -> Chunk:
    """Returns an empty chunk that describes an error's gap. Raises the error if it means no gap."""
    if (gap := find_gap(error, offset)) is None:
        raise error
    if not gap.is_loss:
        return Chunk([], gap.offsets.stop, error.details["end"], 0)
    cause = {DataDamaged: ", because they are damaged", InvalidRecord: f" ({error})"}.get(type(error), "")
    return Chunk([], gap.offsets.stop, gap.offsets.stop, 0, f"partition {partition}: {gap.describe()}{cause}")


def _decode(
    named: NamedPartition, batches: list[Batch], offset: int, reply: messages.FetchReply, period: Period
) -> Chunk:
    records: list[Record] = []
    size = work = 0
    for batch in batches:
        header = batch.header
        if header.is_control:
            continue
        first = max(offset, header.base_offset)
        if work > DECODED_BYTES_MAX:
            return Chunk(records, first, reply.high_watermark, size)
        if period != ALWAYS and not period.needs(batch):
            work += header.uncompressed_size // TIMES_SPEEDUP
            continue
        try:
            for offsets, rows in batch.slices(first):
                if work > DECODED_BYTES_MAX and first > offset:
                    return Chunk(records, first, reply.high_watermark, size)
                records += to_records(header, named.topic, named.partition, offsets, rows)
                size += (weight := _size_of(rows))
                work += max(weight, min(header.uncompressed_size, SLICE_BYTES))
                first = offsets[-1] + 1 if offsets else first
        except InvalidRecord as error:
            if first == offset:
                return _gap(error, named.partition, offset)
            return Chunk(records, first, reply.high_watermark, size)  # the next fetch begins there, and reports it
    return Chunk(records, reply.next_offset, reply.high_watermark, size)


def _size_of(rows: Sequence[PayloadRecord]) -> int:
    size = ITEM_BYTES * len(rows)
    for row in rows:
        size += len(row.key or b"") + len(row.value or b"")
        if row.headers:
            size += sum(ITEM_BYTES + len(name) + len(value or b"") for name, value in row.headers)
    return size
