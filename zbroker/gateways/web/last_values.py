"""Keeps each key's newest record of one partition, as a cache that one user's requests for last values share.

The first request reads the whole partition, and later ones read only what is new. Among the results of a stream app's
windows, the newest window counts, even if an older one was corrected later. The cache starts over whenever it may be
wrong: after an erasure, when unread records were deleted, or when the log has lost records.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from operator import attrgetter
from typing import NamedTuple

from zbroker.errors import InvalidRequest, NotReady
from zbroker.formats.newest_windows import NewestWindows, window_of
from zbroker.gateways.reading.partitions import PositionReader
from zbroker.gateways.reading.positions import NONE, Gap, Position
from zbroker.gateways.reading.spans import Entry, Span

LAST_VALUES_BYTES_MAX = 32 << 20
"""Of the newest records of all keys in one partition."""


class Newest(NamedTuple):
    """Each key's newest record before a position.

    Attributes:
        values: in the order of their offsets.
        windows_from: no earlier offset has a window's result; None if no offset has.
    """

    values: list[Entry]
    tombstones: list[Entry]
    damage: dict[int, Gap]
    position: Position
    windows_from: int | None = None


class LastValues:
    """Reads a partition from the offset `first` on. Raises `InvalidRequest` past `LAST_VALUES_BYTES_MAX`.

    Attributes:
        has_holes: whether retention or compaction may have removed records from the offsets that were read.
    """

    def __init__(self, reader: PositionReader, first: int = 0) -> None:
        self.used_at = 0.0
        self.has_holes = False
        self._reader = reader
        self._first = first
        self._lock = asyncio.Lock()
        self._erasure = ""
        self._start_over()

    def _start_over(self) -> None:
        self._position = Position(self._first, excused_below=NONE)
        self._values: dict[bytes | None, Entry] = {}
        self._tombstones: OrderedDict[bytes | None, Entry] = OrderedDict()
        self._damage: dict[int, Gap] = {}
        self._windows = NewestWindows[Entry](attrgetter("record"), attrgetter("size"))
        self._windows_from: int | None = None
        self._size = 0

    async def now(self) -> Newest:
        """Returns the records as of the partition's end. Only the first call reads the whole partition."""
        async with self._lock:
            ends = await self._reader.ends()
            if ends.erasure != self._erasure:  # a key's earlier record may now be its newest
                self._erasure = ends.erasure
                self._start_over()
            await self._read_until(ends.high_watermark)
            if self._has_window_below(ends.log_start_offset):  # that deleted window may hide windows that are left
                self._start_over()
                await self._read_until(ends.high_watermark)
            return self._newest(ends.log_start_offset)

    async def before(self, end: int) -> Newest:
        """Returns the records as of an offset that was not read yet."""
        while self._position.offset < end:
            span = await self._reader.read(self._position, wait=True)
            self._add(span.ending_at(end))
        return self._newest(self._first)

    async def _read_until(self, end: int) -> None:
        self._add(await self._reader.read(self._position))  # also if nothing is new: the log may have diverged
        while self._position.offset < end:
            self._add(await self._reader.read(self._position, wait=True))

    def _has_window_below(self, offset: int) -> bool:
        if self._windows_from is None or self._windows_from >= offset:
            return False
        return any(entry.record.offset < offset and window_of(entry.record) for entry in self._values.values())

    def _newest(self, start: int) -> Newest:
        values = sorted(self._values.values(), key=attrgetter("record.offset"))
        kept = Span(values, self._position).starting_at(start)
        windows_from = None if self._windows_from is None else max(start, self._windows_from)
        return Newest(kept.entries, list(self._tombstones.values()), dict(self._damage), self._position, windows_from)

    def _add(self, span: Span) -> None:
        if self._reader.compacts and len(span.entries) < span.position.offset - self._position.offset:
            self.has_holes = True
        for gap in span.gaps:
            if gap.reason == "diverged":
                self._start_over()
                raise NotReady(gap.detail)
            if gap.reason == "damaged":
                self._damage[self._position.offset] = gap
            else:  # a deleted record may have been a tombstone
                self._start_over()
                self.has_holes = True
        for entry in span.entries:
            self._put(entry)
        self._position = span.position
        while self._size > LAST_VALUES_BYTES_MAX and self._tombstones:
            self._size -= self._tombstones.popitem(last=False)[1].size
        if self._size > LAST_VALUES_BYTES_MAX:
            self._start_over()
            raise InvalidRequest(
                f"the keys of partition {self._reader.partition} have more than {LAST_VALUES_BYTES_MAX >> 20} MiB of "
                "last values; use `last`, or `from` with a time"
            )

    def _put(self, entry: Entry) -> None:
        key = entry.record.key
        if self._windows_from is None and entry.record.headers and window_of(entry.record):
            self._windows_from = entry.record.offset
        if self._windows_from is not None:
            entry = self._windows.choose(self._values.get(key), entry)
        if replaced := self._values.pop(key, None) or self._tombstones.pop(key, None):
            self._size -= replaced.size
        entries = self._tombstones if entry.record.value is None else self._values
        entries[key] = entry
        self._size += entry.size
