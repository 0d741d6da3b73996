"""Fetches a topic's records for the console: one page of a search, the live tail, or an export.

The *tail* is the records that arrive while the browser's page is open. The pure modules `search` and `tail` decide
which offsets are needed, and this module fetches them and sends the browser its events. A `Scan` is one partition's
part of a search. Records are decoded and filtered through `aside`, on another thread, so that the event loop can serve
other browsers meanwhile.

A *page* of a search is one screenful of results, with a range of offsets in each partition. The query's `seek` says
where the first page lies: at the oldest or newest record, an offset or a time. For a later page, `before` or `after`
has the offsets at which it ends or begins. A scan starts at its `origin`, and has read as far as its `position`, which
may be lower if it goes backward. Its `offset` is where the next fetch begins. After a seek to a time, `period_offset`
is the offset of that time, and records from there on count only if they are not older.

A topic may get more records than a browser can show. The tail then shows the newest ones, and only counts the others.
Without a filter, it does not even fetch them.

The console reads only committed transactions. So in the replies here, `high_watermark` is the last stable offset.
`replicated_end` is the true high watermark if an open transaction holds readers back, and -1 otherwise.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from time import monotonic

import msgspec

from zbroker.client.held_back import open_transaction
from zbroker.client.periods import Period
from zbroker.client.records import Record
from zbroker.errors import DataDamaged, OffsetOutOfRange
from zbroker.formats.record_json import record_to_json
from zbroker.gateways.http.parameters import parse_number
from zbroker.gateways.reading.client import Fetched
from zbroker.gateways.reading.reading import aside, fetch_next, together
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.query import Positions, Query, format_positions, parse_positions
from zbroker.operations.console.search import FETCH_BYTES_MAX, FETCH_BYTES_MIN, Scan, Search
from zbroker.operations.console.tail import Tail
from zbroker.protocol.messages import Topic

Emit = Callable[..., Awaitable[None]]
"""Sends the browser an event: its name, its data, and optionally its id."""

FETCHES_MAX = 8
"""Partitions that a search reads at a time."""
SAMPLE_RECORDS, SAMPLE_BYTES = 20, 32 << 10
"""A search without a match looks in so many records, of at most this size, whether its filter misspells a field."""
PROGRESS_S = 0.25
GATHER_S = 0.1
"""The least pause between a tail's rounds of fetches, and how long before its next update the next round begins."""


async def open_scans(client: ConsoleClient, topic: Topic, query: Query, partitions: list[int]) -> list[Scan]:
    """Finds out where a page begins in each partition."""
    at = parse_number(query.at, query.seek) if query.seek in ("offset", "time") else 0
    positions = parse_positions(query.before or query.after)

    async def open_scan(number: int) -> Scan:
        ends = await client.ends(topic, number, at if query.seek == "time" else None)
        origin = positions.get(number, ends.offset if query.seek in ("newest", "time") else at)
        scan = Scan(number, ends.log_start_offset, ends.high_watermark, origin, backward=query.backward)
        scan.is_held_back = ends.replicated_end > ends.high_watermark
        if query.seek == "time":
            scan.period = Period(since=at)
            scan.period_offset = ends.offset
        return scan

    return await together(map(open_scan, partitions))


async def read_page(client: ConsoleClient, topic: Topic, query: Query, scans: list[Scan], emit: Emit) -> None:
    """Sends a page of records, and now and then what there is of it so far."""
    search, report_at = Search(scans, backward=query.backward), monotonic() + PROGRESS_S
    sample: deque[Record] = deque(maxlen=SAMPLE_RECORDS)

    def take(scan: Scan, fetched: Fetched) -> str:
        chunk = fetched.decode()
        scan.on_chunk(chunk, query.matching(chunk.records, topic.schema), topic.schema)
        sample.extend(one for one in chunk.records[-SAMPLE_RECORDS:] if len(one.value or b"") <= SAMPLE_BYTES)
        return chunk.problem

    async def advance(scan: Scan) -> None:
        period = scan.period_at(scan.offset)
        fetched = await fetch_next(client, topic, scan.partition, scan.offset, scan.fetch_bytes, period)
        if problem := await aside(partial(take, scan, fetched)):
            await emit("note", problem)

    while unfinished := search.unfinished():
        if monotonic() >= report_at:
            await emit("page", search.page(newest_first=query.seek == "newest"))
            report_at = monotonic() + PROGRESS_S
        unfinished.sort(key=lambda scan: abs(scan.position - scan.origin))
        await together(map(advance, unfinished[:FETCHES_MAX]))
        search.merge()
    if not any(scan.rows for scan in scans) and (hint := await aside(partial(query.misspelt, [*sample], topic.schema))):
        await emit("note", hint)
    if held := next((one for one in scans if one.is_held_back and one.end in (one.origin, one.position)), None):
        await emit("note", f"newer records wait for {open_transaction(topic.name, held.partition, held.end)}")
    await emit("page", search.page(newest_first=query.seek == "newest"))


def event_id(topic: Topic, positions: Positions) -> str:
    """What a browser sends as `Last-Event-ID` to go on from these positions."""
    return f"{topic.topic_id}.{format_positions(positions)}"


class TailReader:
    """Sends a browser the records from some positions on. Each partition has a fetch that waits at its leader."""

    def __init__(self, client: ConsoleClient, topic: Topic, query: Query, positions: Positions, emit: Emit) -> None:
        self._client, self._topic, self._query, self._emit = client, topic, query, emit
        self._tail = Tail(positions)
        self._has_news = asyncio.Event()
        self._update_at = 0.0
        self._lock = asyncio.Lock()
        """Held while the tail is changed `aside`."""

    async def run(self) -> None:
        """Runs until it is cancelled."""
        await together([self._send_updates(), *map(self._follow, self._tail.positions)])

    async def _send_updates(self) -> None:
        while await self._has_news.wait():
            async with self._lock:
                self._has_news.clear()
                update, new_id = self._tail.take(), event_id(self._topic, self._tail.positions)
            self._update_at = monotonic() + update.pause
            await self._emit("tail", update._asdict(), new_id)
            await asyncio.sleep(update.pause)

    async def _follow(self, number: int) -> None:
        while True:
            await self._catch_up(number)
            await asyncio.sleep(GATHER_S)  # lets records gather, so that not each one costs a fetch
            # The browser gets nothing before the next update, so an earlier fetch would be of no use.
            await asyncio.sleep(self._update_at - GATHER_S - monotonic())

    async def _catch_up(self, number: int) -> None:
        """Waits for a record, and reads up to the high watermark of that moment."""
        tail, query = self._tail, self._query
        size, end = FETCH_BYTES_MAX if query.filters else FETCH_BYTES_MIN, None
        while end is None or tail.positions[number] < end:
            fetched = await self._client.fetch(self._topic, number, tail.positions[number], size, wait=True)
            if not fetched.has_offsets and end is None:
                return
            async with self._lock:
                problem, high_watermark, is_new = await aside(
                    partial(self._take, number, fetched, is_first=end is None)
                )
            end = high_watermark if end is None else end
            if is_new:
                self._has_news.set()
            if problem:
                await self._emit("note", problem)

    def _take(self, number: int, fetched: Fetched, *, is_first: bool) -> tuple[str, int, bool]:
        """Gives a fetch to the tail. Returns its problem, the high watermark, and whether the page has news."""
        tail, query, chunk = self._tail, self._query, fetched.decode()
        may_skip = is_first and not query.filters and chunk.records and chunk.next_offset < chunk.high_watermark
        is_skipped = may_skip and tail.skip_to_end(number, chunk.high_watermark)
        if is_new := not is_skipped and chunk.next_offset > tail.positions[number]:
            schema = self._topic.schema
            tail.on_chunk(number, chunk, query.matching(chunk.records, schema), schema)
        return chunk.problem, chunk.high_watermark, is_new


async def read_one(client: ConsoleClient, name: str, partition: int, offset: int) -> Record:
    """The record at an offset. Raises `OffsetOutOfRange` if there is none."""
    fetched = await client.fetch(await client.find(name), partition, offset, 1)
    chunk = await aside(fetched.decode)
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

    def to_lines(fetched: Fetched, scan: Scan) -> tuple[bytes, int]:
        chunk = fetched.decode()
        if chunk.problem:
            raise DataDamaged(chunk.problem)
        matches = query.matching(scan.in_period(chunk.records), topic.schema)
        wanted = [record_to_json(record) for record in matches if record.offset < scan.end]
        return encode(wanted), chunk.next_offset

    for scan in await open_scans(client, topic, query, query.partitions(len(topic.partitions))):
        offset = scan.origin
        while offset < scan.end:
            fetched = await fetch_next(client, topic, scan.partition, offset, FETCH_BYTES_MAX, scan.period_at(offset))
            lines, offset = await aside(partial(to_lines, fetched, scan))
            yield lines
