"""A page costs about what it returns, however many partitions its topic has."""

import asyncio

import pytest

from zbroker.client.records import Record
from zbroker.gateways.reading.positions import Position
from zbroker.gateways.reading.spans import Entry, Span
from zbroker.gateways.web import pages
from zbroker.gateways.web.spans import Selection

PARTITIONS = 32
LIMIT = 500
RECORD_BYTES = 100


class CountingCursor:
    """Reads an endless partition, whose records take turns with those of the others in runs of some length."""

    def __init__(self, partition, run):
        self.partition, self.run = partition, run
        self.progress, self.end, self.is_finished = self, 1 << 60, False
        self.offset = self.reads = self.decoded = self.encoded = 0

    async def read(self, count_max, size, *, wait):
        entries = [Entry(self.record(self.offset + at)) for at in range(size // RECORD_BYTES)]
        span = Selection().select(Span(entries, Position(self.offset + len(entries))), None, count_max)
        self.reads += 1
        self.decoded += len(entries)
        self.encoded += len(span.entries)
        return span

    def record(self, offset):
        turn, within = divmod(offset, self.run)
        timestamp = (turn * PARTITIONS + self.partition) * self.run + within
        return Record("t", self.partition, offset, timestamp, None, b"1", ())

    def move_to(self, position):
        self.offset = position.offset


@pytest.mark.parametrize("run", [1, 30, LIMIT])
def test_a_page_reads_little_more_than_it_returns(run):
    cursors = [CountingCursor(number, run) for number in range(PARTITIONS)]
    entries = asyncio.run(pages._merge(list(map(pages.Source, cursors)), LIMIT, float("inf"), []))
    assert [entry.record.timestamp for entry in entries] == list(range(LIMIT))
    assert sum(cursor.encoded for cursor in cursors) < 3 * LIMIT
    assert sum(cursor.decoded for cursor in cursors) < 8 * LIMIT
    assert max(cursor.reads for cursor in cursors) <= 5
