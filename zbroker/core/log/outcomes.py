"""Finds out whether a stored transactional batch is committed or aborted, by finding its marker.

Aborted batches stay in the log, so committed reads and compaction have to tell them from the others. A batch's outcome
is in the marker that ends its transaction, later in the same log. A *near* marker lies in the segment in which its
transaction began, fewer than `NEAR_OFFSETS` offsets behind that beginning, and is found by reading the next headers.
Any other marker is *far*, and is listed in the index of the segment that contains it.

So, unlike in Kafka, no list of aborted transactions is kept, and a batch counts as committed only if its marker is
found and says so. Runs inside storage requests.
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator
from operator import attrgetter

from zbroker.core.log import file_names
from zbroker.core.log.derived_state import load_or_build_index
from zbroker.core.log.files import Files
from zbroker.core.log.index import NEAR_OFFSETS
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, scan
from zbroker.protocol.batch import BatchHeader
from zbroker.protocol.markers import StoredMarker, read_marker

_offset = attrgetter("offset")


class Outcomes:
    """The outcomes for one pass over batches, in rising order.

    Args:
        segments: the log's, up to its end. The last one may grow meanwhile.
        known: markers that earlier passes have looked up.

    Attributes:
        looked_up: the markers that this pass has taken from indexes, which are worth keeping for the next.
        damaged: the unreadable ranges of offsets that it has met.
    """

    def __init__(
        self, files: Files, folder: str, segments: list[Segment], interval: int, known: Iterable[StoredMarker] = ()
    ) -> None:
        self._files, self._folder, self._segments, self._interval = files, folder, segments, interval
        self.looked_up: list[StoredMarker] = []
        self.damaged: list[tuple[int, int]] = []
        self._markers: dict[int, list[StoredMarker]] = {}
        self._indexed: dict[int, list[tuple[int, StoredMarker]]] = {}
        self._scan: Iterator[tuple[int, BatchHeader] | DamagedRange] = iter(())
        self._scanned_segment = -1
        self._cursor = ScanCursor(0)
        self._learn(known)

    def find_marker(self, header: BatchHeader, position: int) -> StoredMarker | None:
        """The marker of the batch at a position of its segment; None where it is damaged, or not written yet."""
        if (marker := self._known(header)) is not None:
            return marker
        at = bisect_right(self._segments, header.base_offset, key=attrgetter("base_offset")) - 1
        return self._look_ahead(self._segments[at], header, position) or self._look_up(self._segments[at:], header)

    def _learn(self, markers: Iterable[StoredMarker]) -> None:
        for marker in markers:
            insort(self._markers.setdefault(marker.producer_id, []), marker, key=_offset)

    def _known(self, header: BatchHeader) -> StoredMarker | None:
        markers = self._markers.get(header.producer_id, [])
        del markers[: bisect_right(markers, header.base_offset, key=_offset)]
        return markers[0] if markers and markers[0].ends(header) else None

    def _look_ahead(self, segment: Segment, header: BatchHeader, position: int) -> StoredMarker | None:
        """Looks among the next headers. One scan serves all batches of a segment."""
        if self._scanned_segment != segment.base_offset:
            self._scanned_segment, self._cursor = segment.base_offset, ScanCursor(header.base_offset)
            self._scan = scan(self._files, self._path(segment), position, segment.size, self._cursor, payloads=False)
        while self._cursor.offset < header.next_offset + NEAR_OFFSETS and (found := next(self._scan, None)):
            if isinstance(found, DamagedRange):
                self.damaged.append((found.first_offset, found.next_offset or segment.end_offset))
            elif found[1].is_marker:
                marker = read_marker(found[1])
                self._learn([marker])
                if marker.ends(header):
                    return marker
        return None

    def _look_up(self, segments: list[Segment], header: BatchHeader) -> StoredMarker | None:
        """Looks in the indexes, from that of the batch's segment on, and notes what the next batches will need."""
        for segment in segments:
            begun_below = header.next_offset if segment is segments[0] else segments[0].end_offset
            # The active segment's index is ahead of its file, by batches that a full disk may still take back.
            markers = [
                marker
                for _, marker in self._far_markers(segment)
                if marker.first_offset < begun_below and header.base_offset < marker.offset < segment.end_offset
            ]
            self._learn(markers)
            self.looked_up += markers
            if (found := self._known(header)) is not None:
                return found
        return None

    def _far_markers(self, segment: Segment) -> list[tuple[int, StoredMarker]]:
        base, index = segment.base_offset, segment.index
        if base not in self._indexed:
            if index is None and self._files.size(self._path(segment)) >= 0:
                index = load_or_build_index(self._files, self._folder, segment, segment.size, self._interval)
            self._indexed[base] = [] if index is None else index.markers
        return self._indexed[base]

    def _path(self, segment: Segment) -> str:
        return file_names.path(self._folder, segment.base_offset, file_names.LOG)
