"""A segment's sparse index, which leads from an offset or a timestamp to a position in the file.

Entry i says that the batch at position `positions[i]` has the base offset `offsets[i]`, and that no batch before it has
a later timestamp than `timestamps[i]`. The index is only a cache of the segment's headers: readers check the header at
the position that it gives, and rebuild an index that is missing, damaged or out of date.

It also lists the markers that are far from their transaction's first batch. A reader finds the others by looking ahead.
"""

from __future__ import annotations

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable

import msgspec

from zbroker.core.log import durable_file
from zbroker.protocol.batch import CONTROL, HEADER_SIZE, BatchHeader
from zbroker.protocol.markers import StoredMarker, read_marker

MAGIC = b"ZBIX"
NEAR_OFFSETS = 1024
"""A marker is near if its transaction began in its segment, fewer offsets before it. Stored indexes rely on this."""
_BODY = struct.Struct("<qqqqI")
_decode_markers = msgspec.msgpack.Decoder(list[tuple[int, StoredMarker]]).decode


class Index:
    """The sparse index of one segment.

    Attributes:
        base: the segment's base offset.
        covered: how many bytes of the segment the index covers.
        max_timestamp: the latest timestamp in those bytes, -1 where there is none.
        markers: the markers in those bytes that are not near, each with its position.
    """

    __slots__ = (
        "_interval", "_next", "base", "covered", "markers", "max_timestamp", "offsets", "positions", "timestamps",
    )  # fmt: skip

    def __init__(self, base: int, interval: int) -> None:
        self.base = base
        self.covered = 0
        self.max_timestamp = -1
        self.offsets = array("q")
        self.positions = array("q")
        self.timestamps = array("q")
        self.markers: list[tuple[int, StoredMarker]] = []
        self._interval = interval
        self._next = 0

    def add(self, offset: int, position: int, size: int, timestamp: int) -> None:
        """Adds the next batch, which has `size` bytes. It gets an entry if the last one is far enough away."""
        if position >= self._next:
            self.offsets.append(offset)
            self.positions.append(position)
            self.timestamps.append(self.max_timestamp)
            self._next = position + self._interval
        if timestamp > self.max_timestamp:
            self.max_timestamp = timestamp
        self.covered = position + size

    def add_all(self, headers: Iterable[BatchHeader], position: int) -> None:
        """Adds the next batches, which begin at a position. Most small ones change nothing but what is covered."""
        for header in headers:
            size = HEADER_SIZE + header.payload_length
            if position >= self._next or header.stamp_attributes or header.max_timestamp > self.max_timestamp:
                self.add(header.base_offset, position, size, header.visible_max_timestamp)
                if header.attributes & CONTROL:
                    self.add_marker(header, position)
            position += size
        self.covered = position

    def add_marker(self, header: BatchHeader, position: int) -> None:
        """Lists a batch that was just added, if it is a marker and not near."""
        if header.is_marker:
            marker = read_marker(header)
            if marker.first_offset < self.base or marker.offset - marker.first_offset >= NEAR_OFFSETS:
                self.markers.append((position, marker))

    def force_entry_at(self, position: int) -> None:
        """Lets the batch at a position get an entry: a reader cannot get there through the damage before it."""
        self._next = position

    def find(self, offset: int) -> int:
        """The position from which to look for the batch that has an offset."""
        at = bisect_right(self.offsets, offset) - 1
        return self.positions[at] if at >= 0 else 0

    def entry_before(self, offset: int) -> tuple[int, int, int]:
        """Position, base offset and latest earlier timestamp of a batch that ends at or before an offset.

        The segment's beginning where the index has no such batch.
        """
        at = bisect_right(self.offsets, offset) - 2
        if at < 0:
            return 0, self.base, -1
        return self.positions[at], self.offsets[at], self.timestamps[at]

    def find_time(self, timestamp: int) -> int:
        """The position from which to look for the first record with a timestamp or a later one."""
        at = bisect_left(self.timestamps, timestamp) - 1
        return self.positions[at] if at >= 0 else 0

    def truncate(self, position: int, max_timestamp: int) -> None:
        """Forgets everything from a position on; `max_timestamp` is the latest timestamp before it."""
        keep = bisect_left(self.positions, position)
        del self.offsets[keep:], self.positions[keep:], self.timestamps[keep:]
        del self.markers[bisect_left(self.markers, (position,)) :]
        self.covered = min(self.covered, position)
        self.max_timestamp = max_timestamp
        self._next = self.positions[-1] + self._interval if self.positions else 0

    def copy(self) -> Index:
        """An independent copy."""
        other = Index(self.base, self._interval)
        other.covered, other.max_timestamp, other._next = (self.covered, self.max_timestamp, self._next)
        other.offsets, other.positions = self.offsets[:], self.positions[:]
        other.timestamps, other.markers = self.timestamps[:], self.markers[:]
        return other

    def encode(self) -> bytes:
        """The index file's bytes."""
        head = _BODY.pack(self.base, self.covered, self.max_timestamp, self._interval, len(self.offsets))
        columns = (self.offsets, self.positions, self.timestamps)
        markers = msgspec.msgpack.encode(self.markers) if self.markers else b""
        return durable_file.encode(MAGIC, b"".join((head, *map(_little_endian, columns), markers)))


def decode(body: bytes) -> Index | None:
    """The index in a file's body, None where the body is malformed."""
    if len(body) < _BODY.size:
        return None
    base, covered, max_timestamp, interval, count = _BODY.unpack_from(body)
    markers_at = _BODY.size + 24 * count
    if len(body) < markers_at or covered < 0 or interval < 1:
        return None
    index = Index(base, interval)
    index.covered, index.max_timestamp = covered, max_timestamp
    columns = (index.offsets, index.positions, index.timestamps)
    for number, column in enumerate(columns):
        start = _BODY.size + 8 * count * number
        column.frombytes(body[start : start + 8 * count])
        if sys.byteorder == "big":
            column.byteswap()
    if len(body) > markers_at:
        try:
            index.markers = _decode_markers(body[markers_at:])
        except msgspec.MsgspecError:
            return None
    if count:
        index._next = index.positions[-1] + interval
    return index


def _little_endian(column: array[int]) -> bytes:
    if sys.byteorder == "big":
        column = column[:]
        column.byteswap()
    return column.tobytes()
