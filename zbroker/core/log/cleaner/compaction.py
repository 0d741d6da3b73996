"""One compaction of a log: decides which records stay, and writes the new segments. It runs in slices, off the reactor.

First it reads the keys of the part that is not compacted yet into a map from key to newest offset, as far as the map's
memory reaches. Then it copies all segments, from the log's start to there, into new ones. These stay:

- the newest record of each key, as far as the map knows, and every record without a key;
- tombstones and the markers of transactions until their *grace* is over: the time after their first compaction in which
  readers and followers can still get them;
- other control batches, and batches whose records cannot be decoded, as they are;
- the headers of each producer's last batches, by which duplicates are recognized, and its last marker;
- the header of a new segment's last batch, so that the segment ends at the same offset.

For example, the offsets 0 to 3 have a=1, b=1, a=2 and a tombstone for b. The map has a at 2 and b at 3, so 0 and 1 are
removed. The tombstone goes in a later compaction, once its grace is over.

A removed record is nil in its batch. A batch without records is left out, and the next one is marked `COMPACTED`.
Offsets never change, and old and new segments agree on the newest value of each key.

A committed transaction's batches become plain ones, and an aborted one's lose all records. So no batch of this log
needs a marker by the time its grace begins. A replica that has yet to copy the marker may, as it may need a tombstone.

A segment that is damaged stays as it is, in a file of its own; so does one with a batch whose marker is lost. Old files
are not removed here: `SegmentSwap` does that.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.checkpoint import SegmentInfo
from zbroker.core.log.cleaner.state import SegmentSwap
from zbroker.core.log.derived_state import rebuild_producers
from zbroker.core.log.files import Files
from zbroker.core.log.index import Index
from zbroker.core.log.outcomes import Outcomes
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, read_leniently, scan, valid_header_at
from zbroker.core.log.storage import StorageRequest
from zbroker.errors import InvalidRecord, UnsupportedAttribute
from zbroker.protocol import compacted_batch, markers
from zbroker.protocol.batch import HEADER_SIZE, BatchHeader, Buffer, payload_intact, read_header
from zbroker.protocol.erasures import NO_RULES, Rules, erase_in_batch

DEDUPE_BUFFER_BYTES = 48 << 20
"""Most memory for the map of keys, unless a single batch needs more. The next compaction does the rest."""
KEY_OVERHEAD_BYTES = 150
"""About how much memory a map entry takes, beyond the key's own bytes."""
SHARDS = 64
"""The map consists of so many dicts: to grow, or free, one large dict would hold the interpreter lock for too long."""
SLICE_BYTES = 1 << 20
"""Bytes of log that one request works through."""
WRITE_SIZE = 1 << 20
CHUNK = 256 << 10


class CompactionPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The input of a compaction.

    Attributes:
        sources: the log's sealed segments, all committed: copies without their indexes.
        segments: all of the log's, in which markers are looked for.
        start_offset: the log start offset.
        first_dirty_offset: everything below it has been compacted before.
        tombstones_removable_below: tombstones and markers below it are removed.
        snapshots: offsets of the producer snapshots on disk; None where the log has no idempotent producers.
        segment_size, index_interval, producer_expiry: the log's settings.
        erasures: their records are removed first, so that none of them replaces another record.
    """

    sources: list[Segment]
    segments: list[Segment]
    start_offset: int
    first_dirty_offset: int
    tombstones_removable_below: int
    snapshots: list[int] | None
    segment_size: int
    index_interval: int
    producer_expiry: int
    dedupe_buffer_bytes: int = DEDUPE_BUFFER_BYTES
    erasures: Rules = NO_RULES


class CompactedSegment(msgspec.Struct):
    """A new segment, flushed under a temporary name, and the segments whose place it is to take."""

    swap: SegmentSwap
    end_offset: int
    index: Index
    removed_tombstones_end: int = 0
    """The offset behind the last tombstone that the compaction has removed so far."""


class CompactionStats(msgspec.Struct):
    """The result of a compaction.

    Attributes:
        first_dirty_offset: everything below it is compacted now.
        mapped_to: how far the map of keys reached. Behind damage, less is compacted.
        removed_records: how many records were removed.
        tombstone_count: tombstones and markers that wait for their grace below `first_dirty_offset`.
        damaged: ranges of offsets that were found to be unreadable.
        has_skipped: a segment has stayed as it was, for its damage or a lost marker.
    """

    first_dirty_offset: int
    mapped_to: int
    bytes_read: int = 0
    bytes_written: int = 0
    removed_records: int = 0
    tombstone_count: int = 0
    damaged: list[tuple[int, int]] = []
    has_skipped: bool = False


class DamagedSegment(Exception):
    """A segment has something else than its batches in it, or a batch whose outcome is not known."""


class Compaction:
    """One compaction. Only one request at a time works on it.

    Attributes:
        stats: the result so far.
        ready: a new segment that waits to be put in place. `step` does nothing until `on_swapped`.
        done: nothing is left to do.
    """

    def __init__(self, folder: str, plan: CompactionPlan) -> None:
        self.plan = plan
        self._removed_tombstones_end = 0
        self.stats = CompactionStats(plan.first_dirty_offset, plan.first_dirty_offset)
        self.ready: CompactedSegment | None = None
        self.done = False
        self._folder = folder
        self._offset_map: list[dict[bytes, int]] = [{} for _ in range(SHARDS)]
        self._producer_batches: set[int] = set()
        """The base offsets of producers' last batches and markers. Their headers stay even if no record does."""
        self._progress: Iterator[int] | None = None
        self._stop_offset = 1 << 62
        """Where the first damaged segment begins. From there on, the log does not count as compacted."""
        self._writer: _SegmentWriter | None = None
        self._aborted = False

    def step(self, files: Files, budget: int = SLICE_BYTES) -> None:
        """Works through `budget` bytes of log, or until a new segment is ready.

        Raises:
            OSError: a segment is gone, or the disk is full; the log is unchanged.
            StorageFailed: a flush failed.
        """
        if self._aborted:
            self._aborted, self.ready = False, None
            self._progress = self._remove_temporary_files(files)
        elif self._progress is None:
            self._progress = self._run_all(files)
        while self.ready is None and budget > 0:
            size = next(self._progress, None)
            if size is None:
                self.done = True
                return
            budget -= size

    def on_swapped(self) -> None:
        """The new segment is in place."""
        assert self.ready is not None
        self.ready = None

    def abort(self) -> None:
        """Lets the next steps only clean up."""
        self._aborted = True

    def _run_all(self, files: Files) -> Iterator[int]:
        """The whole compaction; yields the bytes of log that were worked through since the last time."""
        plan = self.plan
        if plan.snapshots is not None and plan.sources:
            self._producer_batches = self._find_producer_batches(files)
            yield 0
        yield from self._build_offset_map(files)
        outcomes = self._outcomes(files)  # it only looks ahead, where no segment has been replaced yet
        for source in plan.sources:
            if source.base_offset < self.stats.mapped_to:
                yield from self._compact_segment(files, source, outcomes)
        yield from self._finish_segment(files)
        self.stats.first_dirty_offset = min(self.stats.first_dirty_offset, self._stop_offset)
        yield from self._free_offset_map()

    def _free_offset_map(self) -> Iterator[int]:
        """Frees the map, one dict at a time."""
        for shard in self._offset_map:
            shard.clear()
            yield SLICE_BYTES // SHARDS

    def _remove_temporary_files(self, files: Files) -> Iterator[int]:
        yield from self._free_offset_map()
        for source in self.plan.sources:
            path = file_names.path(self._folder, source.base_offset, file_names.LOG)
            durable_file.remove(files, path + file_names.TEMPORARY)

    # Transactions ---

    def _outcomes(self, files: Files) -> Outcomes:
        return Outcomes(files, self._folder, self.plan.segments, self.plan.index_interval)

    def _decided_batches(
        self, files: Files, source: Segment, outcomes: Outcomes
    ) -> Iterator[tuple[Buffer, BatchHeader, bool]]:
        """The batches of a segment, each with whether it is aborted. Raises `DamagedSegment`."""
        position = 0
        for batch, header in intact_batches(files, self._folder, source):
            is_aborted = False
            if header.is_transactional and not header.is_control:
                marker = outcomes.find_marker(header, position)
                if marker is None and header.next_offset > self.plan.start_offset:
                    raise DamagedSegment
                # A batch before the log start offset may have no marker. Nobody reads it, so it counts as aborted.
                is_aborted = marker is None or not marker.commit
            yield batch, header, is_aborted
            position += header.size

    def _write_marker(self, writer: _SegmentWriter, batch: Buffer, header: BatchHeader) -> None:
        """Copies a marker, unless its grace is over.

        The last marker of a producer stays until the producer is forgotten: it fences the producer's older epochs, and
        tells late copies of the marker from new markers.
        """
        is_due = header.base_offset < self.plan.tombstones_removable_below
        if is_due and header.base_offset not in self._producer_batches:
            writer.drop(header, new=True)
        else:
            self.stats.tombstone_count += not is_due and header.base_offset < self.stats.first_dirty_offset
            writer.add(batch, header, new=False)

    # Keys ---

    def _erase(self, batch: Buffer, header: BatchHeader) -> tuple[Buffer, BatchHeader]:
        """Returns a batch without its erased records, and its header; the same batch if it has none."""
        erased = erase_in_batch(batch, header, self.plan.erasures) if self.plan.erasures else None
        return (batch, header) if erased is None else (erased, read_header(erased))

    def _find_producer_batches(self, files: Files) -> set[int]:
        """Base offsets of the batches by which producers are known at the end of the sealed segments."""
        plan, last = self.plan, self.plan.sources[-1]
        assert plan.snapshots is not None
        rebuilt = rebuild_producers(
            files, self._folder, plan.sources, plan.snapshots, last.end_offset, plan.producer_expiry
        )
        known = rebuilt.producers.snapshot(last.end_offset, last.last_run_time)
        last_markers = {state.marker_offset for state in known.transactions.values()}
        return last_markers | {entry.base_offset for entries in known.producers.values() for entry in entries}

    def _build_offset_map(self, files: Files) -> Iterator[int]:
        """Fills the map of keys from the part that is not compacted yet, as far as its memory reaches."""
        stats, room, outcomes = self.stats, self.plan.dedupe_buffer_bytes, self._outcomes(files)
        for source in self.plan.sources:
            if source.end_offset <= self.plan.first_dirty_offset:
                continue
            try:
                for batch, header, is_aborted in self._decided_batches(files, source, outcomes):
                    if header.next_offset > self.plan.first_dirty_offset:
                        if room <= 0:
                            return
                        room -= 0 if is_aborted else self._map_keys(*self._erase(batch, header))
                        stats.mapped_to = stats.first_dirty_offset = header.next_offset
                    yield header.size
            except DamagedSegment:
                self._stop_before(source)
            stats.mapped_to = stats.first_dirty_offset = source.end_offset

    def _map_keys(self, batch: Buffer, header: BatchHeader) -> int:
        """Puts a batch's keys into the map. Returns about how much memory that took."""
        if header.is_control:
            return 0
        try:
            pieces = list(
                compacted_batch.iter_keys(batch, markers.plain_header(header) if header.is_transactional else header)
            )
        except (InvalidRecord, UnsupportedAttribute):
            return 0
        offset_map, offset, size = self._offset_map, header.base_offset, 0
        for keys in pieces:
            for key in keys:
                if key is not None:
                    shard = offset_map[hash(key) % SHARDS]
                    if key not in shard:
                        size += KEY_OVERHEAD_BYTES + len(key)
                    shard[key] = offset
                offset += 1
        return size

    # Segments ---

    def _compact_segment(self, files: Files, source: Segment, outcomes: Outcomes) -> Iterator[int]:
        """Copies what stays of a segment into the new one. A damaged segment stays as it is."""
        writer = self._writer
        if writer is not None and not writer.has_room_for(source, self.plan.segment_size):
            yield from self._finish_segment(files)
            writer = None
        if writer is None:
            writer = _SegmentWriter(files, self._folder, source.base_offset, self.plan.index_interval)
        counted = (self.stats.removed_records, self.stats.tombstone_count)
        writer.begin_source()
        try:
            for batch, header, is_aborted in self._decided_batches(files, source, outcomes):
                self.stats.bytes_read += header.size
                if header.is_marker:
                    self._write_marker(writer, batch, header)
                else:
                    left, its_header = self._erase(batch, header)
                    writer.is_changed |= left is not batch
                    self._write_remaining(writer, left, its_header, is_aborted=is_aborted)
                yield header.size
        except DamagedSegment:
            self.stats.removed_records, self.stats.tombstone_count = counted
            self._report_damage(files, source)
            kept = writer.undo_source()
            self._writer = writer if kept else None
            yield from self._finish_segment(files)
            return
        writer.end_source(source)
        self._writer = writer

    def _write_remaining(self, writer: _SegmentWriter, batch: Buffer, header: BatchHeader, *, is_aborted: bool) -> None:
        """Writes what stays of a batch, as one that is not transactional."""
        was_transactional = header.is_transactional
        header = markers.plain_header(header) if was_transactional else header
        rows: list[compacted_batch.RawRecord | None] | None
        if is_aborted:
            rows, removed = [None] * header.span, header.span
            self.stats.removed_records += removed
        else:
            rows, removed = self._select_records(batch, header)
        empty = rows is not None and all(row is None for row in rows)
        if empty and header.base_offset not in self._producer_batches:
            writer.drop(header, new=bool(removed) or was_transactional)
        elif rows is None or not removed:
            if was_transactional:
                batch = bytearray(batch)
                compacted_batch.stamp_compacted(batch, header)
            writer.add(batch, header, new=was_transactional)
        else:
            compacted = compacted_batch.encode_remaining(header, rows)
            writer.add(compacted, read_header(compacted), new=True)

    def _select_records(
        self, batch: Buffer, header: BatchHeader
    ) -> tuple[list[compacted_batch.RawRecord | None] | None, int]:
        """The records of a batch, None for those that are removed now or were before, and how many are removed now.

        None in place of the records for a control batch, and where they cannot be decoded.
        """
        if header.is_control:
            return None, 0
        offset_map, removable_below = self._offset_map, self.plan.tombstones_removable_below
        offset = header.base_offset
        removed = tombstones = 0
        rows: list[compacted_batch.RawRecord | None] = []
        try:
            for piece in compacted_batch.iter_records(batch, header):
                for at, row in enumerate(piece):
                    if row is not None and row.key is not None:
                        if offset_map[hash(row.key) % SHARDS].get(row.key, -1) > offset:
                            piece[at] = None
                            removed += 1
                        elif row.is_tombstone:
                            if offset < removable_below:
                                piece[at] = None
                                removed += 1
                                self._removed_tombstones_end = offset + 1
                            else:
                                if offset < self.stats.first_dirty_offset:
                                    tombstones += 1
                    offset += 1
                rows += piece
        except (InvalidRecord, UnsupportedAttribute):
            return None, 0
        self.stats.removed_records += removed
        self.stats.tombstone_count += tombstones
        return rows, removed

    def _stop_before(self, source: Segment) -> None:
        """From this damaged segment on the log does not count as compacted."""
        self._stop_offset = min(self._stop_offset, max(source.base_offset, self.plan.first_dirty_offset))

    def _report_damage(self, files: Files, source: Segment) -> None:
        """Adds a segment's damaged ranges to the result."""
        self._stop_before(source)
        self.stats.damaged += damaged_ranges(files, self._folder, source)
        self.stats.has_skipped = True

    def _finish_segment(self, files: Files) -> Iterator[int]:
        """Completes the new segment, if there is one, and waits until it is in place."""
        writer, self._writer = self._writer, None
        if writer is None:
            return
        output = writer.finish(files)
        if output is not None:
            self.stats.bytes_written += output.swap.new_segment.size
            output.removed_tombstones_end = self._removed_tombstones_end
            self.ready = output
        yield 0


class _SegmentWriter:
    """Writes one new segment, under a temporary name."""

    def __init__(self, files: Files, folder: str, base: int, interval: int) -> None:
        self._files, self._folder, self._base = files, folder, base
        self._path = file_names.path(folder, base, file_names.LOG) + file_names.TEMPORARY
        self._sources: list[Segment] = []
        self._index = Index(base, interval)
        self._buffers: list[Buffer] = []
        self._buffered = self._size = 0
        self._end_offset = base
        self._last_run_time = -1
        self._dropped: BatchHeader | None = None
        self.is_changed = False
        self.begin_source()
        files.write(self._path, 0, [])
        files.truncate(self._path, 0)

    def has_room_for(self, source: Segment, segment_size: int) -> bool:
        """Whether another segment may join the new one, which takes any while it is small."""
        return self._size + source.size <= segment_size or self._size <= segment_size // 4

    def begin_source(self) -> None:
        """Remembers the present state for `undo_source`."""
        self._before = (
            self._size, self._end_offset, self._last_run_time, self._index.max_timestamp, self.is_changed,
            self._dropped,
        )  # fmt: skip

    def end_source(self, source: Segment) -> None:
        """The new segment has everything that stays of this one."""
        self._sources.append(source)

    def undo_source(self) -> bool:
        """Takes back everything since `begin_source`. Returns whether anything is left."""
        self._write()
        self._size, self._end_offset, self._last_run_time, latest, self.is_changed, self._dropped = self._before
        self._files.truncate(self._path, self._size)
        self._index.truncate(self._size, latest)
        if not self._sources:
            self._files.remove(self._path)
        return bool(self._sources)

    def add(self, batch: Buffer, header: BatchHeader, *, new: bool) -> None:
        """Adds a batch; `new`: it differs from the one in the old segment."""
        if header.base_offset > self._end_offset and not header.is_compacted:
            batch = bytearray(batch)
            compacted_batch.stamp_compacted(batch, header)
        self.is_changed = self.is_changed or new or self._dropped is not None
        self._dropped = None
        self._index.add(header.base_offset, self._size, header.size, header.visible_max_timestamp)
        self._index.add_marker(header, self._size)
        self._buffers.append(batch)
        self._buffered += header.size
        self._size += header.size
        self._end_offset = header.next_offset
        self._last_run_time = header.run_time
        if self._buffered >= WRITE_SIZE:
            self._write()

    def drop(self, header: BatchHeader, *, new: bool) -> None:
        """Leaves a batch out; `new`: until now it had records."""
        self.is_changed = self.is_changed or new or self._dropped is not None
        self._dropped = header

    def finish(self, files: Files) -> CompactedSegment | None:
        """Flushes the new segment and returns it; None, and no file, where it would equal the old one."""
        self._write_last_empty_batch()
        self._write()
        if not self.is_changed and len(self._sources) == 1:
            files.remove(self._path)
            return None
        durable_file.flush(files, self._folder, self._path)
        durable_file.flush_folder(files, self._folder)
        index = self._index
        assert self._end_offset == self._sources[-1].end_offset
        info = SegmentInfo(self._base, self._size, self._last_run_time, index.max_timestamp)
        swap = SegmentSwap(info, [source.base_offset for source in self._sources])
        return CompactedSegment(swap, self._end_offset, index)

    def _write_last_empty_batch(self) -> None:
        """Adds the last batch without its records, if it was left out, so that the segment ends at the same offset."""
        header, self._dropped = self._dropped, None
        if header is not None:
            if header.is_marker:
                header = read_header(markers.blank(header))
            empty = compacted_batch.encode_remaining(header, [None] * header.span)
            self.add(empty, read_header(empty), new=False)

    def _write(self) -> None:
        if self._buffers:
            position = self._size - self._buffered
            self._files.write(self._path, position, self._buffers)
            self._buffers = []
            self._buffered = 0


class CompactionSlice(StorageRequest):
    """Runs one slice of a compaction."""

    work: Compaction

    def run(self, files: Files) -> None:
        """See `Compaction.step`."""
        self.work.step(files)


def damaged_ranges(files: Files, folder: str, source: Segment) -> list[tuple[int, int]]:
    """Returns the offsets for which a segment's file has something else than intact batches."""
    bounds = ScanCursor(source.base_offset, limit=source.end_offset)
    path = file_names.path(folder, source.base_offset, file_names.LOG)
    found = scan(files, path, 0, source.size, bounds, payloads=True)
    gaps = (each for each in found if isinstance(each, DamagedRange))
    return [(gap.first_offset, gap.next_offset or source.end_offset) for gap in gaps]


def intact_batches(
    files: Files, folder: str, source: Segment, *, may_end_early: bool = False
) -> Iterator[tuple[memoryview, BatchHeader]]:
    """The batches of a segment, each whole and with both CRCs checked.

    Args:
        may_end_early: the file may lack the segment's last offsets, as where a follower has skipped damage.

    Raises:
        DamagedSegment: there is something else in the segment, or it does not end where it should.
    """
    path = file_names.path(folder, source.base_offset, file_names.LOG)
    if files.size(path) < source.size:
        raise DamagedSegment
    bounds = ScanCursor(source.base_offset, limit=source.end_offset)
    data, start, position = b"", 0, 0
    while position < source.size:
        at = position - start
        if len(data) - at < HEADER_SIZE:
            data, start, at = _chunk(files, path, position, CHUNK, source.size), position, 0
        header = valid_header_at(data, at, bounds, exact=True)
        if header is None or position + header.size > source.size:
            raise DamagedSegment
        if at + header.size > len(data):
            wanted = max(CHUNK, header.size)
            data, start, at = _chunk(files, path, position, wanted, source.size), position, 0
        if not payload_intact(data, at, header):
            raise DamagedSegment
        yield memoryview(data)[at : at + header.size], header
        bounds.advance(header)
        position += header.size
    if bounds.offset != source.end_offset and not may_end_early:
        raise DamagedSegment


def _chunk(files: Files, path: str, position: int, length: int, size: int) -> bytes:
    return read_leniently(files, path, position, min(length, size - position))
