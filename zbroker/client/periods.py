"""Decides which records belong to a period. Pure.

A leader finds the first record that is not before a time, so no record of a period lies before that offset. The last
record may lie anywhere, since producers set the timestamps and may upload late. So every reader goes on to the end of
the log with fetches that name the period (`Period.narrow`), and the leader passes over the parts without such records.
A reply may still have other records, so the reader selects.
"""

from __future__ import annotations

from operator import attrgetter

import msgspec

from zbroker.client.records import Record
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import APPEND_TIME
from zbroker.protocol.chunks import Batch, decode_times
from zbroker.protocol.messages import Fetch, Topic

EARLIEST = -(2**63)
LATEST = 2**63 - 1

_delta_of = attrgetter("timestamp_delta")


class Period(msgspec.Struct, frozen=True):
    """The timestamps from `since` to before `until`, in ms since the epoch."""

    since: int = EARLIEST
    until: int = LATEST

    @classmethod
    def between(cls, start: object, end: object) -> Period:
        """Returns the period between two places. Only `("time", ms)` sets a limit; an offset does not."""
        return cls(_time_of(start, EARLIEST), _time_of(end, LATEST))

    def __contains__(self, timestamp: int) -> bool:
        return self.since <= timestamp < self.until

    def __and__(self, other: Period) -> Period:
        return Period(max(self.since, other.since), min(self.until, other.until))

    def overlaps(self, oldest: int, newest: int) -> bool:
        """Returns whether any time from `oldest` to `newest` is in the period."""
        return newest >= self.since and oldest < self.until

    def narrow(self, fetch: Fetch) -> Fetch:
        """Returns the fetch with this period. Its reply may then move `next_offset` on without any batch."""
        since = self.since if self.since > 0 else None
        until = max(self.until, 0) if self.until < LATEST else None
        return msgspec.structs.replace(fetch, since=since, until=until)

    def select(self, records: list[Record]) -> list[Record]:
        """Returns the records of the period."""
        if self == ALWAYS:
            return records
        since, until = self.since, self.until
        return [record for record in records if since <= record.timestamp < until]

    def first_offset_in(self, batch: Batch, first: int) -> int | None:
        """Returns the offset of a batch's first record of the period, from an offset on. Decodes only timestamps.

        Raises:
            InvalidRecord, UnsupportedAttribute: the batch cannot be read.
        """
        header = batch.header
        base = header.timestamp_of(0)
        is_stamped = header.stamp_attributes & APPEND_TIME
        newest = base if is_stamped else header.max_timestamp
        oldest = newest if is_stamped or header.span == 1 else EARLIEST
        if header.is_control or not self.overlaps(oldest, newest):
            return None
        for start, rows in batch.decode_slices(decode_times, first):
            if header.timestamp_of(min(map(_delta_of, filter(None, rows)), default=0)) >= self.until:
                continue
            for offset, row in enumerate(rows, start):
                if row is not None and offset >= first and header.timestamp_of(row.timestamp_delta) in self:
                    return offset
        return None

    def needs(self, batch: Batch) -> bool:
        """Returns whether a reader has to decode a batch. An unreadable batch is needed, so that it is reported."""
        try:
            return batch.header.timestamp_of(0) in self or self.first_offset_in(batch, 0) is not None
        except ZBrokerError:
            return True


ALWAYS = Period()


def stamps_records(topic: Topic) -> bool:
    """Returns whether a topic's leaders set the timestamps of new records."""
    return topic.settings.get("timestamp") == "append"


def _time_of(place: object, default: int) -> int:
    match place:
        case ("time", int(time)):
            return time
    return default
