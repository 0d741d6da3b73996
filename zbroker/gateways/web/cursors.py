"""Finds where a request of `zbroker web` begins and ends in each partition, and reads its records from there.

A request is for a *page*, which is one response, or for a *stream* of events. It has one cursor for each partition. The
cursors' positions form the *bookmark* with which the client continues later. A cursor may begin with a *snapshot* of
each key's last value. For `last=N`, the partitions are searched backwards for the newest N matching records.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import NamedTuple

from zbroker.client.last_records import rank_last
from zbroker.client.periods import LATEST
from zbroker.errors import InvalidRequest, OffsetOutOfRange, UnknownPartition
from zbroker.formats.times import Start
from zbroker.gateways.reading.partitions import FETCH_BYTES, PositionReader, for_each
from zbroker.gateways.reading.positions import NONE, Position
from zbroker.gateways.reading.ranges import describe_missing_offset
from zbroker.gateways.reading.reading import aside
from zbroker.gateways.reading.spans import Span
from zbroker.gateways.web.bookmarks import Progress
from zbroker.gateways.web.login import Login
from zbroker.gateways.web.parameters import Choices
from zbroker.gateways.web.snapshots import Snapshots
from zbroker.gateways.web.spans import Selection
from zbroker.protocol.messages import Topic

SEARCHED_MAX = 2_000_000
"""Records among which `last` looks for matches."""


class Cursor:
    """One request's way through one partition. Its `progress` is a part of the request's bookmark."""

    def __init__(self, login: Login, topic: Topic, partition: int, choices: Choices, snapshots: Snapshots) -> None:
        self.reader = PositionReader(login.client, topic, partition)
        self.progress: Progress = choices.bookmark.partitions_of(topic)[partition]
        self._choices = choices
        self._snapshots = snapshots
        self._has_snapshot_gaps = False
        self._period = choices.bookmark.period
        self._passed_from = choices.bookmark.passed_from
        if choices.until is None:  # the bookmark may be that of a page which had an end
            self.progress.end = NONE

    @property
    def is_located(self) -> bool:
        """Whether the beginning and the end are known."""
        if self._passed_from is not None:
            return False
        return self.progress.position is not None and (self._choices.until is None or self.progress.end != NONE)

    @property
    def position(self) -> Position:
        """The position of a cursor that is located."""
        assert self.progress.position is not None
        return self.progress.position

    @property
    def is_finished(self) -> bool:
        """Whether the cursor has reached the end that was asked for."""
        return self.progress.end != NONE and self.is_located and self.position.offset >= self.progress.end

    async def locate(self) -> None:
        """Asks the leader where the cursor begins and ends, unless that is known."""
        progress = self.progress
        choices = self._choices
        if self._snapshots.is_wanted(progress):
            await self._snapshots.remaining(self.reader.topic, self.reader.partition)
        if choices.until is not None and progress.end == NONE:
            progress.end = await self._find_end(choices.until)
        if self._passed_from is not None and progress.position is not None:
            first_passed = await self.reader.offset_of(("time", self._passed_from))
            if first_passed < progress.position.offset:
                progress.position = await self.reader.position_at(first_passed)
        self._passed_from = None
        if progress.position is None:
            progress.position = await self.reader.position_at(await self._find_start())

    async def _find_start(self) -> int:
        offset = await self.reader.offset_of(self._choices.start)
        if (opened_at := self._choices.bookmark.opened_at) is not None:
            return min(offset, await self.reader.end_at(opened_at))
        return offset

    async def _find_end(self, until: Start) -> int:
        reader = self.reader
        if not isinstance(until, tuple):
            return await reader.offset_of(until)
        if self._choices.ends_in_future or self._choices.last is not None:
            return (await reader.ends()).high_watermark
        return await reader.end_of(self._period)

    async def read(self, count_max: int, size: int = FETCH_BYTES, *, wait: bool = False) -> Span:
        """Returns the next wanted records. The cursor stays where it is until `move_to`."""
        if self.progress.snapshot_end != NONE:
            span = await self._snapshots.remaining(self.reader.topic, self.reader.partition)
            if self._has_snapshot_gaps:
                span = Span(span.entries, span.position, is_last=span.is_last)
            self._has_snapshot_gaps = True
        else:
            span = await self.read_at(self.position, size, wait=wait)
        if span.is_last and span.position.offset < self.progress.end:
            self.progress.end = await self.reader.reachable_end(self.progress.end)
        schema = self.reader.topic.schema
        return await aside(partial(self._choices.selection.select, self.within_end(span), schema, count_max))

    async def read_at(self, position: Position, size: int = FETCH_BYTES, *, wait: bool = False) -> Span:
        """Reads once from a position on, and returns the records of the period."""
        return await self.reader.read(position, size, wait=wait, period=self._period)

    def within_end(self, span: Span) -> Span:
        """Returns the part of a span that lies in the period and before the cursor's end."""
        span = span.within(self._period)
        if self.progress.end == NONE:
            return span
        return span.ending_at(self.progress.end)

    def move_to(self, position: Position) -> None:
        """Notes that the reader has everything before a position."""
        self.progress.position = position
        if position.offset >= self.progress.snapshot_end != NONE:
            self._snapshots.release(self.progress)
            self.progress.snapshot_end = NONE


def partitions_of(topic: Topic, choices: Choices) -> range:
    """Returns the numbers of the partitions that a request reads. Raises `UnknownPartition`."""
    count = len(topic.partitions)
    if choices.partition is None:
        return range(count)
    if choices.partition >= count:
        raise UnknownPartition(f"topic {topic.name!r} has partitions 0 to {count - 1}, not {choices.partition}")
    return range(choices.partition, choices.partition + 1)


async def locate(cursors: list[Cursor], choices: Choices) -> None:
    """Finds out where the cursors of a new request begin and end. Raises `ZBrokerError`."""
    await for_each(cursors, Cursor.locate)
    starts = [cursor.position.offset for cursor in cursors]
    ends = [cursor.progress.end for cursor in cursors]
    if mistake := describe_missing_offset(choices.start, choices.until, starts, ends):
        raise OffsetOutOfRange(mistake)
    if choices.last is not None:
        await _move_to_last(cursors, choices.last, choices.selection)


class _Match(NamedTuple):
    timestamp: int
    offset: int
    search: _BackwardSearch


class _BackwardSearch:
    """The newest matches in one partition. A log is fetched forward, so it reads growing windows, each before the last.

    Attributes:
        matches: the newest first.
    """

    def __init__(self, cursor: Cursor, count: int, selection: Selection) -> None:
        self.cursor = cursor
        self.matches: list[_Match] = []
        self.end = NONE
        self.searched = 0
        self._has_only_older_left = False
        self._count = count
        self._selection = selection
        self._first = NONE
        self._window = count

    @property
    def is_complete(self) -> bool:
        """Whether it has enough matches, or has read everything that can count."""
        has_read_all = self._first <= self.cursor.position.offset
        return len(self.matches) >= self._count or has_read_all or self._has_only_older_left

    async def end_unless_newer(self, timestamp: int) -> None:
        """Ends the search if no unread record is newer than a time. Timestamps can go back, so it asks the leader."""
        if not self.is_complete:
            first_newer = await self.cursor.reader.offset_of(("time", min(timestamp + 1, LATEST)))
            self._has_only_older_left = first_newer >= self._first

    async def read_window(self) -> None:
        """Reads the offsets before those that were read."""
        reader = self.cursor.reader
        if self.end == NONE:
            end = self.cursor.progress.end
            self.end = await reader.offset_of("latest") if end == NONE else end
            self._first = self.end
        first = max(self.cursor.position.offset, self._first - self._window)
        position = Position(first, excused_below=NONE)
        found: deque[_Match] = deque(maxlen=self._count - len(self.matches))
        while position.offset < self._first:
            span = (await self.cursor.read_at(position, wait=True)).ending_at(self._first)
            if any(gap.reason == "diverged" for gap in span.gaps):
                raise OffsetOutOfRange(span.gaps[0].detail)
            found += await aside(partial(self._matches_in, span))
            self.searched += len(span.entries)
            position = span.position
        self.matches += reversed(found)
        self._first = first
        self._window = min(4 * self._window, SEARCHED_MAX // 10)

    def _matches_in(self, span: Span) -> list[_Match]:
        schema = self.cursor.reader.topic.schema
        records = (entry.record for entry in span.entries if self._selection.matches(entry, schema))
        return [_Match(record.timestamp, record.offset, self) for record in records]


async def _move_to_last(cursors: list[Cursor], count: int, selection: Selection) -> None:
    """Moves the cursors so that only the newest `count` matches of all partitions lie ahead."""
    searches = [_BackwardSearch(cursor, count, selection) for cursor in cursors]
    unfinished = searches
    newest: list[tuple[int, _Match]] = []
    while unfinished:
        if sum(search.searched for search in searches) > SEARCHED_MAX:
            if len(newest) == count:  # a single old record with a future timestamp must not fail every request
                break
            raise InvalidRequest(
                f"last: the newest {SEARCHED_MAX:,} records have only {len(newest)} matches; say with `from` how far "
                "back to look, as in from=-1h"
            )
        await for_each(unfinished, _BackwardSearch.read_window)
        newest = rank_last((reversed(search.matches) for search in searches), count)
        if len(newest) == count:
            await for_each(unfinished, partial(_BackwardSearch.end_unless_newer, timestamp=newest[0][0]))
        unfinished = [search for search in unfinished if not search.is_complete]
    starts = {search: search.end for search in searches}
    starts |= {match.search: match.offset for _, match in reversed(newest)}

    async def move(search: _BackwardSearch) -> None:
        search.cursor.move_to(await search.cursor.reader.position_at(starts[search]))

    await for_each(searches, move)
