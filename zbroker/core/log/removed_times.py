"""Finds the newest timestamp among the records that a move of the log start offset removes.

A reader of a period compares that time with the period's start, and so knows whether the period has lost records. The
time may be too late, which costs a needless warning, but is never too early. A device's clock that is years ahead would
keep the time in the future, so no record counts as newer than the arrival of the last removed batch.

A move measures only the records that it removes. Files are deleted only as a whole, so its first segment may still have
records that earlier moves have removed. These must not count again. Their time may have been limited to their arrival
then, or `--afresh` may have declared them *void*: they are computed again, so their removal loses nothing.

Runs inside a storage request, and as a rule reads only the two ends of what is removed. If the first segment's newest
record is one of an earlier move, it also reads the headers of the batches that this segment loses now.
"""

from __future__ import annotations

import contextlib
from itertools import chain, islice
from typing import NamedTuple

import msgspec

from zbroker.core.log import file_names
from zbroker.core.log.derived_state import load_or_build_index
from zbroker.core.log.files import Files
from zbroker.core.log.index import Index
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, scan
from zbroker.core.log.storage import ReadFailed
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import BatchHeader, payload_intact
from zbroker.protocol.compacted_batch import iter_records
from zbroker.protocol.markers import plain_header
from zbroker.protocol.timestamps import CLOCK_SET_MS
from zbroker.protocol.unreadable import VOID

_UNREADABLE = (OSError, ReadFailed, ZBrokerError)


class _Found(NamedTuple):
    """The newest timestamp among some records, and the arrival of the last of them."""

    newest: int
    arrival: int


class Removal(msgspec.Struct, frozen=True):
    """The records between the old and the new log start offset.

    Attributes:
        offsets: those of the records.
        segments: the segments that begin below the new log start offset.
        index: a copy of the last segment's index, if the log has that index in memory.
        earlier: the time of the records that were removed before; None if it is not known.
    """

    offsets: range
    segments: list[Segment]
    index: Index | None
    interval: int
    earlier: int | None

    def newest_time(self, files: Files, folder: str) -> int | None:
        """Returns the newest timestamp of all removed records, or None if the disk does not tell."""
        with contextlib.suppress(*_UNREADABLE):  # an unreadable segment must still be deleted
            return self._measure(files, folder)
        return None

    def _measure(self, files: Files, folder: str) -> int | None:
        *whole, last = self.segments
        if (end := self._read(files, folder, last, range(self.offsets.stop))) is None:
            return None
        is_clock_set = end.arrival >= CLOCK_SET_MS
        if self.earlier is None:
            return end.arrival if is_clock_set else None
        times = [*(segment.max_timestamp for segment in whole), end.newest]
        if max([self.earlier, *times[1:]]) < times[0]:
            with contextlib.suppress(*_UNREADABLE):  # the later time is still true
                times[0] = self._newest_in_first(files, folder, times[0])
        # Records with the timestamp 0 must not look void.
        return max(VOID + 1, self.earlier, min(max(times), end.arrival) if is_clock_set else max(times))

    def _newest_in_first(self, files: Files, folder: str, bound: int) -> int:
        """Returns the newest timestamp that the first segment loses now, given the newest of all that it has lost."""
        first = self.segments[0]
        if first.base_offset >= self.offsets.start:
            return bound
        former = self._read(files, folder, first, range(self.offsets.start))
        if former is not None and former.newest < bound:
            return bound
        found = self._read(files, folder, first, self.offsets)
        return bound if found is None else found.newest

    def _read(self, files: Files, folder: str, segment: Segment, offsets: range) -> _Found | None:
        """Measures a segment's records at some offsets. Returns None if it meets damage."""
        path = file_names.path(folder, segment.base_offset, file_names.LOG)
        index = self.index if segment is self.segments[-1] else None
        index = index or load_or_build_index(files, folder, segment, segment.size, self.interval)
        if offsets.start <= segment.base_offset:
            position, offset, newest = index.entry_before(offsets.stop)
        else:  # the index only has the newest time since the segment's beginning
            (position, offset, _), newest = index.entry_before(offsets.start), -1
        arrival = -1
        for found in scan(files, path, position, segment.size, ScanCursor(offset), payloads=False):
            if isinstance(found, DamagedRange):
                return None
            at, header = found
            arrival = header.append_time
            newest = max(newest, _newest_in_batch(files, path, at, header, offsets))
            if header.next_offset >= offsets.stop:
                break
        return _Found(newest, arrival)


def _newest_in_batch(files: Files, path: str, position: int, header: BatchHeader, offsets: range) -> int:
    """Returns the newest timestamp among a batch's records at some offsets."""
    if header.is_control or header.next_offset <= offsets.start or header.base_offset >= offsets.stop:
        return -1
    if offsets.start <= header.base_offset and header.next_offset <= offsets.stop:
        return header.visible_max_timestamp
    data = files.read(path, position, header.size)
    if not payload_intact(data, 0, header):
        return header.visible_max_timestamp
    records = chain.from_iterable(iter_records(data, plain_header(header)))
    removed = islice(records, max(0, offsets.start - header.base_offset), offsets.stop - header.base_offset)
    return max((header.timestamp_of(record.timestamp_delta) for record in removed if record), default=-1)
