"""Defines a *span*: the records that a gateway has read from one partition, and the position behind them. Pure.

A span can be cut to a range of offsets or to a period. Its records are in the order of their offsets.
"""

from __future__ import annotations

from bisect import bisect_left

import msgspec

from zbroker.client.periods import ALWAYS, Period
from zbroker.client.records import Record
from zbroker.gateways.reading.positions import NONE, Gap, Position
from zbroker.protocol.messages import TopicSchema

ENTRY_BYTES = 200
"""What a record counts as, beside its key and value."""


class Entry(msgspec.Struct, eq=False, gc=False):
    """A record, which is encoded once however many streams send it."""

    record: Record
    epoch: int = NONE
    excused_below: int = 0
    schema: TopicSchema | None = None
    json: bytes = b""
    position_text: bytes = b""

    @property
    def position(self) -> Position:
        """The position behind the record."""
        return Position.behind(self.record, self.epoch, self.excused_below)

    @property
    def size(self) -> int:
        """About how much memory the record takes, in bytes."""
        record = self.record
        headers = sum(ENTRY_BYTES + len(value or b"") for _, value in record.headers)
        return ENTRY_BYTES + len(record.key or b"") + len(record.value or b"") + headers


class Span(msgspec.Struct, frozen=True):
    """What lies between two positions of a partition.

    Attributes:
        position: behind the span.
        gaps: they come before the entries.
        is_last: whether the partition had no further records.
        fetched_size: about how much memory the records of its fetch took, in bytes.
    """

    entries: list[Entry]
    position: Position
    gaps: tuple[Gap, ...] = ()
    is_last: bool = False
    fetched_size: int = 0

    def starting_at(self, offset: int) -> Span:
        """Returns the span without the records before an offset."""
        if not self.entries or self.entries[0].record.offset >= offset:
            return self
        return msgspec.structs.replace(self, entries=self.entries[self._index_of(offset) :])

    def ending_at(self, offset: int) -> Span:
        """Returns the span without the records from an offset on."""
        if self.position.offset < offset:
            return self
        entries = self.entries[: self._index_of(offset)]
        position = self.position
        if position.offset > offset:
            last = entries[-1].position if entries else Position(offset, excused_below=position.excused_below)
            position = last.moved_to(offset, position.epoch)
        return Span(entries, position, self.gaps, is_last=True)

    def within(self, period: Period) -> Span:
        """Returns the span with only the records of a period."""
        if period == ALWAYS:
            return self
        entries = [entry for entry in self.entries if entry.record.timestamp in period]
        return msgspec.structs.replace(self, entries=entries)

    def _index_of(self, offset: int) -> int:
        return bisect_left(self.entries, offset, key=lambda entry: entry.record.offset)
