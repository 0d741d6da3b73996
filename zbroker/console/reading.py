"""The fetches behind a page of records, a live tail and an export. `search` and `tail` decide what to fetch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from time import monotonic
from typing import Any, TypeVar

import msgspec

from zbroker.client.record_json import record_to_json
from zbroker.client.records import Record
from zbroker.console.client import ConsoleClient
from zbroker.console.query import Positions, Query, format_positions, parse_number, parse_positions
from zbroker.console.search import FETCH_BYTES_MAX, FETCH_BYTES_MIN, Chunk, Scan, Search
from zbroker.console.tail import Tail
from zbroker.errors import DataDamaged, NotReady, OffsetOutOfRange
from zbroker.protocol.messages import Topic

T = TypeVar("T")
Emit = Callable[..., Awaitable[None]]
"""Sends a page an event: its name, its data, and optionally its id."""

FETCHES_MAX = 8
"""Partitions that a search reads at a time."""
PROGRESS_S = 0.25
GATHER_S = 0.1
"""How long before a tail's next update its partitions are fetched again."""


async def together(coroutines: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """The results of coroutines that run side by side. The first error cancels the others, and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in coroutines]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]


async def open_scans(client: ConsoleClient, topic: Topic, query: Query, partitions: list[int]) -> list[Scan]:
    """Finds out where a page begins in each partition."""
    at = parse_number(query.at, query.seek) if query.seek in ("offset", "time") else 0
    positions = parse_positions(query.before or query.after)

    async def open_scan(number: int) -> Scan:
        ends = await client.ends(topic, number, at if query.seek == "time" else None)
        origin = positions.get(number, ends.offset if query.seek in ("newest", "time") else at)
        return Scan(number, ends.log_start_offset, ends.high_watermark, origin, backward=query.backward)

    return await together(map(open_scan, partitions))


async def _fetch_next(client: ConsoleClient, topic: Topic, partition: int, offset: int, size: int) -> Chunk:
    """Fetches at an offset that is known to be committed. A new leader may not know that yet."""
    deadline = monotonic() + client.timeout
    while monotonic() < deadline:
        chunk = await client.fetch(topic, partition, offset, size, wait=True)
        if chunk.next_offset > offset:
            return chunk
    raise NotReady(f"the leader of partition {partition} does not serve offset {offset} yet")


async def read_page(client: ConsoleClient, topic: Topic, query: Query, scans: list[Scan], emit: Emit) -> None:
    """Sends a page of records, and now and then what there is of it so far."""
    search, report_at = Search(scans, backward=query.backward), monotonic() + PROGRESS_S

    async def advance(scan: Scan) -> None:
        chunk = await _fetch_next(client, topic, scan.partition, scan.offset, scan.fetch_bytes)
        scan.on_chunk(chunk, query.matching(chunk.records))
        if chunk.problem:
            await emit("note", chunk.problem)

    while unfinished := search.unfinished():
        if monotonic() >= report_at:
            await emit("page", search.page(newest_first=query.seek == "newest"))
            report_at = monotonic() + PROGRESS_S
        unfinished.sort(key=lambda scan: abs(scan.position - scan.origin))
        await together(map(advance, unfinished[:FETCHES_MAX]))
        search.merge()
    await emit("page", search.page(newest_first=query.seek == "newest"))


def event_id(topic: Topic, positions: Positions) -> str:
    """What a page sends as `Last-Event-ID` to go on from these positions."""
    return f"{topic.topic_id}.{format_positions(positions)}"


class TailReader:
    """Sends a page the records from some positions on. Each partition has a fetch that waits at its leader."""

    def __init__(self, client: ConsoleClient, topic: Topic, query: Query, positions: Positions, emit: Emit) -> None:
        self._client, self._topic, self._query, self._emit = client, topic, query, emit
        self._tail = Tail(positions)
        self._has_news = asyncio.Event()
        self._update_at = 0.0

    async def run(self) -> None:
        """Runs until it is cancelled."""
        await together([self._send_updates(), *map(self._follow, self._tail.positions)])

    async def _send_updates(self) -> None:
        while await self._has_news.wait():
            self._has_news.clear()
            update = self._tail.take()
            self._update_at = monotonic() + update.pause
            await self._emit("tail", update._asdict(), event_id(self._topic, self._tail.positions))
            await asyncio.sleep(update.pause)

    async def _follow(self, number: int) -> None:
        while True:
            await self._catch_up(number)
            await asyncio.sleep(GATHER_S)
            await asyncio.sleep(self._update_at - GATHER_S - monotonic())

    async def _catch_up(self, number: int) -> None:
        """Waits for a record, and reads up to the high watermark of that moment."""
        tail, query = self._tail, self._query
        size, end = FETCH_BYTES_MAX if query.filters else FETCH_BYTES_MIN, None
        while end is None or tail.positions[number] < end:
            chunk = await self._client.fetch(self._topic, number, tail.positions[number], size, wait=True)
            if chunk.problem:
                await self._emit("note", chunk.problem)
            if end is None:
                end = chunk.high_watermark
                if not query.filters and chunk.next_offset < end and tail.skip_to_end(number, end):
                    continue
            if chunk.next_offset > tail.positions[number]:
                tail.on_chunk(number, chunk, query.matching(chunk.records))
                self._has_news.set()


async def read_one(client: ConsoleClient, name: str, partition: int, offset: int) -> Record:
    """The record at an offset. Raises `OffsetOutOfRange` if there is none."""
    chunk = await client.fetch(await client.find(name), partition, offset, 1)
    if not chunk.records or chunk.records[0].offset != offset:
        raise OffsetOutOfRange(chunk.problem or f"partition {partition} has no record at offset {offset}")
    return chunk.records[0]


async def export(client: ConsoleClient, query: Query) -> AsyncIterator[bytes]:
    """All matching records from the query's offset or time on, as JSON lines, partition by partition.

    Raises:
        DataDamaged: some offsets cannot be read. An export never has a silent gap.
    """
    query = msgspec.structs.replace(query, seek="oldest" if query.seek == "newest" else query.seek, before="", after="")
    topic, encode = await client.find(query.name), msgspec.json.Encoder().encode_lines
    for scan in await open_scans(client, topic, query, query.partitions(len(topic.partitions))):
        offset = scan.origin
        while offset < scan.end:
            chunk = await _fetch_next(client, topic, scan.partition, offset, FETCH_BYTES_MAX)
            if chunk.problem:
                raise DataDamaged(chunk.problem)
            yield encode(
                [record_to_json(record) for record in query.matching(chunk.records) if record.offset < scan.end]
            )
            offset = chunk.next_offset
