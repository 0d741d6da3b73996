"""Collects the batches that are appended to a log and not written yet, its *tail*, into the next write requests.

A log has one write under way at a time. Batches that arrive meanwhile join the last waiting write, so that they share
its system call and its flush. A new write begins with a new segment, with a new leader epoch, or at `WRITE_MAX`.

Each batch gets its position and its index entry when it is appended. So the tail knows the size that the active segment
will have, and decides when to roll it. If a write fails on a full disk, `reset` takes all that back.
"""

from __future__ import annotations

from collections import deque

import msgspec

from zbroker.core.log.index import Index
from zbroker.core.log.segment import Segment
from zbroker.core.log.settings import FIRST_SEGMENT, LogSettings
from zbroker.core.log.torn_writes import without_flush_mark
from zbroker.protocol.batch import CONTROL, BatchHeader, Buffer

WRITE_MAX = 8 << 20
"""Most bytes of one write request, unless a single batch is larger."""


class PendingWrite(msgspec.Struct, eq=False):
    """Batches for one write request, or an epoch that begins without a batch.

    Attributes:
        segment: where the batches go; None for an epoch.
        epoch_count: how many entries of the epoch table have to be on disk with this write.
        end_offset, last_run_time, max_timestamp: of the segment once this is written.
        position: where in the segment the batches begin, in bytes.
        create: this write creates the segment's file.
        epoch, as_leader: as for `Log.begin_epoch`; the epoch is -1 for batches.
        may_defer_flush: nobody waits for any of these batches to be flushed.
    """

    segment: Segment | None
    epoch_count: int
    end_offset: int = 0
    position: int = 0
    create: bool = False
    epoch: int = -1
    as_leader: bool = True
    buffers: list[Buffer] = []
    may_defer_flush: bool = True
    size: int = 0
    batch_count: int = 0
    last_run_time: int = -1
    max_timestamp: int = -1


class LogTail:
    """The tail of one log.

    Attributes:
        segment: the active segment, None in a log without segments. `size`: its bytes once everything is written.
        sealed_size: the bytes of all segments before it, once everything is written.
        writes: the writes that wait, in order. `current`: the write that is under way.
        open_write: the last waiting write, as long as further batches may join it.
        epoch_count: how many entries of the epoch table have to be on disk before the next batch is written.
    """

    __slots__ = ("current", "epoch_count", "open_write", "sealed_size", "segment", "size", "writes")

    def __init__(self) -> None:
        self.writes: deque[PendingWrite] = deque()
        self.current: PendingWrite | None = None
        self.reset([], 0)

    def reset(self, segments: list[Segment], epoch_count: int) -> None:
        """Forgets all writes, so that the log ends with its last written segment."""
        self.writes.clear()
        self.open_write: PendingWrite | None = None
        self.epoch_count = epoch_count
        self.segment = segments[-1] if segments else None
        self.size = 0
        self.sealed_size = sum(segment.size for segment in segments[:-1])
        if self.segment is not None:
            assert self.segment.index is not None
            self.size = self.segment.size
            self.segment.index.truncate(self.size, self.segment.max_timestamp)

    def append(
        self, batch: Buffer, header: BatchHeader, end_offset: int, settings: LogSettings, *, may_defer_flush: bool
    ) -> None:
        """Adds a batch at the log's end, and rolls the segment first where it is large or old enough."""
        size, run_time = len(batch), header.run_time
        segment, position = self.segment, self.size
        if segment is None or self.must_roll(size, run_time, settings):
            segment, position = self.roll(end_offset, settings.index_interval), 0
        write = self.open_write
        if write is None or write.size + size > WRITE_MAX:
            write = self._add_write(segment, end_offset)
        if not position:
            segment.first_run_time = run_time
        index = segment.index
        assert index is not None
        index.add(header.base_offset, position, size, header.visible_max_timestamp)
        if header.attributes & CONTROL:
            index.add_marker(header, position)
        write.buffers.append(without_flush_mark(batch) if header.flush_mark else batch)
        write.may_defer_flush = write.may_defer_flush and may_defer_flush
        write.size += size
        write.batch_count += 1
        write.end_offset = header.base_offset + header.span
        write.last_run_time = run_time
        write.max_timestamp = index.max_timestamp
        self.size = position + size

    def has_room(self, size: int, run_time: int, settings: LogSettings) -> bool:
        """Whether batches of so many bytes, up to this run time, fit behind those that the active segment has."""
        return self.size > 0 and size <= WRITE_MAX and not self.must_roll(size, run_time, settings)

    def append_all(self, batches: list[Buffer], headers: list[BatchHeader], size: int) -> None:
        """Adds batches that it `has_room` for, without gaps or flush marks, to one write."""
        segment, write, last = self.segment, self.open_write, headers[-1]
        assert segment is not None
        assert segment.index is not None
        if write is None or write.size + size > WRITE_MAX:
            write = self._add_write(segment, headers[0].base_offset)
        segment.index.add_all(headers, self.size)
        write.buffers += batches
        write.may_defer_flush = False
        write.size += size
        write.batch_count += len(batches)
        write.end_offset = last.base_offset + last.span
        write.last_run_time = last.run_time
        write.max_timestamp = segment.index.max_timestamp
        self.size += size

    def append_written(self, header: BatchHeader) -> PendingWrite:
        """Adds a batch that it `has_room` for and that is in the file already. Returns the write that this was."""
        segment = self.segment
        assert segment is not None
        index = segment.index
        assert index is not None
        position = self.size
        index.add_all((header,), position)
        self.size = index.covered
        return PendingWrite(
            segment,
            self.epoch_count,
            header.base_offset + header.span,
            position,
            size=self.size - position,
            batch_count=1,
            last_run_time=header.run_time,
            max_timestamp=index.max_timestamp,
        )

    def must_roll(self, size: int, run_time: int, settings: LogSettings) -> bool:
        """Whether the active segment is too large or too old for a batch of this size and run time."""
        if self.segment is None or not self.size:
            return False
        age = run_time - self.segment.first_run_time
        is_young = settings.segment_age is None or age <= settings.segment_age
        if is_young and self.size + size <= min(FIRST_SEGMENT, settings.segment_size):
            return False  # spares the appends to a small segment two calls
        return settings.is_too_old(self.size, age) or settings.is_too_large(self.size + size, self.sealed_size)

    def roll(self, end_offset: int, index_interval: int) -> Segment:
        """Begins a new segment at the log's end. Its first write creates the file."""
        self.segment = Segment(end_offset, end_offset=end_offset, index=Index(end_offset, index_interval))
        self.sealed_size += self.size
        self.size = 0
        self._add_write(self.segment, end_offset).create = True
        return self.segment

    def _add_write(self, segment: Segment, end_offset: int) -> PendingWrite:
        write = self.open_write = PendingWrite(segment, self.epoch_count, end_offset, self.size)
        self.writes.append(write)
        return write

    def add_epoch(self, epoch: int, *, as_leader: bool) -> None:
        """Adds an epoch that is saved even if no batch follows."""
        self.writes.append(PendingWrite(None, self.epoch_count, epoch=epoch, as_leader=as_leader))
        self.open_write = None
