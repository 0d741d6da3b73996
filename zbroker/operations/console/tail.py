"""Collects the new records for the console's live view of a topic, between two updates of the page. Pure.

A topic may get far more records than a browser can show. So a page gets about `ROWS_MAX` rows a second at most. Of a
burst it gets the newest records, and the number of the others.
"""

from __future__ import annotations

import heapq
from functools import partial
from typing import NamedTuple

from zbroker.client.records import Record
from zbroker.gateways.reading.chunk import Chunk
from zbroker.operations.console.forms import Row, row_of
from zbroker.operations.console.query import Positions
from zbroker.operations.console.search import ROWS_MAX
from zbroker.protocol.messages import TopicSchema


class Update(NamedTuple):
    """What is new for a page.

    Attributes:
        rows: the newest first. `skipped`: how many older ones were left out.
        behind: committed records that the filter has not seen yet.
        pause: seconds until the next update.
    """

    rows: list[Row]
    skipped: int
    behind: int
    pause: float


class Tail:
    """The records since a page's last update. Each match below `positions` is a row, or is counted as skipped."""

    def __init__(self, positions: Positions) -> None:
        self.positions = positions
        self._ends = dict(positions)
        self._rows: list[Row] = []
        self._count = 0

    def skip_to_end(self, partition: int, high_watermark: int) -> bool:
        """Without a filter, offsets that no page would show are counted, and not read. Whether there were any."""
        skipped = max(0, high_watermark - ROWS_MAX - self.positions[partition])
        self.positions[partition] += skipped
        self._count += skipped
        return bool(skipped)

    def on_chunk(self, partition: int, chunk: Chunk, matches: list[Record], schema: TopicSchema | None = None) -> None:
        """Takes the fetch from a partition's position on."""
        self.positions[partition], self._ends[partition] = chunk.next_offset, chunk.high_watermark
        self._count += len(matches)
        # New rows go behind the older ones of their own partition, whatever their timestamps say.
        own = max((index + 1 for index, row in enumerate(self._rows) if row.partition == partition), default=0)
        later = heapq.merge(
            self._rows[own:], map(partial(row_of, schema=schema), matches[-ROWS_MAX:]), key=lambda row: row.timestamp
        )
        self._rows = [*self._rows[:own], *later][-ROWS_MAX:]

    def take(self) -> Update:
        """Everything since the last call."""
        rows, count, self._rows, self._count = self._rows, self._count, [], 0
        behind = sum(max(0, end - self.positions[number]) for number, end in self._ends.items())
        return Update(rows[::-1], count - len(rows), behind, min(1.0, max(0.1, count / ROWS_MAX)))
