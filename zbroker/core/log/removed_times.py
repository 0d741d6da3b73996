"""Finds the newest timestamp among the records that a move of the log start offset removes.

A reader of a period compares that time with the period's start, and so knows whether the period has lost records. The
time may be too late, which costs a needless warning, but is never too early. A device's clock that is years ahead would
keep the time in the future, so no record counts as newer than the arrival of the last removed batch.

Runs inside a storage request, and reads only the end of what is removed.
"""

from __future__ import annotations

import contextlib
from itertools import chain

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


class Removal(msgspec.Struct, frozen=True):
    """The records below a new log start offset.

    Attributes:
        start: the new log start offset.
        segments: the segments that begin below it.
        index: a copy of the last segment's index, if the log has that index in memory.
        earlier: the time of the records that were removed before; None if it is not known.
    """

    start: int
    segments: list[Segment]
    index: Index | None
    interval: int
    earlier: int | None

    def newest_time(self, files: Files, folder: str) -> int | None:
        """Returns the newest timestamp of all removed records, or None if the disk does not tell."""
        with contextlib.suppress(OSError, ReadFailed, ZBrokerError):  # an unreadable segment must still be deleted
            return self._measure(files, folder)
        return None

    def _measure(self, files: Files, folder: str) -> int | None:
        *whole, last = self.segments
        path = file_names.path(folder, last.base_offset, file_names.LOG)
        index = self.index or load_or_build_index(files, folder, last, last.size, self.interval)
        position, offset, newest = index.entry_before(self.start)
        arrival = -1
        for found in scan(files, path, position, last.size, ScanCursor(offset), payloads=False):
            if isinstance(found, DamagedRange):
                return None
            at, header = found
            arrival = header.append_time
            if header.base_offset < self.start:
                newest = max(newest, self._newest_in_batch(files, path, at, header))
            if header.next_offset >= self.start:
                break
        is_clock_set = arrival >= CLOCK_SET_MS
        if self.earlier is None:
            return arrival if is_clock_set else None
        newest = max([newest, *(segment.max_timestamp for segment in whole)])
        # Records with the timestamp 0 must not look void.
        return max(VOID + 1, self.earlier, min(newest, arrival) if is_clock_set else newest)

    def _newest_in_batch(self, files: Files, path: str, position: int, header: BatchHeader) -> int:
        """Returns the newest timestamp among a batch's removed records."""
        if header.is_control:
            return -1
        if header.next_offset <= self.start:
            return header.visible_max_timestamp
        data = files.read(path, position, header.size)
        if not payload_intact(data, 0, header):
            return header.visible_max_timestamp
        records = chain.from_iterable(iter_records(data, plain_header(header)))
        removed = zip(range(header.base_offset, self.start), records, strict=False)
        return max((header.timestamp_of(record.timestamp_delta) for _, record in removed if record), default=-1)
