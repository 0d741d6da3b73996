"""Sends a view's page its present rows, one page at a time, in the order of their keys.

Only each row's key and place are kept, so a page can be turned without all values in memory.
"""

from __future__ import annotations

import asyncio
import bisect
import re
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from zbroker.client.records import Record
from zbroker.errors import InvalidRequest
from zbroker.gateways.reading.reading import aside, fetch_next
from zbroker.operations.console.client import ConsoleClient
from zbroker.operations.console.forms import Row, row_of
from zbroker.operations.console.reading import Emit
from zbroker.operations.console.search import FETCH_BYTES_MAX, FETCH_BYTES_MIN
from zbroker.protocol.messages import Topic

PAGE_ROWS = 100
INDEX_BYTES_MAX = 128 << 20
ENTRY_BYTES = 220
"""What a row takes in the index, besides its key."""
INSERTS_MAX = 1000
"""With more changes at once, sorting all keys again is cheaper."""
PAUSE_S = 1.0

_NUMBER = re.compile(rb"0*([0-9]{1,255})")


class Place(NamedTuple):
    """Where a row's record is."""

    partition: int
    offset: int


def _rank(key: bytes) -> tuple[bytes, bytes]:
    """Returns what keys are sorted by, so that `shop-2` comes before `shop-10`."""
    return _NUMBER.sub(lambda number: b"0%c%b" % (len(number[1]), number[1]), key), key


class RowIndex:
    """The place of each key's newest record, unless that is a tombstone. Pure.

    Attributes:
        changed_at: when the newest record arrived, in ms; 0 without any.
        size: about how many bytes the index takes.
    """

    def __init__(self, partition_count: int) -> None:
        self.changed_at = 0
        self.size = 0
        self._places: dict[bytes, Place] = {}
        self._order: list[bytes] | None = None
        self._arrivals: dict[bytes, tuple[int, int]] | None = {} if partition_count > 1 else None
        """After partitions were added, a key can be in several. As for the view itself, the later arrival counts."""

    def __len__(self) -> int:
        return len(self._places)

    def add(self, records: Sequence[Record]) -> None:
        """Takes the next records of a partition."""
        if len(records) > INSERTS_MAX:
            self._order = None
        for record in records:
            key = record.key or b""
            self.changed_at = max(self.changed_at, record.arrival or 0)
            if self._is_outdated(key, record):
                continue
            if (record.value is None) == (key in self._places):
                self._count(key, is_added=record.value is not None)
            if record.value is None:
                self._places.pop(key, None)
            else:
                self._places[key] = Place(record.partition, record.offset)

    def remove_before(self, partition: int, start: int) -> None:
        """Removes the rows whose records a partition has deleted."""
        self._order = None
        for key in [
            key for key, place in self._places.items() if place.partition == partition and place.offset < start
        ]:
            self._count(key, is_added=False)
            del self._places[key]

    def page(self, number: int) -> list[Place]:
        """Returns the places of a page's rows. The first page has the number 0."""
        if self._order is None:
            self._order = sorted(self._places, key=_rank)
        return [self._places[key] for key in self._order[number * PAGE_ROWS : (number + 1) * PAGE_ROWS]]

    def _is_outdated(self, key: bytes, record: Record) -> bool:
        if self._arrivals is None:
            return False
        own = (record.arrival or 0, record.partition)
        if (known := self._arrivals.get(key)) is None:
            self.size += ENTRY_BYTES + len(key)
        elif known[1] != record.partition and known > own:
            return True
        self._arrivals[key] = own
        return False

    def _count(self, key: bytes, *, is_added: bool) -> None:
        self.size += (ENTRY_BYTES + len(key)) * (1 if is_added else -1)
        if self._order is not None:
            at = bisect.bisect_left(self._order, _rank(key), key=_rank)
            self._order[at : at + (not is_added)] = [key] if is_added else []


class RowReader:
    """Follows a view's topic for one page of rows."""

    def __init__(self, client: ConsoleClient, topic: Topic, emit: Emit) -> None:
        self._client = client
        self._topic = topic
        self._emit = emit
        self._index = RowIndex(len(topic.partitions))
        self._positions: dict[int, int] = {}
        self._starts: dict[int, int] = {}
        self._shown: dict[Place, Row] = {}

    async def run(self, wanted_page: int) -> None:
        """Sends the event `present` after each change. A page behind the last page is the last page."""
        sent = None
        while True:
            for number in range(len(self._topic.partitions)):
                await self._catch_up(number)
            count = len(self._index)
            page = min(wanted_page, max(0, count - 1) // PAGE_ROWS)
            if sent != (self._positions, count):
                found = {"rows": await self._read_page(page), "count": count, "page": page, "size": PAGE_ROWS}
                await self._emit("present", found | {"changed_at": self._index.changed_at})
                sent = (dict(self._positions), count)
            await asyncio.sleep(PAUSE_S)

    async def _catch_up(self, number: int) -> None:
        ends = await self._client.ends(self._topic, number)
        if ends.log_start_offset > self._starts.setdefault(number, ends.log_start_offset):
            await aside(partial(self._index.remove_before, number, ends.log_start_offset))
            self._starts[number] = ends.log_start_offset
        self._positions.setdefault(number, ends.log_start_offset)
        while (offset := self._positions[number]) < ends.offset:
            fetched = await fetch_next(self._client, self._topic, number, offset, FETCH_BYTES_MAX)
            chunk = await aside(fetched.decode)
            await aside(partial(self._index.add, chunk.records))
            self._positions[number] = chunk.next_offset
            if chunk.problem:
                await self._emit("note", chunk.problem)
            if self._index.size > INDEX_BYTES_MAX:
                raise InvalidRequest(
                    f"the view has {len(self._index):,} rows or more, which are too many for this page; "
                    "select some with `zbroker query`"
                )

    async def _read_page(self, page: int) -> list[Row]:
        places = await aside(partial(self._index.page, page))
        self._shown = {place: self._shown[place] for place in places if place in self._shown}
        wanted = set(places)
        for place in sorted(wanted):
            if place not in self._shown:
                fetched = await fetch_next(self._client, self._topic, *place, FETCH_BYTES_MIN)
                for record in (await aside(fetched.decode)).records:
                    if (own := Place(record.partition, record.offset)) in wanted:
                        self._shown[own] = row_of(record)
        # If compaction has just removed a row's record, the next round finds the record that has replaced it.
        return [self._shown[place] for place in places if place in self._shown]
