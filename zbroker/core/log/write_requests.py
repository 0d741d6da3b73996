"""Does the file work of each operation that changes a log: appends, flushes, checkpoints, truncation and deletion.

The log has decided what to write where, and these storage requests carry it out, as a rule on a disk's thread. A crash
may come between any two steps of a request, and recovery must then find a consistent log. So the order of the steps
matters, and each request's docstring gives it with its reasons.

Beside its segments and its checkpoint, a log has an *epoch table* (where each leader epoch begins), *producer
snapshots* (the producers' state at an offset), and the *cleaner's state* (what compaction has done). A *swap* puts a
compacted segment in the place of old ones. A request's `token` is the caller's, and comes back in the log's event.

Some properties tell the storage how to treat a request. `may_run_inline`: it is too short to be worth a thread.
`may_cut_segments`: it may shorten, replace or delete segments, so it waits until the journal has no live entry of
the log. `disk_evidence`: what its completion shows about the health of the disk.
"""

from __future__ import annotations

import contextlib
from typing import Any, ClassVar, Literal

import msgspec

from zbroker.core.log import cut_off, durable_file, file_names, inventory, lost_offsets, os_errors, unused_space
from zbroker.core.log.checkpoint import Checkpoint
from zbroker.core.log.cleaner.state import CleanerState
from zbroker.core.log.damage import merge_ranges
from zbroker.core.log.derived_state import (
    UNSAVED,
    RebuiltProducers,
    SnapshotSource,
    build_index,
    newest_producer_snapshot,
    rebuild_producers,
    save_index,
)
from zbroker.core.log.erasing import state as erasing_state
from zbroker.core.log.files import Files
from zbroker.core.log.index import Index
from zbroker.core.log.leader_epochs import LeaderEpochs
from zbroker.core.log.lost_offsets import LostOffsets
from zbroker.core.log.packs.forms import unpack
from zbroker.core.log.producer_state import ProducerSnapshot, ProducerStates
from zbroker.core.log.recovery import RecoveredLog, recover
from zbroker.core.log.removed_times import Removal
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, scan
from zbroker.core.log.segment_copies import parts_beyond, whole_segment
from zbroker.core.log.settings import LogSettings
from zbroker.core.log.storage import DiskEvidence, Storage, StorageRequest
from zbroker.core.log.torn_writes import with_flush_mark
from zbroker.errors import StorageFailed, ZBrokerError
from zbroker.protocol.batch import Buffer

PROBE_SIZE = 1 << 20
"""Bytes that have to fit on the disk before a full log takes records again."""
INLINE_MAX = 64 << 10
"""Most bytes of a write that takes less time than handing it to a thread would."""

Purpose = Literal["flush", "checkpoint", "mark", "move", "swap", "close"]
"""Why the log asks for maintenance. `mark`: the checkpoint has to say that the log is in use before a segment changes;
`move`: the log start offset moves; `swap`: a compacted segment is put in place."""


class Recover(StorageRequest):
    """Recovers the log in the folder (`zbroker.core.log.recovery`)."""

    settings: LogSettings
    is_lazy: bool = False
    is_only_copy: bool = False

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> RecoveredLog:
        """Returns the log after recovery."""
        return recover(files, self.owner, self.settings, is_lazy=self.is_lazy, is_only_copy=self.is_only_copy)


class Write(StorageRequest):
    """Writes appended batches to a segment, after the epoch table if that has changed.

    A new epoch is on disk before any batch of it is. Where the write is flushed, earlier segments are flushed first: no
    batch counts as flushed while one before it may be lost.

    Attributes:
        base: the segment's base offset, -1 for a new epoch without batches.
        create: the segment's file is new.
        flushed: the flushed offset for the first batch's flush mark (see `torn_writes`), -1 for no mark.
        epochs: the epoch table's bytes, where it has changed.
        flush: base offsets of the segments to flush, in order, this one last; empty: a later request flushes them.
        flush_folder: the folder has new names, which are not on disk yet.
        fill_to: the size to which the file is filled with zeros behind the batches (see `unused_space`), or 0.
        trim: (base offset, size) of the segment before a new one, if its file has unused space.
        follows_flushed: everything before the batches is on disk.
    """

    base: int
    position: int
    buffers: list[Buffer]
    create: bool
    flushed: int
    epochs: bytes | None
    flush: list[int]
    flush_folder: bool
    fill_to: int = 0
    trim: tuple[int, int] | None = None
    follows_flushed: bool = False

    may_cut_segments: ClassVar[bool] = False

    @property
    def size(self) -> int:
        """The batches' bytes."""
        return len(self.buffers[0]) if len(self.buffers) == 1 else sum(map(len, self.buffers))

    @property
    def shares_flushes(self) -> bool:
        """Whether the write saves the epoch table."""
        return self.epochs is not None

    @property
    def may_run_inline(self) -> bool:
        """Whether this is a small write to an existing file, without a flush."""
        return not self.flush and self.epochs is None and not self.create and self.size <= INLINE_MAX

    @property
    def disk_evidence(self) -> DiskEvidence:
        """Without a flush, the write ends in the operating system's cache and says nothing about the disk."""
        return "flushes" if self.flush or self.epochs is not None else "writes"

    def run_inline(self, files: Files) -> None:
        """Writes the batches. If that fails, `run` writes the same bytes to the same place again."""
        if self.base >= 0:
            self._write(files, file_names.path(self.owner, self.base, file_names.LOG))

    def run(self, files: Files) -> None:
        """Writes everything or, on a full disk, nothing: the file is truncated to what it was."""
        if self.epochs is not None:
            durable_file.save_or_refuse(files, self.owner, file_names.LEADER_EPOCHS, self.epochs)
        if self.base < 0:
            return
        path = file_names.path(self.owner, self.base, file_names.LOG)
        _trim(files, self.owner, self.trim)
        for base in self.flush[:-1]:
            # Maintenance runs beside this request, and may flush such a segment and delete it.
            earlier = file_names.path(self.owner, base, file_names.LOG)
            durable_file.flush_or_refuse(files, self.owner, earlier, missing_ok=True)
        try:
            self._write(files, path)
        except OSError as error:
            raise self._undo(files, path, error) from error
        if self.flush:
            durable_file.flush(files, self.owner, path)
            if self.flush_folder:
                durable_file.flush_folder(files, self.owner)

    def _write(self, files: Files, path: str) -> None:
        files.write(path, self.position, self.marked_buffers())
        if self.fill_to:
            unused_space.fill(files, path, self.position + self.size, self.fill_to)

    def marked_buffers(self) -> list[Buffer]:
        """Returns the bytes that are written: the batches with their flush mark."""
        if self.flushed < 0:
            return self.buffers
        return with_flush_mark(self.buffers, self.owner, self.flushed)

    def _undo(self, files: Files, path: str, error: OSError) -> ZBrokerError:
        """Truncates what a full disk left of the write, and flushes that: a batch that failed must not come back."""
        if not os_errors.is_limit(error):
            return durable_file.mark_flush_failure(files, self.owner, f"writing {path}", error)
        if not os_errors.may_be_partial(error):
            return os_errors.limit_error(path, error)
        try:
            if self.create:
                with contextlib.suppress(FileNotFoundError):
                    files.remove(path)
                files.flush_folder(self.owner)
            else:
                files.truncate(path, self.position)
                files.flush(path)
        except OSError as second:
            return durable_file.mark_flush_failure(files, self.owner, f"taking back a write to {path}", second)
        return os_errors.limit_error(path, error)


def _trim(files: Files, folder: str, segment: tuple[int, int] | None) -> None:
    if segment is not None:
        base, size = segment
        unused_space.trim(files, folder, file_names.path(folder, base, file_names.LOG), size)


class Maintenance(StorageRequest):
    """Flushes segments, then saves a checkpoint, then deletes files that are not needed any more.

    The checkpoint says only what the flushes before it made true, and a segment is deleted only once the new log start
    offset is on disk. On a full disk, the indexes of deleted segments make room for the checkpoint.

    Attributes:
        purpose: why the log asks for this.
        offset: everything below it is on disk once this is done.
        flush: (base offset, size) of the segments to flush.
        flush_folder: the folder has new names, which are not on disk yet.
        creations: how many segments had been created when the log made the request.
        changes: `ProducerStates.changes` of the newest snapshot, -1 where the state in memory is ahead of it.
        checkpoint: None for a flush alone.
        snapshots: producer snapshots to save: one for each new segment, and one at the checkpoint's offset.
        indexes: indexes to save. They are not flushed, since they can be rebuilt.
        epochs: the epoch table's bytes, where it has changed.
        deleted_segments: base offsets of the segments to delete.
        first_snapshot: gives the first segment that stays a snapshot, before the others are deleted.
        obsolete_snapshots: offsets of the producer snapshots to delete.
        cleaner_state: for a swap: it is saved first, so that recovery finishes a swap that a crash interrupts.
        is_swap_over: set by `run` once the cleaner's saved state no longer names the swap, unless the disk is full.
        trim: for closing: (base offset, size) of the last segment, if its file has unused space.
        creates_folder: the log has no files yet.
        adds_entry: the log is added to the `inventory` once the checkpoint is saved.
        lost: a loss that is not on disk yet.
        removal: for a move: gives the checkpoint the time of the removed records.
        size: for a flush that may be shared with other logs: the unflushed bytes at the end of its only segment.
            Nothing else has to be flushed then. 0 for any other request.
    """

    purpose: Purpose
    offset: int
    flush: list[tuple[int, int]]
    flush_folder: bool
    creations: int
    changes: int = -1
    checkpoint: Checkpoint | None = None
    snapshots: list[ProducerSnapshot] = msgspec.field(default_factory=list)
    indexes: list[Index] = msgspec.field(default_factory=list)
    epochs: bytes | None = None
    deleted_segments: list[int] = msgspec.field(default_factory=list)
    obsolete_snapshots: list[int] = msgspec.field(default_factory=list)
    cleaner_state: CleanerState | None = None
    is_swap_over: bool = False
    trim: tuple[int, int] | None = None
    creates_folder: bool = False
    adds_entry: bool = False
    first_snapshot: SnapshotSource | None = None
    lost: LostOffsets | None = None
    is_loss_saved: bool = False
    """Set by `run` once `lost` is on disk. On a full disk, the request goes on without saving it."""
    removal: Removal | None = None
    size: int = 0

    @property
    def may_cut_segments(self) -> bool:
        """Whether segments are deleted, or replaced by a compacted segment."""
        return bool(self.deleted_segments) or self.cleaner_state is not None

    @property
    def shares_flushes(self) -> bool:
        """Whether the request saves a checkpoint, and has no long work beside that."""
        return self.checkpoint is not None and not self.may_cut_segments

    def run(self, files: Files) -> bool:
        """Returns whether the checkpoint is saved. If a full disk keeps it from being saved, no segment is deleted.

        Raises:
            DiskFull, LimitReached: no segment has changed.
        """
        if self.first_snapshot is not None:
            with os_errors.raising_limits(self.owner):
                snapshot = self.first_snapshot.rebuild(files, self.owner)
            if snapshot is not None:
                self.snapshots.append(snapshot)
        if self.creates_folder:
            inventory.create_folder(files, self.owner)
        _trim(files, self.owner, self.trim)
        for base, _ in self.flush:
            durable_file.flush_or_refuse(files, self.owner, file_names.path(self.owner, base, file_names.LOG))
        if self.flush_folder:
            durable_file.flush_folder(files, self.owner)
        if self.cleaner_state is not None:
            assert self.cleaner_state.swap is not None
            durable_file.save_or_refuse(files, self.owner, file_names.CLEANER_STATE, self.cleaner_state.encode())
            self.cleaner_state.swap.finish(files, self.owner)
        if self.checkpoint is None:
            return False
        if self.removal is not None:
            self.checkpoint.removed_until = self.removal.newest_time(files, self.owner)
        for base in self.deleted_segments:
            durable_file.remove_caches(files, self.owner, base)
        if self.lost is not None:
            with contextlib.suppress(*os_errors.LIMIT_ERRORS):  # a full disk must still delete segments
                lost_offsets.save(files, self.owner, self.lost)
                self.is_loss_saved = True
        try:
            self._save(files, self.checkpoint)
        except os_errors.LIMIT_ERRORS:
            if self.adds_entry and self.purpose == "mark":
                raise  # the producer of a first record is told which limit it is
            return False
        for base in self.deleted_segments:
            durable_file.remove(files, file_names.path(self.owner, base, file_names.LOG))
        for offset in self.obsolete_snapshots:
            durable_file.remove(files, file_names.path(self.owner, offset, file_names.PRODUCER_SNAPSHOT))
        if self.cleaner_state is not None:
            over = msgspec.structs.replace(self.cleaner_state, swap=None)
            with contextlib.suppress(*os_errors.LIMIT_ERRORS):
                durable_file.save_or_refuse(files, self.owner, file_names.CLEANER_STATE, over.encode())
                self.is_swap_over = True
        return True

    def _save(self, files: Files, checkpoint: Checkpoint) -> None:
        if self.epochs is not None:
            durable_file.save_or_refuse(files, self.owner, file_names.LEADER_EPOCHS, self.epochs)
        for snapshot in self.snapshots:
            name = file_names.name(snapshot.offset, file_names.PRODUCER_SNAPSHOT)
            durable_file.save_or_refuse(files, self.owner, name, snapshot.encode())
        for index in self.indexes:
            save_index(files, self.owner, index)
        durable_file.save_or_refuse(files, self.owner, file_names.CHECKPOINT, checkpoint.encode())
        if self.adds_entry:
            inventory.add(files, self.owner)


class TruncationPoint(msgspec.Struct, frozen=True, gc=False):
    """Where a segment is to end: behind a batch with this run time, and timestamps up to `max_timestamp`."""

    position: int
    end_offset: int
    last_run_time: int
    max_timestamp: int


class TruncationResult(msgspec.Struct):
    """The log after a truncation.

    Attributes:
        producers: None where the log rolls back the state that it has in memory.
        snapshots: offsets of the producer snapshots on disk.
        checkpoint_offset: recovery point of the checkpoint on disk, -1 where it is not known.
        cleaner_state: after a full truncation, else None.
        damaged: ranges of offsets that were found unreadable while the producers' state was rebuilt.
    """

    end_offset: int
    segments: list[Segment]
    epochs: LeaderEpochs
    epochs_saved: bool
    producers: ProducerStates | None
    last_run_time: int
    snapshots: list[int]
    checkpoint_offset: int = -1
    cleaner_state: CleanerState | None = None
    damaged: list[tuple[int, int]] = []


class Truncate(StorageRequest):
    """Discards everything from an offset on.

    First the checkpoint moves back, and producer snapshots and indexes behind the offset are deleted. Then segments are
    deleted, the newest first, and the last one that stays is truncated. The epoch table comes last. After a crash in
    between, recovery finds a consistent log, longer or shorter. If the last segment that stays is packed, it is
    unpacked before all that, since a full disk can still refuse the request then.

    Usually little is discarded, and only the active segment's file knows of it. Then truncating that file is all there
    is to do, and costs one flush, however large the segment is.

    Attributes:
        offset: batches that reach beyond it are discarded.
        flush: base offsets of the segments that are not flushed yet.
        flush_folder: the folder has new names, which are not on disk yet.
        checkpoint: describes the whole log, as if `flush` were done. The request moves it back.
        checkpointed: recovery point of the checkpoint on disk, -1 where that does not say that the log is in use.
        segments: copies of the log's segments; the last one that stays has its index, if that is in memory.
        entries: the epoch table; `epochs_saved`: it is on disk.
        exact_from: the log can roll back its producers' state to this offset (`ProducerStates.rollback_limit`).
        has_files: False if there is nothing to discard but epochs in memory.
        keeps_tail: what is discarded is copied to `cut_off` first.
    """

    token: Any
    offset: int
    flush: list[int]
    flush_folder: bool
    checkpoint: Checkpoint
    checkpointed: int
    segments: list[Segment]
    snapshots: list[int]
    entries: list[tuple[int, int]]
    epochs_saved: bool
    exact_from: int
    settings: LogSettings
    has_files: bool = True
    keeps_tail: bool = False

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> TruncationResult:
        """Returns the truncated log.

        Raises:
            DiskFull, LimitReached: a file could not be written; nothing has been discarded.
        """
        if not self.has_files:
            return TruncationResult(0, [], LeaderEpochs(), False, None, -1, [])
        kept, place = self._find(files)
        end = place.end_offset
        # All reads come before the first change, so that the request can be repeated after a read error.
        rebuilt = self._rebuild_producers(files, kept, place)
        erasing_state.forget(files, self.owner, end)
        if self.keeps_tail:
            self._keep_tail(files, kept, place)
        if kept and kept[-1].index is None:
            interval = self.settings.index_interval
            kept[-1].index = build_index(files, self.owner, kept[-1].base_offset, place.position, interval)
        if kept:
            unpack(files, self.owner, kept[-1].base_offset, place.position)
            kept[-1].packed_size = 0
        only_file = self._is_only_in_last_segment(kept, end)
        for base in self.flush:
            if base <= end and not (only_file and base == kept[-1].base_offset):
                durable_file.flush(files, self.owner, file_names.path(self.owner, base, file_names.LOG))
        if not only_file:
            self._move_checkpoint_back(files, kept, place)
        try:
            result = self._discard(files, kept, place, only_file=only_file)
        except os_errors.LIMIT_ERRORS as error:
            raise StorageFailed(f"{self.owner} could not be cut: {error}") from error
        if rebuilt is not None:
            result.producers = rebuilt.producers
            result.damaged = rebuilt.damaged
        return result

    def _rebuild_producers(self, files: Files, kept: list[Segment], place: TruncationPoint) -> RebuiltProducers | None:
        """Returns the producers' state at the new end, or None if the log can roll back its state in memory."""
        end = place.end_offset
        if end >= self.exact_from:
            return None
        shortened = [msgspec.structs.replace(last, size=place.position, end_offset=end) for last in kept[-1:]]
        segments = kept[:-1] + shortened
        rebuilt = rebuild_producers(files, self.owner, segments, self.snapshots, end, self.settings.producer_expiry)
        rebuilt.producers.last_run_time = place.last_run_time
        return rebuilt

    def _keep_tail(self, files: Files, kept: list[Segment], place: TruncationPoint) -> None:
        segments = kept[-1:] + self.segments[len(kept) :]
        parts = [whole_segment(self.owner, segment.base_offset, segment.size) for segment in segments]
        if kept:
            parts[0] = parts[0]._replace(base_offset=place.end_offset, start=place.position)
        cut_off.keep(files, self.owner, parts)

    def _discard(
        self, files: Files, kept: list[Segment], place: TruncationPoint, *, only_file: bool
    ) -> TruncationResult:
        end = place.end_offset
        for segment in reversed(self.segments[len(kept) :]):
            durable_file.remove(files, file_names.path(self.owner, segment.base_offset, file_names.LOG))
            durable_file.flush_folder(files, self.owner)  # else a crash could bring back a later segment alone
        if kept:
            self._truncate_last_segment(files, kept[-1], place)
        if self.flush_folder or not only_file:
            durable_file.flush_folder(files, self.owner)
        table, saved = self._truncate_epochs(files, end)
        snapshots = [offset for offset in self.snapshots if offset <= end]
        checkpointed = self.checkpointed if only_file else end
        return TruncationResult(end, kept, table, saved, None, place.last_run_time, snapshots, checkpointed)

    def _find(self, files: Files) -> tuple[list[Segment], TruncationPoint]:
        """The segments that stay, and where the last one is to end."""
        kept = [segment for segment in self.segments if segment.base_offset <= self.offset]
        if not kept:
            return [], TruncationPoint(0, self.offset, -1, -1)
        last = kept[-1]
        place = None
        if last.index is not None:
            place = self._scan(files, last, *last.index.entry_before(self.offset))
        place = place or self._scan(files, last, 0, last.base_offset, -1)
        if place is None:
            time = kept[-2].last_run_time if len(kept) > 1 else -1
            if time < 0:  # there is no batch before, but a producer snapshot may know the run time
                snapshot = newest_producer_snapshot(files, self.owner, self.snapshots, last.base_offset)
                time = -1 if snapshot is None else snapshot.last_run_time
            place = TruncationPoint(0, last.base_offset, time, -1)
        return kept, place

    def _scan(
        self, files: Files, segment: Segment, position: int, first: int, timestamp: int
    ) -> TruncationPoint | None:
        """The end of the last batch that stays, looking from a position on; None where no batch is found."""
        path = file_names.path(self.owner, segment.base_offset, file_names.LOG)
        place = None
        for found in scan(files, path, position, segment.size, ScanCursor(first), payloads=False):
            if isinstance(found, DamagedRange):
                if place is None and position:
                    return None  # the index is wrong, or leads to damage
                continue
            at, header = found
            if header.next_offset > self.offset:
                break
            timestamp = max(timestamp, header.visible_max_timestamp)
            place = TruncationPoint(at + header.size, header.next_offset, header.run_time, timestamp)
        return place

    def _is_only_in_last_segment(self, kept: list[Segment], end: int) -> bool:
        """Whether only the last segment's file has to change: nothing else on disk reaches beyond the new end."""
        return (
            len(kept) == len(self.segments)
            and 0 <= self.checkpointed <= end
            and not self.checkpoint.damaged
            and all(offset <= end for offset in self.snapshots)
        )

    def _move_checkpoint_back(self, files: Files, kept: list[Segment], place: TruncationPoint) -> None:
        checkpoint, end = self.checkpoint, place.end_offset
        if checkpoint.recovery_point > end:
            rows = checkpoint.segments[: len(kept)]
            if rows:
                rows[-1].size, rows[-1].last_run_time = place.position, place.last_run_time
            checkpoint.recovery_point, checkpoint.last_run_time = end, place.last_run_time
            checkpoint.segments = rows
        checkpoint.damaged = merge_ranges(checkpoint.damaged, end=end)
        checkpoint.clean = False
        checkpoint.start_offset = min(checkpoint.start_offset, end)
        checkpoint.producer_snapshot = UNSAVED
        durable_file.save_or_refuse(files, self.owner, file_names.CHECKPOINT, checkpoint.encode())
        for offset in self.snapshots:
            if offset > end:
                durable_file.remove(files, file_names.path(self.owner, offset, file_names.PRODUCER_SNAPSHOT))
        for segment in self.segments[max(len(kept) - 1, 0) :]:
            durable_file.remove_caches(files, self.owner, segment.base_offset)
            segment.indexed_size = 0
        durable_file.flush_folder(files, self.owner)

    def _truncate_last_segment(self, files: Files, segment: Segment, place: TruncationPoint) -> None:
        path, position = file_names.path(self.owner, segment.base_offset, file_names.LOG), place.position
        page = unused_space.round_up_to_page(position)
        if segment.size > page:
            # Truncating within a page fills the rest of the page with zeros, which may reach the disk before the new
            # size does. Batches behind that page have to be gone by then, or recovery would find them behind a hole.
            files.truncate(path, page)
            durable_file.flush(files, self.owner, path)
        if segment.size > position or segment.has_unused_space:
            files.truncate(path, position)
        durable_file.flush(files, self.owner, path)
        segment.size, segment.end_offset, segment.last_run_time = position, place.end_offset, place.last_run_time
        segment.filled_size = 0
        assert segment.index is not None
        segment.index.truncate(position, place.max_timestamp)
        segment.max_timestamp = segment.index.max_timestamp

    def _truncate_epochs(self, files: Files, end: int) -> tuple[LeaderEpochs, bool]:
        """Truncates the epoch table. Returns it, and whether it is on disk."""
        table = LeaderEpochs(list(self.entries))
        table.truncate(end)
        if self.epochs_saved and len(table.entries) == len(self.entries):
            return table, True
        return table, durable_file.save_if_room(files, self.owner, file_names.LEADER_EPOCHS, table.encode())


class TruncateFully(StorageRequest):
    """Discards the whole log, and lets it begin again at an offset.

    The cleaner's state says so first, so that recovery finishes what a crash interrupts. Then the files are deleted,
    and a new checkpoint says where the log begins.

    Attributes:
        epoch: leader epoch of the record before the offset, -1 where it is not known.
        segments: base offsets of the segments to delete. `snapshots`: offsets of the producer snapshots to delete.
        cleaner_state: what compaction has done to the log from which this one is copied again.
        lost: the offsets before `offset` that are lost, and not deleted.
        tail: the segments that reach beyond `keep_from`, from which on the batches are copied to `cut_off` first.
    """

    token: Any
    offset: int
    epoch: int
    segments: list[int]
    snapshots: list[int]
    settings: LogSettings
    cleaner_state: CleanerState
    lost: LostOffsets | None = None
    tail: list[Segment] = msgspec.field(default_factory=list)
    keep_from: int = 0

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> TruncationResult:
        """Returns the empty log.

        Raises:
            DiskFull, LimitReached: a file could not be saved; nothing has been discarded.
            StorageFailed: a later step failed. The next opening finishes the truncation.
        """
        cut_off.keep(files, self.owner, parts_beyond(files, self.owner, self.tail, self.keep_from))
        inventory.create_folder(files, self.owner)
        erasing_state.forget(files, self.owner)
        if self.lost is not None:
            lost_offsets.save(files, self.owner, self.lost)
        begun = msgspec.structs.replace(self.cleaner_state, restart_offset=self.offset)
        durable_file.save_or_refuse(files, self.owner, file_names.CLEANER_STATE, begun.encode())
        try:
            return self._discard_all(files)
        except os_errors.LIMIT_ERRORS as error:
            raise StorageFailed(f"{self.owner} could not be reset: {error}") from error

    def _discard_all(self, files: Files) -> TruncationResult:
        for base in self.segments:
            durable_file.remove_caches(files, self.owner, base)
            durable_file.remove(files, file_names.path(self.owner, base, file_names.LOG))
        for offset in self.snapshots:
            durable_file.remove(files, file_names.path(self.owner, offset, file_names.PRODUCER_SNAPSHOT))
        durable_file.flush_folder(files, self.owner)
        checkpoint = Checkpoint(False, self.offset, self.offset, -1, -1, [], [])
        durable_file.save_or_refuse(files, self.owner, file_names.CHECKPOINT, checkpoint.encode())
        table = LeaderEpochs([(self.epoch, self.offset - 1)] if self.epoch >= 0 else [])
        durable_file.save_or_refuse(files, self.owner, file_names.LEADER_EPOCHS, table.encode())
        durable_file.save_or_refuse(files, self.owner, file_names.CLEANER_STATE, self.cleaner_state.encode())
        producers = ProducerStates(self.settings.producer_expiry)
        return TruncationResult(self.offset, [], table, True, producers, -1, [], cleaner_state=self.cleaner_state)


class SaveCleanerState(StorageRequest):
    """Saves the cleaner's state."""

    state: CleanerState
    token: Any = None

    def run(self, files: Files) -> None:
        """Raises `DiskFull` or `LimitReached` where nothing has changed."""
        inventory.create_folder(files, self.owner)
        durable_file.save_or_refuse(files, self.owner, file_names.CLEANER_STATE, self.state.encode())


class ProbeDisk(StorageRequest):
    """Finds out whether the disk has room again, by a temporary file as large as the write that failed."""

    size: int = 0

    may_cut_segments: ClassVar[bool] = False

    def run(self, files: Files) -> bool:
        """Returns whether there was room."""
        path = f"{self.owner}/{file_names.PROBE}"
        try:
            inventory.create_folder(files, self.owner)
        except os_errors.LIMIT_ERRORS:
            return False
        try:
            files.write(path, 0, [bytes(max(self.size, PROBE_SIZE))])
        except OSError as error:
            if not os_errors.is_limit(error):
                raise
            return False
        finally:
            durable_file.remove(files, path)
        return True


class ImmediateResult(StorageRequest):
    """Does nothing: the log returns the event once this completes, as it does for other requests."""

    event: Any

    may_cut_segments: ClassVar[bool] = False
    disk_evidence: ClassVar[DiskEvidence] = "nothing"

    def run(self, files: Files) -> None:
        """Does nothing."""


class DeleteFolder(StorageRequest):
    """Deletes a partition's folder once its topic is deleted.

    The folder is renamed first, so that what a crash leaves of it is not taken for a partition.
    """

    def run(self, files: Files) -> None:
        """Deletes the folder, if it is there."""
        inventory.remove(files, self.owner)
        aside = self.owner + file_names.DELETED
        files.remove_folder(aside)
        try:
            files.rename(self.owner, aside)
        except FileNotFoundError:
            return
        # The topic's folder is deleted with its last partition, perhaps at this moment.
        with contextlib.suppress(FileNotFoundError):
            files.flush_folder(file_names.parent(self.owner))
        files.remove_folder(aside)


def delete_folder(storage: Storage, folder: str) -> None:
    """Deletes a closed log with all its files. The completion has the folder as its owner."""
    storage.submit(DeleteFolder(owner=folder, lane="flush"))
