"""Reads a *page*: the records of one response to `GET /topics/NAME/records`, and the bookmark for the next request.

Partitions are merged by timestamp, and each keeps its own order. A record is taken only when the next match of every
other partition is known, or that partition is at its end. A page ends at its limit of records, of bytes or of time,
since a filter may match nothing for long. Each partition's `Cursor` moves only over records that were taken or are not
wanted, so the next page misses none.
"""

from __future__ import annotations

import heapq
from collections import deque
from time import monotonic
from typing import NamedTuple

import msgspec

from zbroker.client.periods import ALWAYS
from zbroker.errors import InvalidRequest
from zbroker.formats.csv_output import CsvWriter
from zbroker.formats.record_table import fields_of
from zbroker.formats.row_versions import newest_versions
from zbroker.gateways.reading.partitions import FETCH_BYTES, find_expired, for_each
from zbroker.gateways.reading.positions import NONE, Gap
from zbroker.gateways.reading.spans import Entry, Span
from zbroker.gateways.web.cursors import Cursor, locate, partitions_of
from zbroker.gateways.web.login import Login
from zbroker.gateways.web.parameters import RECORDS_MAX, Choices
from zbroker.gateways.web.problems import HttpError
from zbroker.gateways.web.shared_keys import merge_rank
from zbroker.gateways.web.snapshots import Snapshots

LIMIT_DEFAULT = 100
PAGE_BYTES_MAX = 8 << 20
FETCH_BYTES_MIN = 4 << 10
RECORD_BYTES = 256
"""What a fetch allows for each record that is wanted of it."""
SEARCH_S = 5.0
"""After so long, a page ends with the matches that it has."""
WHOLE_SEARCH_S = 30.0
"""The time limit of the search for CSV without `limit`. Such a response is refused unless it is complete."""
CSV_COLUMNS_MAX = 500


class Page(NamedTuple):
    """Records, and the bookmark behind them.

    Attributes:
        has_more: whether there are offsets left to read now.
        is_full: whether the page has reached its limit of records or of bytes, and not that of time.
    """

    entries: list[Entry]
    gaps: list[Gap]
    bookmark: str
    has_more: bool
    is_full: bool

    def to_json(self) -> bytes:
        """Returns the page as JSON."""
        records = [msgspec.Raw(entry.json) for entry in self.entries]
        page = {"records": records, "gaps": self.gaps, "next": self.bookmark, "more": self.has_more}
        return msgspec.json.encode(page) + b"\n"

    def to_csv(self) -> bytes:
        """Returns the records as `zbroker consume --csv` writes them to a file."""
        records = newest_versions([entry.record for entry in self.entries])
        schema = self.entries[0].schema if self.entries else None
        names = {name for record in records for name in fields_of(record, schema, flatten=False)}
        if len(names) > CSV_COLUMNS_MAX:
            raise HttpError(413, f"the records have {len(names):,} fields, and CSV has at most {CSV_COLUMNS_MAX} here")
        # It gets all records at once, so every field has a column, and there is nothing to warn of.
        writer = CsvWriter(
            (), lambda _warning: None, with_topic=False, mark=True, terminal=False, schema_of=lambda _topic: schema
        )
        return writer(records) or writer.header()


class Source:
    """The records of one partition that were read for a merge, and were not taken yet."""

    def __init__(self, cursor: Cursor) -> None:
        self.cursor = cursor
        self.entries: deque[Entry] = deque()
        self._span: Span | None = None

    @property
    def _is_at_log_end(self) -> bool:
        return self._span is not None and self._span.is_last

    @property
    def must_read(self) -> bool:
        """Whether the partition's next match is not known, although there may be one."""
        is_at_end = self._is_at_log_end if self.cursor.progress.end == NONE else self.cursor.is_finished
        return not self.entries and not is_at_end

    async def read(self, count_max: int, size: int, gaps: list[Gap]) -> None:
        """Reads once. Waits a while if an open transaction lies before the cursor's end."""
        self._span = await self.cursor.read(count_max, size, wait=self._is_at_log_end)
        gaps += self._span.gaps
        self.entries.extend(self._span.entries)
        if not self.entries:
            self.cursor.move_to(self._span.position)

    def take(self) -> Entry:
        """Returns the next record, and moves the cursor behind it."""
        assert self._span is not None
        entry = self.entries.popleft()
        self.cursor.move_to(entry.position if self.entries else self._span.position)
        return entry


async def read_page(login: Login, name: str, choices: Choices, limit: int, search_s: float = SEARCH_S) -> Page:
    """Returns up to `limit` records, as far as it finds them in `search_s`. Raises `ZBrokerError`."""
    topic = await login.client.find(name)
    bookmark = choices.bookmark
    if bookmark.has_begun and not bookmark.has(name):
        raise InvalidRequest(f"from: this `next` or id belongs to another topic than {name!r}")
    bookmark.is_finished = False
    gaps = bookmark.attach(topic)
    snapshots = Snapshots(login, choices)
    cursors = [Cursor(login, topic, number, choices, snapshots) for number in partitions_of(topic, choices)]
    if bookmark.has_begun:
        await for_each(cursors, Cursor.locate)
    else:
        await locate(cursors, choices)
        if choices.last is None and isinstance(choices.start, tuple):
            gaps += await find_expired(login.client, topic, partitions_of(topic, choices), bookmark.period)
    bookmark.opened_at = None
    sources = list(map(Source, cursors))
    entries = await _merge(sources, limit, search_s, gaps)
    has_more = any(source.entries or source.must_read for source in sources)
    if not has_more and choices.until is None:
        bookmark.period = ALWAYS  # what comes from now on is new, whatever its time
    if not has_more and choices.ends_in_future:
        for cursor in cursors:
            cursor.progress.end = NONE
    is_full = len(entries) == limit or sum(len(entry.json) for entry in entries) >= PAGE_BYTES_MAX
    return Page(entries, gaps, bookmark.format().decode(), has_more, is_full)


async def read_whole(login: Login, name: str, choices: Choices) -> Page:
    """Returns all chosen records, or raises `ZBrokerError`. A spreadsheet would not notice a missing rest."""
    page = await read_page(login, name, choices, choices.last or RECORDS_MAX, WHOLE_SEARCH_S)
    for gap in page.gaps:
        if gap.reason == "damaged":
            raise HttpError(
                409,
                f"{gap.detail}, and a spreadsheet would not notice the missing rows; pass `limit` to get the other "
                "records",
            )
    if not page.has_more or len(page.entries) == choices.last:
        return page
    if page.is_full:
        cause = f"there are more records than the {RECORDS_MAX:,} and {PAGE_BYTES_MAX >> 20} MiB of one answer"
    else:
        cause = f"the search has not reached the topic's end after {WHOLE_SEARCH_S:.0f} s, or a transaction is open"
    raise HttpError(
        413,
        f"{cause}, and a spreadsheet would not notice the missing rest; ask for less with `from` and `until`, or pass "
        "`limit` and follow the Link header",
    )


async def _merge(sources: list[Source], limit: int, search_s: float, gaps: list[Gap]) -> list[Entry]:
    fetch_bytes = min(FETCH_BYTES, max(FETCH_BYTES_MIN, PAGE_BYTES_MAX // 2 // len(sources)))
    deadline = monotonic() + search_s
    entries: list[Entry] = []
    size = 0
    oldest: list[tuple[int, int, Source]] = []
    unread = [source for source in sources if source.must_read]
    # What the page does not take was decoded and encoded in vain. So a partition is first asked for a little more
    # than an even share, and for twice as much whenever that was too little.
    portions = dict.fromkeys(unread, 5 * limit // (4 * max(1, len(unread))) + 2)

    def offer(source: Source) -> None:
        if source.entries:
            heapq.heappush(oldest, (*merge_rank(source.entries[0]), source))
        elif source.must_read:
            unread.append(source)

    async def read(source: Source) -> None:
        portion = portions[source]
        portions[source] = min(2 * portion, RECORDS_MAX)
        read_bytes = min(fetch_bytes, max(FETCH_BYTES_MIN, portion * RECORD_BYTES))
        await source.read(min(portion, limit - len(entries)), read_bytes, gaps)
        offer(source)

    while unread:
        reading = unread.copy()
        unread.clear()
        await for_each(reading, read)
        while oldest and not unread:
            _, _, source = heapq.heappop(oldest)
            entries.append(source.take())
            size += len(entries[-1].json)
            if len(entries) == limit or size >= PAGE_BYTES_MAX:
                return entries
            offer(source)
        if monotonic() > deadline:
            break
    return entries
