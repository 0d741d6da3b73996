"""Decides which offsets to fetch for one page of results, when the console lists or searches a topic. Pure.

A page is one range of offsets in each partition, with all matching records of these ranges. The next page begins where
the ranges end, so pages have neither gaps nor repeats. Partitions are merged by time, and each keeps its own order.

A log can only be fetched forward. So a scan towards older records reads windows, each before the last. Windows grow
while they have few bytes, which crosses the gaps of a compacted topic in a few steps.
"""

from __future__ import annotations

import heapq
from collections import Counter
from functools import partial
from itertools import islice
from typing import Any

from zbroker.client.periods import ALWAYS, Period
from zbroker.client.records import Record
from zbroker.gateways.reading.chunk import Chunk
from zbroker.operations.console.forms import Row, row_of
from zbroker.protocol.messages import TopicSchema

ROWS_MAX = 200
FETCH_BYTES_MIN, FETCH_BYTES_MAX = 32 << 10, 1 << 20


class Scan:
    """One partition's part of a page. Everything between `origin` and `position` is read, and `rows` has the matches.

    Attributes:
        start, end: the log start offset and the high watermark.
        offset, fetch_bytes: what to fetch next.
        is_held_back: whether an open transaction begins at `end`.
        period, period_offset: from that offset on, only the period's records count. Earlier pages have all records.
    """

    def __init__(self, partition: int, start: int, end: int, origin: int, *, backward: bool) -> None:
        self.partition, self.start, self.end = partition, start, end
        self.origin = self.position = min(max(origin, start), end)
        self.rows: list[Row] = []
        self.period = ALWAYS
        self.period_offset = 0
        self.fetch_bytes, self.is_held_back = FETCH_BYTES_MIN, False
        self._backward, self._is_full, self._span = backward, False, ROWS_MAX
        self._window: list[Row] = []
        self._window_start = self._window_bytes = 0
        self._begin_window()

    @property
    def left(self) -> int:
        """How many offsets may still have to be read."""
        if self._is_full:
            return 0
        return self.position - self.start if self._backward else self.end - self.position

    def period_at(self, offset: int) -> Period:
        """Returns the period whose records count from an offset on."""
        return self.period if offset >= self.period_offset else ALWAYS

    def in_period(self, records: list[Record]) -> list[Record]:
        """Leaves out the records that are older than the time at which the search starts."""
        return [record for record in records if record.offset < self.period_offset or record.timestamp in self.period]

    def on_chunk(self, chunk: Chunk, matches: list[Record], schema: TopicSchema | None = None) -> None:
        """Takes the fetch from `offset` on."""
        limit = self.position if self._backward else self.end
        matches = [record for record in self.in_period(matches) if record.offset < limit]
        self.offset = min(chunk.next_offset, limit)
        self.fetch_bytes = min(FETCH_BYTES_MAX, self.fetch_bytes * 2)
        # One match more than a page has shows where the page ends.
        if not self._backward:
            self.rows += map(partial(row_of, schema=schema), matches[: ROWS_MAX + 1])
            self.position = self.offset
            return
        self._window = [*self._window, *map(partial(row_of, schema=schema), matches[-ROWS_MAX - 1 :])][-ROWS_MAX - 1 :]
        self._window_bytes += chunk.size
        if self.offset == limit:
            self.rows += reversed(self._window)
            self.position = self._window_start
            self._span *= 4 if self._window_bytes < 2 * FETCH_BYTES_MAX else 1
            self._begin_window()

    def keep(self, count: int, *, is_last: bool) -> None:
        """Only so many rows are on the page. With `is_last`, one of them ends it."""
        self._is_full |= is_last or len(self.rows) > count
        if len(self.rows) > count:
            first_left_out = self.rows[count].offset
            self.position = first_left_out + 1 if self._backward else first_left_out
            del self.rows[count:]

    def _begin_window(self) -> None:
        self._window_start = max(self.start, self.position - self._span) if self._backward else self.position
        self.offset = self._window_start
        self._window = []
        self._window_bytes = 0


class Search:
    """One page, while it is read."""

    def __init__(self, scans: list[Scan], *, backward: bool) -> None:
        self.scans = scans
        self._backward = backward
        self._rows: list[Row] = []

    def unfinished(self) -> list[Scan]:
        """The scans that have to fetch more."""
        return [scan for scan in self.scans if scan.left]

    def merge(self) -> None:
        """Finds the page's rows so far. A row that is not among them never will be, so its scan ends there."""
        lists = (scan.rows for scan in self.scans)
        rows = list(islice(heapq.merge(*lists, key=lambda row: row.timestamp, reverse=self._backward), ROWS_MAX))
        counts = Counter(row.partition for row in rows)
        for scan in self.scans:
            scan.keep(counts[scan.partition], is_last=len(rows) == ROWS_MAX and rows[-1].partition == scan.partition)
        self._rows = rows

    def page(self, *, newest_first: bool) -> dict[str, Any]:
        """The rows, and for each partition which offsets were read: from `first` to before `next`."""
        ranges = [
            {
                "partition": scan.partition, "start": scan.start, "end": scan.end,
                "first": min(scan.origin, scan.position), "next": max(scan.origin, scan.position),
            }
            for scan in self.scans
        ]  # fmt: skip
        rows = self._rows if newest_first == self._backward else self._rows[::-1]
        return {"rows": rows, "ranges": ranges, "done": not self.unfinished()}
