"""Finds where a log ended at a moment before it was opened, from the stamps in its batches' headers.

A client may ask where a partition's readable records ended some time ago (`ListOffsets` with `ago`), to read everything
that has come since. A leader remembers its recent ends in memory. For a moment before its memory begins, as after a
restart, only the log can tell. An offset that is too early makes the client read more, while one that is too late would
make it miss records. If a transaction was open at that moment, the readable records ended at its first batch.

The records' timestamps cannot tell, since devices have wrong clocks. Run times can: two batches are at least as far
apart as their run times. But run time stands still while the whole cluster is down, so the last batch's age is also
taken from its append time, if that clock was set.

The answer errs early: a record counts as old only if these stamps say so. It is too late only if the node's clock was
behind at the last batch, and has been set forward since.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from functools import partial

from zbroker.core.log import file_names
from zbroker.core.log.files import Files
from zbroker.core.log.index import NEAR_OFFSETS, Index
from zbroker.core.log.read_requests import Search, SegmentView, load_index
from zbroker.core.log.segment import DamagedRange, ScanCursor, read_leniently, scan, valid_header_at
from zbroker.protocol.batch import HEADER_SIZE, BatchHeader
from zbroker.protocol.markers import read_marker
from zbroker.protocol.timestamps import CLOCK_SET_MS


class FindPastEnd(Search):
    """Looks for the first offset that could not be read some time ago (`LogReader.find_past_end`).

    Attributes:
        ago: how long ago, ms.
        run_time, wall: the cluster's run time and this node's clock now, ms.
        has_transactions: batches may have waited for a marker.
        indexes: the indexes that are at hand, by their segments' base offsets.
    """

    ago: int
    run_time: int
    wall: int
    has_transactions: bool
    indexes: dict[int, Index]

    def run(self, files: Files) -> tuple[int, int]:
        """Returns the offset, and -1 in the place of a timestamp."""
        last = self._last_header(files)
        if last is None:
            return self.start, -1
        age = max(0, self.run_time - last.run_time)
        if last.append_time >= CLOCK_SET_MS:
            age = max(age, self.wall - last.append_time)
        end = self._end_before(files, last.run_time + age - self.ago)
        if self.has_transactions:
            end = min([end, *self._open_transactions(files, end)])
        return end, -1

    def _last_header(self, files: Files) -> BatchHeader | None:
        """Returns the header of the last batch below the limit that can be read."""
        for place in reversed(self.places):
            position, _, _ = self._index(files, place).entry_before(self.limit)
            if headers := list(self._headers(files, place, position)):
                return headers[-1]
        return None

    def _end_before(self, files: Files, run_time: int) -> int:
        """Returns the offset behind the last batch that was stamped before a run time."""
        for place in reversed(self.places):
            positions = self._index(files, place).positions
            older = bisect_left(positions, True, key=partial(self._may_be_since, files, place, run_time))
            if older:
                end = place.base_offset
                for header in self._headers(files, place, positions[older - 1]):
                    if header.run_time >= run_time:
                        break
                    end = header.next_offset
                return end
        return self.start

    def _may_be_since(self, files: Files, place: SegmentView, run_time: int, position: int) -> bool:
        header = self._header_at(files, place, position)
        return header is None or header.run_time >= run_time or header.base_offset >= self.limit

    def _open_transactions(self, files: Files, end: int) -> Iterator[int]:
        """Yields the first offsets of the transactions whose markers lie at or behind an offset."""
        for place in self.places:
            if place.end_offset <= end:
                continue
            index = self._index(files, place)
            yield from (marker.first_offset for _, marker in index.markers if marker.offset >= end)
            for header in self._headers(files, place, index.find(end)):
                if header.base_offset >= end + NEAR_OFFSETS:  # the index lists the markers that are so far away
                    break
                if header.is_marker and header.base_offset >= end:
                    yield read_marker(header).first_offset

    def _headers(self, files: Files, place: SegmentView, position: int) -> Iterator[BatchHeader]:
        """Yields the headers below the limit, from a position of the index on. Damage is skipped."""
        first = self._header_at(files, place, position)
        if first is None:
            position = 0
        bounds = ScanCursor(place.base_offset if first is None else first.base_offset, limit=place.end_offset)
        for found in scan(files, self._path(place), position, place.size, bounds, payloads=False):
            if isinstance(found, DamagedRange):
                continue
            if found[1].base_offset >= self.limit:
                return
            yield found[1]

    def _header_at(self, files: Files, place: SegmentView, position: int) -> BatchHeader | None:
        head = read_leniently(files, self._path(place), position, HEADER_SIZE)
        return valid_header_at(head, 0, ScanCursor(place.base_offset, limit=place.end_offset), exact=False)

    def _index(self, files: Files, place: SegmentView) -> Index:
        if place.base_offset not in self.indexes:
            self.indexes[place.base_offset] = load_index(files, self.owner, place, self.interval)
        return self.indexes[place.base_offset]

    def _path(self, place: SegmentView) -> str:
        return file_names.path(self.owner, place.base_offset, file_names.LOG)
