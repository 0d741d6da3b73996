"""A segment's time map, which says which of its parts hold which times, and the file work that makes and keeps it.

Timestamps need not rise with the offsets, so without a map the read of a period would have to go on to the log's end. A
*part* is some consecutive batches, and its *spans* are a few ranges of time that cover all their timestamps.

A batch's header has no lowest timestamp, so a map is made by decoding the timestamps. That happens in slices when a
period is first read, and never for a write. A map may name times that a part does not have, but it never lacks a time:
a part with damage may have any time.

The file is only a cache, and may be older than its segment. So it names the last batch that it
covers, and counts only if the segment has that very batch at that very position. A truncation replaces that batch, and
a compaction of anything before it moves it.
"""

from __future__ import annotations

import contextlib
import heapq
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter, sub
from typing import Any, NamedTuple

import msgspec

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.files import Files
from zbroker.core.log.packs.file import PackedFile
from zbroker.core.log.packs.view import view_of
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, read_leniently, scan, valid_header_at
from zbroker.core.log.storage import StorageRequest
from zbroker.errors import CorruptBatch, InvalidBatch, ZBrokerError
from zbroker.protocol.batch import APPEND_TIME, HEADER_SIZE, MAX_INT64, BatchHeader, iter_batches, payload_intact
from zbroker.protocol.chunks import Batch
from zbroker.protocol.markers import is_blank, plain_header
from zbroker.protocol.packs import read_timestamps, rebuild

MAGIC = b"ZBTM"
SPANS_MAX = 6
"""Of one part. With several spans, records from 1970 or 2099 do not make a part seem to have all times in between."""
GAP_MIN_MS = 10_000
"""A shorter time without records is not worth another span."""
SLICE_BYTES = 4 << 20
"""The work of one request: decoded bytes, or the equivalent in headers. It ends with the part that reaches this."""
HEADER_COST = (512, 16 << 10)
"""The least and the most bytes that a batch counts as if only its header is read."""
PACK_DISCOUNT = 8
"""A pack counts as so many times less than its batches."""

Span = tuple[int, int]
"""The oldest and the newest of some timestamps."""
ANY_TIME: Span = (-MAX_INT64 - 1, MAX_INT64)


class Part(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The batches between the previous part and `end_position`. Each of their timestamps is in one of `spans`."""

    end_offset: int
    end_position: int
    spans: tuple[Span, ...]

    def may_have(self, times: range) -> bool:
        """Returns whether the part may have a record with one of these timestamps."""
        return any(newest >= times.start and oldest < times.stop for oldest, newest in self.spans)


class TimeMap(msgspec.Struct, frozen=True, array_like=True):
    """The parts of a segment, from its beginning on. Nothing is known of the batches behind them.

    Attributes:
        whole: all parts as one.
        last_position, last_crc: the position and the header's CRC of the last batch of the last part.
    """

    parts: list[Part]
    whole: Part
    last_position: int = -1
    last_crc: int = 0

    def find(self, offset: int, times: range, size: int) -> tuple[int, int]:
        """Returns where to read for some timestamps from an offset on, and how many of `size` bytes are worth it."""
        parts = self.parts
        first = at = bisect_right(parts, offset, key=attrgetter("end_offset"))
        while at < len(parts) and not parts[at].may_have(times):
            at += 1
        if at > first:
            offset = parts[at - 1].end_offset
        start = position = parts[at - 1].end_position if at else 0
        for part in parts[at:]:
            if position - start >= size or not part.may_have(times):
                return offset, min(size, position - start)
            position = part.end_position
        return offset, size


class _Found(NamedTuple):
    """A batch or a pack at its position in the segment, with its bytes if they were read already."""

    position: int
    header: BatchHeader
    data: bytes | None = None


class MapTimes(StorageRequest):
    """Loads a segment's map unless it is `known`, and adds one slice of parts to it.

    Attributes:
        segment: a copy, since the active segment grows meanwhile.
        has_grown: whether the result has parts that the file lacks.
    """

    token: Any
    segment: Segment
    is_sealed: bool
    known: TimeMap | None
    part_size: int
    generation: int
    has_grown: bool = False

    def run(self, files: Files) -> TimeMap:
        """Returns the map."""
        base = self.segment.base_offset
        known = self.known or self._load(files) or TimeMap([], Part(base, 0, ()))
        if not is_worth_extending(known.whole.end_position, self.segment, self.part_size, is_sealed=self.is_sealed):
            return known
        extended = self._extend(files, known)
        self.has_grown = extended is not known
        return extended

    def _path(self, suffix: str) -> str:
        return file_names.path(self.owner, self.segment.base_offset, suffix)

    def _load(self, files: Files) -> TimeMap | None:
        """Returns the map in the file, if it is intact and describes the segment as it is now."""
        try:
            found = durable_file.load_as(files, self._path(file_names.TIMES), MAGIC, _decode)
        except ZBrokerError:  # a newer release has written it, and a cache can be made again
            return None
        if found is None or found.whole.end_position > self.segment.size:
            return None
        head = read_leniently(files, self._path(file_names.LOG), found.last_position, HEADER_SIZE)
        last = valid_header_at(head, 0, ScanCursor(self.segment.base_offset), exact=False)
        return found if last is not None and last.header_crc == found.last_crc else None

    def _extend(self, files: Files, known: TimeMap) -> TimeMap:
        path, segment = self._path(file_names.LOG), self.segment
        parts: list[Part] = []
        spans: list[Span] = []
        last: _Found | None = None
        size = work = 0
        for found in self._scan(files, known.whole):
            if isinstance(found, DamagedRange):
                spans.append(ANY_TIME)
                continue
            position, header, data = found
            if data is not None and header.is_pack:
                spans += _spans_in_pack(data, header)
                work += header.uncompressed_size // PACK_DISCOUNT
            elif (in_header := _spans_in_header(header)) is not None:
                spans += in_header
                work += min(max(header.size, HEADER_COST[0]), HEADER_COST[1])
            else:
                spans += _spans_in_records(data or read_leniently(files, path, position, header.size), header)
                work += max(header.uncompressed_size, 2 * HEADER_COST[0])
            size += header.uncompressed_size
            if size >= self.part_size or position + header.plain_size == segment.size:
                parts.append(Part(header.next_offset, position + header.plain_size, _joined(spans)))
                spans, size, last = [], 0, found
                if work >= SLICE_BYTES:
                    break
        if last is None:
            return known
        position, header, data = last
        if data is not None and header.is_pack:
            with contextlib.suppress(CorruptBatch):  # a later request then ignores the map's file
                *_, (at, header) = iter_batches(rebuild(data, 0, header))
                position += at
        all_spans = _joined(span for part in (known.whole, *parts) for span in part.spans)
        whole = msgspec.structs.replace(parts[-1], spans=all_spans)
        return TimeMap([*known.parts, *parts], whole, position, header.header_crc)

    def _scan(self, files: Files, known: Part) -> Iterator[_Found | DamagedRange]:
        """Yields what follows a part. Packs are not rebuilt, up to the first block with damage or a read error."""
        path, segment = self._path(file_names.LOG), self.segment
        position, offset = known.end_position, known.end_offset
        with contextlib.suppress(OSError, CorruptBatch, InvalidBatch):
            for found in _iter_stored(view_of(files).packed(path), position):
                end = found.position + found.header.plain_size
                if found.position <= position < end <= segment.size:
                    position, offset = end, found.header.next_offset
                    yield found
                elif end > position:
                    break
        bounds = ScanCursor(offset, limit=segment.end_offset)
        for one in scan(files, path, position, segment.size, bounds, payloads=False):
            yield one if isinstance(one, DamagedRange) else _Found(*one)


class SaveTimeMap(StorageRequest):
    """Saves a map, without a flush.

    It is a request of its own, because a map that was made during a truncation may mix two histories. Only the log
    knows afterwards whether there was one.
    """

    token: Any
    base_offset: int
    time_map: TimeMap

    def run(self, files: Files) -> None:
        """Saves the map if possible. It can always be made again."""
        data = durable_file.encode(MAGIC, msgspec.msgpack.encode(self.time_map))
        name = file_names.name(self.base_offset, file_names.TIMES)
        with contextlib.suppress(OSError):
            durable_file.save(files, self.owner, name, data, durable=False)


def is_worth_extending(mapped_size: int, segment: Segment, part_size: int, *, is_sealed: bool) -> bool:
    """Returns whether a map should grow. Less than a part at the end of the active segment is cheaper to read."""
    return segment.size - mapped_size >= (1 if is_sealed else part_size)


_decode = msgspec.msgpack.Decoder(TimeMap).decode


def _iter_stored(packed: PackedFile | None, start: int) -> Iterator[_Found]:
    """Yields the packs and batches of the intact blocks that reach beyond a position."""
    if packed is None:
        return
    for block in packed.blocks(position=start):
        position, body = block.start.position, packed.read_bodies([block])[0] or b""
        for at, header in iter_batches(body):
            yield _Found(position, header, body[at : at + header.size])
            position += header.plain_size


def _spans_in_pack(data: bytes, header: BatchHeader) -> list[Span]:
    """Returns the spans of a pack's timestamps. A malformed pack may have any time."""
    times = read_timestamps(data, 0, header)
    spans = _cover(times, times) if times else (ANY_TIME,)
    return [(min(oldest, MAX_INT64), min(newest, MAX_INT64)) for oldest, newest in spans]


def _spans_in_header(header: BatchHeader) -> list[Span] | None:
    """Returns the spans of a batch's timestamps, or None if only its records tell."""
    if header.is_control or is_blank(header):
        return []
    if header.stamp_attributes & APPEND_TIME or (header.span == 1 and header.base_timestamp == header.max_timestamp):
        return [(header.visible_max_timestamp, header.visible_max_timestamp)]
    return None


def _spans_in_records(data: bytes, header: BatchHeader) -> list[Span]:
    """Returns the spans of a batch's timestamps. An unreadable batch may have any time up to its newest."""
    if payload_intact(data, 0, header):
        with contextlib.suppress(ZBrokerError):
            base = header.base_timestamp
            return [
                (min(base + oldest, MAX_INT64), min(base + newest, MAX_INT64))
                for deltas in Batch(data, 0, plain_header(header)).timestamp_deltas()
                for oldest, newest in _cover(deltas, deltas)
            ]
    return [(ANY_TIME[0], header.max_timestamp)]


def _joined(spans: Iterable[Span]) -> tuple[Span, ...]:
    columns = list(zip(*spans, strict=True))
    return _cover(*columns) if columns else ()


def _cover(oldest: Sequence[int], newest: Sequence[int]) -> tuple[Span, ...]:
    """Returns up to `SPANS_MAX` spans that cover the given spans, and leave out the longest times between them.

    >>> _cover([0, 90_000, 50_000, 50_500], [0, 95_000, 51_000, 52_000])
    ((0, 0), (50000, 52000), (90000, 95000))
    """
    if not oldest:
        return ()
    # No span has a time between the n-th end and the next start, because n spans have begun and n have ended.
    starts = sorted(oldest)
    ends = starts if newest is oldest else sorted(newest)
    cuts: list[int] = []
    if starts[-1] - ends[0] > GAP_MIN_MS and max(map(sub, starts[1:], ends)) > GAP_MIN_MS:
        gaps = list(map(sub, starts[1:], ends))
        longest = heapq.nlargest(SPANS_MAX - 1, range(len(gaps)), key=gaps.__getitem__)
        cuts = sorted(at for at in longest if gaps[at] > GAP_MIN_MS)
    return tuple((starts[before + 1], ends[last]) for before, last in zip([-1, *cuts], [*cuts, -1], strict=True))
