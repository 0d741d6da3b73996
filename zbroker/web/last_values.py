"""Each key's newest record in one partition, as a cache that a user's requests share."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import NamedTuple

from zbroker.errors import InvalidRequest, NotReady
from zbroker.serving.partitions import PartitionReader
from zbroker.serving.positions import Gap, Position
from zbroker.serving.spans import Entry, Span

LAST_VALUES_BYTES_MAX = 32 << 20
"""Of the newest records of all keys in one partition."""


class Newest(NamedTuple):
    """Each key's newest record before a position. `values` are in the order of their offsets."""

    values: list[Entry]
    tombstones: list[Entry]
    damage: dict[int, Gap]
    position: Position


class LastValues:
    """Reads a partition from the offset `first` on. Raises `InvalidRequest` past `LAST_VALUES_BYTES_MAX`.

    Attributes:
        has_holes: whether retention or compaction may have removed records from the offsets that were read.
    """

    def __init__(self, reader: PartitionReader, first: int = 0) -> None:
        self.used_at = 0.0
        self.has_holes = False
        self._reader = reader
        self._first = first
        self._lock = asyncio.Lock()
        self._start_over()

    def _start_over(self) -> None:
        self._position = Position(self._first)
        self._values: dict[bytes | None, Entry] = {}
        self._tombstones: OrderedDict[bytes | None, Entry] = OrderedDict()
        self._damage: dict[int, Gap] = {}
        self._size = 0

    async def now(self) -> Newest:
        """Returns the records as of the partition's end. Only the first call reads the whole partition."""
        async with self._lock:
            ends = await self._reader.ends()
            self._add(await self._reader.read(self._position))  # also if nothing is new: the log may have diverged
            while self._position.offset < ends.high_watermark:
                self._add(await self._reader.read(self._position, wait=True))
            kept = Span(list(self._values.values()), self._position).starting_at(ends.log_start_offset)
            return Newest(kept.entries, list(self._tombstones.values()), dict(self._damage), self._position)

    async def before(self, end: int) -> Newest:
        """Returns the records as of an offset that was not read yet."""
        while self._position.offset < end:
            span = await self._reader.read(self._position, wait=True)
            self._add(span.ending_at(end))
        return Newest(list(self._values.values()), list(self._tombstones.values()), dict(self._damage), self._position)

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
        if replaced := self._values.pop(key, None) or self._tombstones.pop(key, None):
            self._size -= replaced.size
        entries = self._tombstones if entry.record.value is None else self._values
        entries[key] = entry
        self._size += entry.size
