"""The console's connections. Each open page and each action has a client of its own, so a closed page costs nothing."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import NamedTuple

from zbroker.client.admin.fetching import fetch_batches
from zbroker.client.admin.operations import Operation, ask, find_topic, optional_request
from zbroker.client.aio.admin import AsyncAdmin
from zbroker.client.batch_records import to_records
from zbroker.client.records import NodeDescription, Record, TopicPartition
from zbroker.console.search import Chunk
from zbroker.errors import DataDamaged, InvalidRecord, NotReady, OffsetOutOfRange, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import PayloadRecord
from zbroker.protocol.chunks import SLICE_BYTES, Batch, offset_behind
from zbroker.security.keys import KeyFile
from zbroker.units import Address

CLIENT_ID = "zbroker-console"
CLIENTS_MAX = 16
"""Pages and actions that one key may have at a time. Each has a thread and about 8 file descriptors for each node."""
DECODED_BYTES_MAX = 4 << 20
"""A fetch is decoded up to about here, however well it was compressed. Other pages' records wait meanwhile."""
ITEM_BYTES = 100
"""What a record or a header counts as, beside its bytes."""


class Fetched(NamedTuple):
    """A fetch whose records are not decoded yet. A few bytes can hold a million, so `decode` is for a thread.

    Attributes:
        leader_epoch: -1 if the offsets could not be read.
        are_deleted: whether the offsets lie before the log's start.
    """

    has_offsets: bool
    decode: Callable[[], Chunk]
    leader_epoch: int = -1
    are_deleted: bool = False


class ConsoleClient(AsyncAdmin):
    """An admin client that fetches records at any offset. A consumer would read ahead, and be pushed everything."""

    def __init__(self, servers: list[str], timeout: float, key: KeyFile | None, client_id: str = CLIENT_ID) -> None:
        super().__init__(servers, timeout, key=key or "", client_id=client_id)
        self.servers, self.timeout, self.key = servers, timeout, key or ""

    async def find(self, name: str) -> messages.Topic:
        """A topic's id and leaders."""
        return (await self._call(find_topic(name)))[1]

    async def client_lists(self) -> tuple[bool, dict[str, messages.StatusReply | None]]:
        """Whether the cluster has keys, and each node's clients; None of a node that does not answer."""
        return await self._call(_client_lists())

    async def user_list(self) -> list[messages.User]:
        """All users. It asks once, and does not wait long for a controller."""
        return (await self._call(ask(messages.DescribeUsers(), messages.DescribeUsersReply, attempts=1))).users

    async def ends(self, topic: messages.Topic, partition: int, time: int | None = None) -> messages.ListOffsetsReply:
        """A partition's readable ends, and the offset of the first record not before a time (ms since the epoch)."""
        message = messages.ListOffsets(
            topic=topic.name, topic_id=topic.topic_id, partition=partition,
            at="latest" if time is None else "time", timestamp=time or 0, isolation="committed",
        )  # fmt: skip
        return await self._call(ask(message, messages.ListOffsetsReply, TopicPartition(topic.name, partition)))

    async def fetch(
        self, topic: messages.Topic, partition: int, offset: int, size: int, *, wait: bool = False
    ) -> Fetched:
        """About `size` bytes of records from an offset on. Steps over deleted and damaged offsets, and says so."""
        message = messages.Fetch(
            topic=topic.name, topic_id=topic.topic_id, partition=partition, offset=offset, max_bytes=size,
            max_wait=int(self.timeout * 600) if wait else 0,
        )  # fmt: skip
        place = TopicPartition(topic.name, partition)
        try:
            reply, batches = await self._call(fetch_batches(message, timeout=self.timeout))
        except (OffsetOutOfRange, DataDamaged, InvalidRecord) as error:
            gap = _gap(error, partition, offset)
            return Fetched(True, lambda: gap, are_deleted=isinstance(error, OffsetOutOfRange))
        return Fetched(reply.next_offset > offset, partial(_decode, place, batches, offset, reply), reply.leader_epoch)


def _client_lists() -> Operation[tuple[bool, dict[str, messages.StatusReply | None]]]:
    reply = yield from ask(messages.Metadata(topics=[]), messages.MetadataReply)
    outcomes = yield [optional_request(messages.Status(include_clients=True), node) for node in reply.nodes]
    statuses = [one if isinstance(one, messages.StatusReply) else None for one in outcomes]
    return bool(reply.user), {node.name: status for node, status in zip(reply.nodes, statuses, strict=True)}


def _gap(error: ZBrokerError, partition: int, offset: int) -> Chunk:
    """The offsets that an error names. Raises it if it names none."""
    if (following := offset_behind(error, offset)) is None:
        raise error
    why = "were deleted" if isinstance(error, OffsetOutOfRange) else "are damaged, and cannot be read"
    if isinstance(error, InvalidRecord):
        why += f" ({error})"
    return Chunk([], following, following, 0, f"partition {partition}: offsets {offset} to {following - 1} {why}")


def _decode(place: TopicPartition, batches: list[Batch], offset: int, reply: messages.FetchReply) -> Chunk:
    records: list[Record] = []
    size = work = 0
    for batch in batches:
        header = batch.header
        if header.is_control:
            continue
        first = max(offset, header.base_offset)
        try:
            for offsets, rows in batch.slices(first):
                if work > DECODED_BYTES_MAX and first > offset:
                    return Chunk(records, first, reply.high_watermark, size)
                records += to_records(header, place.topic, place.partition, offsets, rows)
                size += (weight := sum(map(_size_of, rows)))
                work += max(weight, min(header.uncompressed_size, SLICE_BYTES))
                first = offsets[-1] + 1 if offsets else first
        except InvalidRecord as error:
            if first == offset:
                return _gap(error, place.partition, offset)
            return Chunk(records, first, reply.high_watermark, size)  # the next fetch begins there, and reports it
    return Chunk(records, reply.next_offset, reply.high_watermark, size)


def _size_of(row: PayloadRecord) -> int:
    size = ITEM_BYTES + len(row.key or b"") + len(row.value or b"")
    return (
        size + sum(ITEM_BYTES + len(name) + len(value or b"") for name, value in row.headers) if row.headers else size
    )


class Clients:
    """Opens clients of one cluster. No request has a say in where they connect."""

    def __init__(self, servers: str, timeout: float) -> None:
        self._servers, self._timeout = servers.split(","), timeout
        self._nodes: list[str] = []
        self._open: Counter[str] = Counter()

    def remember(self, nodes: Iterable[NodeDescription]) -> None:
        """Notes all nodes, so that a page opens when the one in `--servers` is down."""
        self._nodes = [str(Address(node.host, node.port)) for node in nodes]

    @contextlib.asynccontextmanager
    async def open(self, key: KeyFile | None, *, known: bool = True) -> AsyncIterator[ConsoleClient]:
        """A client with a key. All keys that are not `known` to be valid share one limit."""
        owner = key.pair.public if key and known else ""
        if self._open[owner] >= CLIENTS_MAX:
            raise NotReady(f"{CLIENTS_MAX} pages or requests are open already; close some, or try again in a moment")
        self._open[owner] += 1
        try:
            async with ConsoleClient([*self._servers, *self._nodes], self._timeout, key) as client:
                yield client
        finally:
            self._open[owner] -= 1
