"""Recovery: opens a log, whatever a crash has left of it.

Everything below the checkpoint is trusted, and everything behind it is scanned; without a usable checkpoint, all of the
log is. A scan may read from the page cache, so what it finds is flushed before it counts. After a flush that failed, it
is copied to new files first. Unknown files are never touched. Runs inside a storage request.

Recovery also finishes a swap of compacted segments or a full truncation that the crash has interrupted, and restores
the indexes, the epoch table and the producers' state. A *hole* is bytes or offsets without a valid batch.

A torn tail is truncated, while damage is kept and skipped by readers. Unreadable bytes are a torn tail where no valid
batch follows them. Where batches do follow, the hole is a torn write, and the log ends before it, if it is behind the
checkpoint, had not been flushed, and looks like blocks that never reached the disk (`torn_writes`). Without a usable
checkpoint nobody knows what had been flushed, and every hole counts as damage. Whatever is missing below the
checkpoint's recovery point, or below the log's entry in `flushed_ends`, is damage too. So is a whole log that is in the
`inventory`, and has neither a checkpoint nor a segment.

For example, the recovery point is 100, the batch at 120 is all zeros, and valid batches follow it. If one of these has
a flush mark which says that the log was on disk up to 125, the hole is damage, and the later batches stay. If no mark
reaches beyond 120, nor does `flushed_ends`, it is a torn write, and the log ends at 120.

`inventory` lists the logs that have had files, and `flushed_ends` records how far logs were flushed.

Nothing is truncated without a copy. What looks like a torn write goes to `cut_off`. What the disk has failed to read,
or what no crash explains, may have been acknowledged, and goes to `set_aside`.

The only copy of a log stays closed while the disk fails to read a file that cannot be rebuilt.

Unused space, the zeros that are written ahead of a segment's batches (`unused_space`), is neither a torn write nor
damage, and is trimmed.

A packed segment has no flush marks, and needs none: it was on disk before it was packed, with everything before it.
"""

from __future__ import annotations

import contextlib
from itertools import pairwise

import msgspec

from zbroker.core.log import checkpoint as checkpoints
from zbroker.core.log import (
    cut_off,
    durable_file,
    file_names,
    flushed_ends,
    healed_damage,
    inventory,
    leader_epochs,
    lost_offsets,
    set_aside,
    unused_space,
)
from zbroker.core.log.checkpoint import Checkpoint, describe_segments
from zbroker.core.log.cleaner import state as cleaner_state
from zbroker.core.log.cleaner.state import CleanerState
from zbroker.core.log.damage import merge_ranges
from zbroker.core.log.derived_state import (
    UNSAVED,
    SnapshotSource,
    build_index,
    iter_headers,
    load_or_build_index,
    load_producer_snapshot,
    newest_producer_snapshot,
    rebuild_producers,
    save_index,
)
from zbroker.core.log.erasing import state as erasing_state
from zbroker.core.log.files import Files
from zbroker.core.log.index import Index
from zbroker.core.log.leader_epochs import LeaderEpochs
from zbroker.core.log.lost_offsets import LostOffsets
from zbroker.core.log.packs.forms import settle, unpack
from zbroker.core.log.packs.view import view_of
from zbroker.core.log.producer_state import ProducerSnapshot, ProducerStates
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, read_leniently, scan, valid_header_at
from zbroker.core.log.segment_copies import SegmentPart, whole_segment
from zbroker.core.log.settings import LogSettings
from zbroker.core.log.storage import ReadFailed, read_failed, watch_lookups, watch_reads
from zbroker.core.log.torn_writes import ScanStart, flushed_below_hole, has_unwritten_blocks, looks_torn
from zbroker.protocol.batch import HEADER_SIZE, BatchHeader


class RecoveredLog(msgspec.Struct):
    """The log after recovery.

    Attributes:
        snapshots: offsets of the producer snapshots on disk.
        snapshot: offset of the one with the present state, -1 for an empty state, or `UNSAVED`.
        snapshots_to_save: snapshots at the beginnings of the segments that were scanned.
        clean: the log had been closed.
        in_use: the checkpoint on disk says that the log is in use.
        epochs_saved: the epoch table on disk is up to date.
        checkpoint_offset: recovery point of the checkpoint on disk, -1 where that does not say that the log is in use.
        torn_bytes: how much was truncated. `scanned_bytes`: how much had to be read.
        has_files: False for a new log whose folder is left to its first write.
        is_listed: the log is in the `inventory`.
        lost: the content of the file `lost-offsets`.
        opened_packs: how many packed files had to be read, because the checkpoint does not have their sizes.
    """

    epochs: LeaderEpochs
    producers: ProducerStates
    segments: list[Segment] = []
    start_offset: int = 0
    removed_until: int | None = None
    end_offset: int = 0
    last_run_time: int = -1
    snapshots: list[int] = []
    snapshot: int = -1
    snapshots_to_save: list[ProducerSnapshot] = []
    damaged: list[tuple[int, int]] = []
    clean: bool = True
    in_use: bool = True
    epochs_saved: bool = True
    checkpoint_offset: int = -1
    torn_bytes: int = 0
    scanned_bytes: int = 0
    cleaner_state: CleanerState = msgspec.field(default_factory=CleanerState)
    has_files: bool = True
    is_listed: bool = False
    lost: LostOffsets | None = None
    kept_tail_ends: list[int] = []
    has_set_aside: bool = False
    opened_packs: int = 0
    erased: erasing_state.Erased = msgspec.field(default_factory=erasing_state.Erased)


class _ScannedSegment(msgspec.Struct):
    """The result of scanning a segment from `start` on. Its last whole batch ends at `valid_size`.

    The file has `size` bytes, and from `unused_from` on only zeros.
    """

    segment: Segment
    size: int
    unused_from: int
    start: int
    valid_size: int
    batch_count: int = 0

    @property
    def used_size(self) -> int:
        """The file's size without unused space."""
        return max(self.valid_size, self.unused_from)


def recover(
    files: Files, folder: str, settings: LogSettings, *, is_lazy: bool = False, is_only_copy: bool = False
) -> RecoveredLog:
    """Recovers the log in a folder, or creates it.

    Args:
        is_lazy: a new log is not created on disk.
        is_only_copy: no other replica can replace what the disk fails to read.

    Raises:
        DiskFull, LimitReached: another try may succeed.
        UnsupportedVersion: a newer version of zbroker wrote it; nothing has been changed.
        StorageFailed: a flush failed.
        ReadFailed: the disk failed to read; another try may succeed.
    """
    files = watch_lookups(files, optional=flushed_ends.NAME)
    if is_only_copy:
        files = watch_reads(files, _wait_unless_derived)
    is_listed = inventory.is_listed(files, folder)
    if is_lazy and not is_listed and not files.list(folder):
        return RecoveredLog(LeaderEpochs(), ProducerStates(settings.producer_expiry), in_use=False, has_files=False)
    found = _Recovery(files, folder, settings).run(is_listed=is_listed)
    found.is_listed = is_listed
    return found


def _wait_unless_derived(path: str, error: OSError) -> None:
    """Raises `ReadFailed` for a file that cannot be rebuilt, so that the log stays closed and tries again later."""
    if path.endswith((file_names.LOG, file_names.PACK, file_names.CHECKPOINT, file_names.CLEANER_STATE)):
        raise read_failed(path, error) from error


class _Recovery:
    """One recovery, step by step."""

    def __init__(self, files: Files, folder: str, settings: LogSettings) -> None:
        unreadable: set[str] = set()
        self.unreadable = unreadable
        """The files in which a read has failed."""
        self.files = watch_reads(files, lambda path, _: unreadable.add(path))
        self.folder = folder
        self.settings = settings
        self.checkpoint = checkpoints.load(files, folder)
        self.cleaner_state = cleaner_state.load(files, folder)
        self._finish_interrupted_swap()
        packed, self.listing = settle(self.files, folder, self.checkpoint)
        self.packed = packed
        """The base offsets of the packed segments."""
        self.recorded_end = 0
        """Everything below this offset had been on disk."""
        if self.checkpoint is not None:
            self.recorded_end = flushed_ends.flushed_below(files, folder, self.checkpoint)
        if self.checkpoint is not None and file_names.ERASING in self.listing:
            self._accept_rewritten_segments(self.checkpoint)
        if self.checkpoint is not None and self.checkpoint.damaged:
            healed_damage.forget(self.files, folder, self.checkpoint, unreadable)
            self.listing = files.list(folder)
        self.known_segments = [] if self.checkpoint is None else self.checkpoint.restore_segments()
        self.leader_epochs, self.epochs_known = self._load_epochs()
        self.bases = sorted(packed.union(file_names.offsets(self.listing, file_names.LOG)))
        self.fsync_failed = file_names.FSYNC_FAILED in self.listing
        """Whether a flush failed in the last run. The page cache may then show bytes that are not on disk."""
        self.state = RecoveredLog(self.leader_epochs, ProducerStates(settings.producer_expiry))
        self.sizes: dict[int, int] = {}
        self.packed_sizes: dict[int, int] = {}
        self.is_checkpoint_saved = False
        self.flushed_below: int | None = None
        """How far the flush marks after the first hole say that the log was on disk; None until a hole needs that."""
        self.deleted_segments: list[int] = []
        self.loaded_indexes: dict[tuple[int, int], Index] = {}

    def run(self, *, is_listed: bool) -> RecoveredLog:
        state = self.state
        state.kept_tail_ends = file_names.offsets(self.listing, file_names.KEPT_TAIL)
        with contextlib.suppress(OSError, ReadFailed):  # the log does not depend on that folder
            state.has_set_aside = bool(set_aside.epoch_folders(self.files, self.folder))
        if file_names.LOST_OFFSETS in self.listing:
            state.lost = lost_offsets.load(self.files, self.folder)
        if is_listed and self.checkpoint is None and not self.bases:
            self._record_loss()
        if self.checkpoint is None and not self.bases:
            self._create_log()
        else:
            self._skip_deleted_segments()
            self._skip_replaced_segments()
            self._measure_segments()
            state.snapshots = file_names.offsets(self.listing, file_names.PRODUCER_SNAPSHOT)
            self._save_first_snapshot()
            state.clean = self._was_clean_shutdown()
            self.epochs_known = self.epochs_known and self._epochs_fit_checkpoint()
            if state.clean and self.epochs_known:
                self._open_clean()
            else:
                self._recover_unclean()
            self._remove_deleted_segments()
            self._note_packed_sizes()
        state.producers.written_offset = state.end_offset
        state.removed_until = self._removed_until()
        self._restore_cleaner_state()
        self._restore_erased()
        if self.unreadable and state.damaged:
            for segment in state.segments:
                segment.was_unreadable = self._path(segment.base_offset) in self.unreadable
        return state

    # Packed segments ---

    def _measure_segments(self) -> None:
        """Finds the segments' sizes, and how far the packed segments prove that the log had been on disk."""
        rows = {} if self.checkpoint is None else {row.base_offset: row for row in self.checkpoint.segments}
        # The newest packed file is always read: it shows whether a newer version has written here.
        trusted_below = min(max(rows, default=-1), max(self.packed, default=-1))
        stored = watch_lookups(view_of(self.files).stored, optional=None)
        for base in self.bases:
            if base not in self.packed:
                self.sizes[base] = stored.size(self._path(base))
                continue
            row = rows.get(base)
            size = self.packed_sizes[base] = stored.size(file_names.path(self.folder, base, file_names.PACK))
            if row is not None and base < trusted_below and row.packed_size == size > 0:
                self.sizes[base] = row.size  # trusted by its size, as a plain file is
                continue
            self.state.opened_packs += 1
            path = self._path(base)
            self.sizes[base] = self.files.size(path)
            packed = view_of(self.files).packed(path)
            if packed is None:
                continue
            end = base + 1 if packed.written_end is None else packed.written_end.offset
            self.recorded_end = max(self.recorded_end, end)
            if packed.is_unreadable:  # it may be whole, and the next checkpoint must not make it shorter
                self.unreadable.add(path)
                self.sizes[base] = self.sizes[base] if row is None else row.size

    def _note_packed_sizes(self) -> None:
        for segment in self.state.segments:
            if segment.base_offset in self.packed:
                segment.packed_size = self.packed_sizes[segment.base_offset]

    def _cut(self, base: int, size: int) -> None:
        """Truncates a segment's file."""
        if base in self.packed:
            unpack(self.files, self.folder, base, size)
            self.packed.remove(base)
        self.files.truncate(self._path(base), size)

    # Erasures ---

    def _accept_rewritten_segments(self, checkpoint: Checkpoint) -> None:
        """Corrects the rows of sealed segments that are whole at another size: from before or after their rewrite."""
        for row, segment in zip(checkpoint.segments[:-1], checkpoint.restore_segments(), strict=False):
            row.packed_size = 0  # both packed files may have the same size
            segment.size = self.files.size(self._path(row.base_offset))
            if 0 < segment.size != row.size and healed_damage.is_whole(
                self.files, self.folder, segment, self.unreadable
            ):
                durable_file.remove_caches(self.files, self.folder, row.base_offset)
                row.size = segment.size
                # The eraser passes over a segment that ends before an erasure's period.
                index = build_index(self.files, self.folder, row.base_offset, row.size, row.size)
                row.max_timestamp = index.max_timestamp
                checkpoint.clean = False

    def _restore_erased(self) -> None:
        """Restores which erasures are finished. None is if the log has lost its end, which it will copy again."""
        if file_names.ERASED in self.listing:
            erased = erasing_state.load(self.files, self.folder)
            if erased.reached <= self.state.end_offset:
                self.state.erased = erased
            else:
                erasing_state.forget(self.files, self.folder)

    # Compaction ---

    def _finish_interrupted_swap(self) -> None:
        """Finishes a swap of segments, or a full truncation, that a crash interrupted."""
        files, folder, known = self.files, self.folder, self.cleaner_state
        if known is None:
            return
        if known.swap is not None:
            known.swap.finish(files, folder)
            if self.checkpoint is not None:
                known.swap.apply_to(self.checkpoint)
        if known.restart_offset >= 0:
            listing = files.list(folder)
            for suffix in (*file_names.CACHES, file_names.LOG, file_names.PRODUCER_SNAPSHOT):
                for offset in file_names.offsets(listing, suffix):
                    durable_file.remove(self.files, file_names.path(folder, offset, suffix))
            durable_file.flush_folder(files, folder)
            self.checkpoint = Checkpoint(False, known.restart_offset, known.restart_offset, -1, -1, [], [])

    def _restore_cleaner_state(self) -> None:
        """Restores the cleaner's state. Where its file is damaged, any tombstone may have been removed."""
        known = self.cleaner_state
        if known is None:
            end = self.state.end_offset
            self.state.cleaner_state = CleanerState(
                compacted_below=end, tombstone_count=-1, tombstones_removed_below=end
            )
            self._save_if_room(file_names.CLEANER_STATE, self.state.cleaner_state.encode())
            return
        self.state.cleaner_state = known
        if known.restart_offset >= 0 or known.swap is not None:
            settled = msgspec.structs.replace(known, restart_offset=-1, swap=None)
            if self.is_checkpoint_saved and self._save_if_room(file_names.CLEANER_STATE, settled.encode()):
                self.state.cleaner_state = settled

    # Nothing there yet ---

    def _create_log(self) -> None:
        """Creates a new log."""
        inventory.create_folder(self.files, self.folder)
        self.state.in_use = False
        self.leader_epochs.limit_to(0)
        if not self.epochs_known and file_names.LEADER_EPOCHS in self.listing:
            self._save_if_room(file_names.LEADER_EPOCHS, self.leader_epochs.encode())

    def _record_loss(self) -> None:
        """Saves a checkpoint by which the whole log is damaged: as far as it is known to have reached, or one offset.

        That comes first. After a crash, a segment without a checkpoint would pass for what retention has left.
        """
        end = max(flushed_ends.last_known_end(self.files, self.folder), 1)
        self.checkpoint = Checkpoint(False, 0, end, -1, -1, [], [(0, end)])
        self.recorded_end = end
        inventory.create_folder(self.files, self.folder)
        durable_file.save_or_refuse(self.files, self.folder, file_names.CHECKPOINT, self.checkpoint.encode())

    # Below the checkpoint ---

    def _load_epochs(self) -> tuple[LeaderEpochs, bool]:
        path = f"{self.folder}/{file_names.LEADER_EPOCHS}"
        table = durable_file.load_as(self.files, path, leader_epochs.MAGIC, leader_epochs.decode)
        return (LeaderEpochs(), False) if table is None else (table, True)

    def _epochs_fit_checkpoint(self) -> bool:
        """Whether the epoch table agrees with the last batch before the checkpoint.

        A disk that loses confirmed writes may bring back an old table, or batches that had been truncated.
        """
        segments = self.known_segments
        last = next((each for each in reversed(segments) if 0 < each.size <= self.sizes.get(each.base_offset, 0)), None)
        if last is None:
            return True
        index = self._index_until(last, last.size)
        self.loaded_indexes[last.base_offset, last.size] = index
        position, offset, _ = index.entry_before(last.end_offset)
        batches = scan(
            self.files, self._path(last.base_offset), position, last.size, ScanCursor(offset), payloads=False
        )
        headers = (found[1] for found in batches if not isinstance(found, DamagedRange))
        return all(self.leader_epochs.epoch_at(header.base_offset) == header.leader_epoch for header in headers)

    def _skip_deleted_segments(self) -> None:
        """Leaves out segments before the log start offset, whose files a crash kept from being deleted."""
        start = 0 if self.checkpoint is None else self.checkpoint.start_offset
        if self.checkpoint and not self.checkpoint.segments and max(self.bases, default=0) < start:
            # Only after a full truncation does a checkpoint name no segment: those that are there are old.
            self.deleted_segments, self.bases = self.bases, []
            return
        while len(self.bases) > 1 and self.bases[1] <= start:
            self.deleted_segments.append(self.bases.pop(0))

    def _skip_replaced_segments(self) -> None:
        """Leaves out segments that compaction has merged into others. A copy made over an older copy still has them.

        That is certain only where the log was closed, and every segment that it had then is there with its size.
        """
        known = self.checkpoint
        if known is None or not known.clean or not known.segments or self.cleaner_state is None:
            return
        sizes = {row.base_offset: row.size for row in known.segments}
        merged = range(min(sizes), min(max(sizes), self.cleaner_state.compacted_below))
        replaced = {base for base in self.bases if base in merged and base not in sizes}
        if replaced and all(self.files.size(self._path(base)) == size for base, size in sizes.items()):
            self.deleted_segments += sorted(replaced)
            self.bases = [base for base in self.bases if base not in replaced]

    def _save_first_snapshot(self) -> None:
        """Gives the first segment a producer snapshot, while the deleted segments before it can still be read."""
        snapshots = self.state.snapshots
        if self.checkpoint is None or not self.deleted_segments or not snapshots:
            return
        deleted = [each for each in self.checkpoint.restore_segments() if each.base_offset in self.deleted_segments]
        if not deleted or deleted[-1].end_offset in snapshots:
            return
        offset = deleted[-1].end_offset
        source = SnapshotSource(offset, deleted, snapshots, self.settings.producer_expiry)
        snapshot = source.rebuild(self.files, self.folder)
        name = file_names.name(offset, file_names.PRODUCER_SNAPSHOT)
        if snapshot is not None and self._save_if_room(name, snapshot.encode()):
            snapshots.append(offset)

    def _remove_deleted_segments(self) -> None:
        """Deletes these segments, whose headers are not needed any more, temporary files and leftover time maps."""
        for base in self.deleted_segments:
            for suffix in (*file_names.CACHES, file_names.LOG):
                durable_file.remove(self.files, file_names.path(self.folder, base, suffix))
        bases = set(self.bases)
        suffixes = (file_names.TEMPORARY, file_names.TIMES)
        for name in [name for name in self.listing if name.endswith(suffixes)]:
            stem = name.removesuffix(file_names.TEMPORARY)
            is_unfinished = stem != name and file_names.offset_of(stem, file_names.LOG) is not None
            is_unfinished |= name.endswith(file_names.REWRITTEN)
            # Older releases have left time maps without their segments.
            mapped = file_names.offset_of(stem, file_names.TIMES)
            if is_unfinished or (mapped is not None and (stem != name or mapped not in bases)):
                durable_file.remove(self.files, f"{self.folder}/{name}")

    def _was_clean_shutdown(self) -> bool:
        """Whether the log was closed, and no segment has changed since."""
        known = self.checkpoint
        return (
            known is not None
            and known.clean
            and self.recorded_end <= known.recovery_point
            and not self.fsync_failed
            and self.packed.isdisjoint(self.bases[-1:])
            and [row.base_offset for row in known.segments] == self.bases
            and all(row.size == self.sizes[row.base_offset] for row in known.segments)
        )

    def _open_clean(self) -> None:
        known, state = self.checkpoint, self.state
        state.in_use = False
        assert known is not None
        state.segments = self.known_segments
        state.start_offset, state.end_offset = known.start_offset, known.recovery_point
        state.last_run_time = known.last_run_time
        state.damaged = list(known.damaged)
        self._restore_producers(known, known.recovery_point)
        if state.segments:
            self._prepare_active(state.segments[-1])
        if state.snapshot != known.producer_snapshot:
            self._save_snapshot()
            self._save_checkpoint(clean=True)

    # Behind the checkpoint ---

    def _recover_unclean(self) -> None:
        state = self.state
        known = self._usable_checkpoint()
        if known is None:
            self._scan_all()
        else:
            self._scan_from_checkpoint(known)
        state.producers.skip_to(state.end_offset)
        state.epochs.limit_to(state.end_offset)
        state.damaged = merge_ranges(state.damaged, state.start_offset)
        self._prepare_active(state.segments[-1])
        self._make_durable()

    def _usable_checkpoint(self) -> Checkpoint | None:
        """The checkpoint, unless there are segments that it should name and does not: then it is out of date."""
        known = self.checkpoint
        if known is None:
            return None
        rows = {row.base_offset: row for row in known.segments}
        last = known.segments[-1].base_offset if known.segments else known.recovery_point
        strangers = [base for base in self.bases if base not in rows and base < max(last, known.recovery_point)]
        return None if strangers else known

    def _scan_from_checkpoint(self, known: Checkpoint) -> None:
        state = self.state
        state.start_offset, state.damaged = known.start_offset, list(known.damaged)
        state.segments = self._sealed_segments()
        if not self.epochs_known:
            segments = known.restore_segments()
            for header in iter_headers(self.files, self.folder, segments, -1, known.recovery_point):
                self.leader_epochs.learn_from_batch(header.leader_epoch, header.base_offset)
        epoch = self.leader_epochs.epoch_at(known.recovery_point - 1)
        bounds = ScanCursor(known.recovery_point, epoch, known.last_run_time)
        last = known.segments[-1] if known.segments else None
        first: Segment | None = None
        time = known.last_run_time
        todo = [(base, 0) for base in self.bases if last is None or base > last.base_offset]
        if last is not None and last.base_offset in self.sizes:
            if self._has_its_end(self.known_segments[-1]):
                todo.insert(0, (last.base_offset, last.size))
                first = Segment(last.base_offset, last.size, bounds.offset, -1, last.last_run_time, last.max_timestamp)
            else:  # the file has lost a part that had been on disk: only a scan from its start tells how much
                todo.insert(0, (last.base_offset, 0))
                bounds = ScanCursor(last.base_offset)
                first = Segment(last.base_offset, 0, bounds.offset)
                time = known.segments[-2].last_run_time if len(known.segments) > 1 else -1
        elif last is not None:
            state.damaged.append((last.base_offset, known.recovery_point))
        state.last_run_time = time
        self._restore_producers(known, min(known.recovery_point, bounds.offset))
        self._scan(todo, first, bounds, self.recorded_end)

    def _has_its_end(self, segment: Segment) -> bool:
        """Whether a file still has the last bytes that were on disk. With unused space, its size does not tell."""
        path, size = self._path(segment.base_offset), self.sizes[segment.base_offset]
        if size < segment.size:
            return False
        if segment.base_offset in self.packed or unused_space.find(self.files, path, size) >= segment.size:
            return True
        # The last batch either ends with zeros, or is lost.
        index = self._index_until(segment, segment.size)
        self.loaded_indexes[segment.base_offset, segment.size] = index
        position, offset, _ = index.entry_before(segment.end_offset)
        batches = scan(self.files, path, position, segment.size, ScanCursor(offset), payloads=True)
        return not any(isinstance(found, DamagedRange) for found in batches)

    def _sealed_segments(self) -> list[Segment]:
        """The checkpoint's sealed segments. Where a file or its end is missing, those offsets are damaged."""
        kept = []
        for segment in self.known_segments[:-1]:
            size = self.sizes.get(segment.base_offset, -1)
            if size < 0:
                self.state.damaged.append((segment.base_offset, segment.end_offset))
                continue
            if size == segment.size and size % unused_space.PAGE:  # as nearly all are: whole, and without unused space
                kept.append(segment)
                continue
            path = self._path(segment.base_offset)
            if not self._has_its_end(segment):
                segment.size = min(size, segment.size)
                bounds = ScanCursor(segment.base_offset, limit=segment.end_offset)
                for found in scan(self.files, path, 0, segment.size, bounds, payloads=True):
                    if isinstance(found, DamagedRange) and found.next_offset is not None:
                        self.state.damaged.append((found.first_offset, found.next_offset))
                if bounds.offset < segment.end_offset:
                    self.state.damaged.append((bounds.offset, segment.end_offset))
            if size > segment.size and unused_space.find(self.files, path, size) <= segment.size:
                unused_space.give_back(self.files, path, segment.size)
            kept.append(segment)
        return kept

    def _scan_all(self) -> None:
        state = self.state
        known = self.checkpoint
        first = self.bases[0] if self.bases else (known.recovery_point if known else 0)
        state.start_offset = max(first, known.start_offset if known else 0)
        if known is None and first > 0 and self.settings.is_replicated:
            # Earlier segments may be lost, and not deleted. As leader, this log would have them deleted everywhere.
            state.start_offset = 0
            state.damaged.append((0, first))
        flushed_end = self.recorded_end if known else max(first, self.recorded_end)
        snapshot = newest_producer_snapshot(self.files, self.folder, state.snapshots, 1 << 62)
        if snapshot is not None:
            state.producers.restore(snapshot)
            state.snapshot = snapshot.offset
        from_offset = -1 if snapshot is None else snapshot.offset
        self.flushed_below = 1 << 62
        self._scan([(base, 0) for base in self.bases], None, ScanCursor(first), flushed_end, from_offset)
        if from_offset > state.end_offset:
            self._rebuild_producers(state.end_offset)

    def _scan(
        self,
        todo: list[tuple[int, int]],
        first: Segment | None,
        bounds: ScanCursor,
        flushed_end: int,
        producers_from: int = -1,
    ) -> None:
        """Scans segments in order.

        Args:
            todo: base offset of each segment, and the position from which to scan it.
            first: the first segment, where the checkpoint knows it.
            bounds: what is expected of the first batch.
            flushed_end: everything below this offset had been on disk.
            producers_from: from this offset on, batches are new to the producers' state.
        """
        expected = bounds.offset
        scans: list[_ScannedSegment] = []
        ended = False
        for number, (base, position) in enumerate(todo):
            size = self.sizes[base]
            segment = first if first is not None and base == first.base_offset else Segment(base)
            unused_from = unused_space.find(self.files, self._path(base), size)
            scanned = _ScannedSegment(segment, size, unused_from, position, position)
            scans.append(scanned)
            if base > bounds.offset and not ended:
                ended = not self._was_flushed(bounds, base, todo[number:])
            if ended:
                continue
            segment.index = self._index_until(segment, position)
            bounds.offset = max(bounds.offset, base)
            if not position and bounds.offset >= producers_from:
                self.state.producers.skip_to(base)
                snapshot = self.state.producers.snapshot(base, self.state.last_run_time)
                self.state.snapshots_to_save.append(snapshot)
            bounds.limit = todo[number + 1][0] if number + 1 < len(todo) else 1 << 62
            ended = self._scan_one(scanned, bounds, producers_from, todo[number + 1 :])
            segment.end_offset = bounds.offset
        self._apply_scans(scans, expected, flushed_end)

    def _scan_one(
        self, scanned: _ScannedSegment, bounds: ScanCursor, producers_from: int, following: list[ScanStart]
    ) -> bool:
        """Scans one segment. Returns whether the log ends in it, at a torn write that other batches follow."""
        segment, state, index = scanned.segment, self.state, scanned.segment.index
        assert index is not None
        path, epoch, torn = self._path(segment.base_offset), None, False
        for found in scan(
            self.files, path, scanned.start, scanned.size, bounds, payloads=True, unused_from=scanned.unused_from
        ):
            if isinstance(found, DamagedRange):
                torn = self._is_torn(found, path, bounds, [(segment.base_offset, found.until), *following])
                if torn:
                    break
                last = self._damaged_last_batch(found, path, bounds)
                if last is None:
                    index.force_entry_at(found.until)
                    if found.next_offset is not None and found.next_offset > found.first_offset:
                        state.damaged.append((found.first_offset, found.next_offset))
                    continue
                state.damaged.append((last.base_offset, last.next_offset))
                bounds.advance(last)
                found = (found.position, last)
            position, header = found
            index.add(header.base_offset, position, header.size, header.visible_max_timestamp)
            index.add_marker(header, position)
            # A newer epoch in the table may begin at batches whose truncation the disk has lost.
            if header.leader_epoch != epoch or header.leader_epoch < self.leader_epochs.last_epoch:
                epoch = header.leader_epoch
                self.leader_epochs.learn_from_batch(epoch, header.base_offset)
            if header.base_offset >= producers_from:
                state.producers.replay(header)
            scanned.batch_count += 1
            scanned.valid_size = position + header.size
            state.last_run_time = segment.last_run_time = header.run_time
        segment.max_timestamp = index.max_timestamp
        state.scanned_bytes += scanned.used_size - scanned.start
        return torn

    def _is_torn(self, gap: DamagedRange, path: str, bounds: ScanCursor, behind: list[ScanStart]) -> bool:
        """Whether a hole that batches follow is a torn write, and not damage."""
        return (
            gap.next_offset is not None
            and not self._was_flushed(bounds, gap.next_offset, behind)
            and looks_torn(self.files, path, gap.position, gap.until)
        )

    def _damaged_last_batch(self, gap: DamagedRange, path: str, bounds: ScanCursor) -> BatchHeader | None:
        """The header of the log's last batch, if the batch was on disk as a whole and its payload is damaged since."""
        if gap.next_offset is not None:
            return None
        head = read_leniently(self.files, path, gap.position, HEADER_SIZE)
        header = valid_header_at(head, 0, bounds, exact=True)
        if header is None or gap.position + header.size > gap.until:
            return None
        torn = looks_torn(self.files, path, gap.position, gap.position + header.size)
        return None if torn else header

    def _was_flushed(self, bounds: ScanCursor, following: int, behind: list[ScanStart]) -> bool:
        """Whether the batch that is missing in a hole had been flushed.

        Args:
            bounds: what was expected in place of the hole.
            following: the offset at which the log continues, at the first place in `behind`.
        """
        if bounds.offset < self.recorded_end:
            return True
        if self.flushed_below is None:  # flush marks behind a later hole are behind this one, too
            expected = ScanCursor(following, bounds.epoch, bounds.run_time)
            self.flushed_below = flushed_below_hole(self.files, self.folder, behind, expected)
        return bounds.offset < self.flushed_below

    def _apply_scans(self, scans: list[_ScannedSegment], expected: int, flushed_end: int) -> None:
        """Decides where the log ends, notes damage between segments, and truncates what is torn."""
        state = self.state
        holds_end = bool(scans) and scans[0].segment.base_offset <= expected
        default = 0 if holds_end else -1
        last = max((n for n, scanned in enumerate(scans) if scanned.batch_count), default=default)
        self._keep_tail(scans, last, flushed_end)
        end, time = expected, -1
        for scanned in scans[: last + 1]:
            segment = scanned.segment
            if segment.base_offset > end:
                state.damaged.append((end, segment.base_offset))
            end = segment.end_offset
            segment.size = scanned.size
            if scanned.used_size == scanned.valid_size:
                self._truncate_tail(scanned)
            time = segment.last_run_time = max(time, segment.last_run_time)
            state.segments.append(segment)
        lost = end < flushed_end
        if last >= 0 and not lost:
            self._truncate_tail(scans[last])
        if lost:
            state.damaged.append((end, flushed_end))
            end = flushed_end
        for scanned in scans[last + 1 :]:
            state.torn_bytes += scanned.used_size
            if scanned.segment.base_offset == end and (not state.segments or end > state.segments[-1].base_offset):
                if scanned.size:
                    self.files.truncate(self._path(end), 0)
                state.segments.append(Segment(end, end_offset=end, index=self._new_index(end)))
            else:
                for suffix in (*file_names.CACHES, file_names.LOG):
                    durable_file.remove(self.files, file_names.path(self.folder, scanned.segment.base_offset, suffix))
        # A packed segment takes no appends. It is the last segment if a crash has interrupted a truncation.
        is_sealed = lost or last < 0 or state.segments[-1].base_offset in self.packed
        if not state.segments or (is_sealed and state.segments[-1].base_offset < end):
            self.files.write(self._path(end), 0, [])
            state.segments.append(Segment(end, end_offset=end, index=self._new_index(end)))
        for segment, following in pairwise(state.segments):
            segment.end_offset = following.base_offset
        state.segments[-1].end_offset = state.end_offset = end

    def _keep_tail(self, scans: list[_ScannedSegment], last: int, flushed_end: int) -> None:
        """Copies everything behind the log's last batch, which is in the scan with the number `last`."""
        parts = [whole_segment(self.folder, each.segment.base_offset, each.size) for each in scans]
        if last >= 0:
            parts[last] = parts[last]._replace(base_offset=scans[last].segment.end_offset, start=scans[last].valid_size)
        parts = [parts[at] for at in range(max(last, 0), len(scans)) if scans[at].used_size > parts[at].start]
        if not parts:
            return
        is_known_damage = parts[0].base_offset < flushed_end
        is_unexplained = not (self.settings.is_replicated or is_known_damage or self._looks_torn(parts[0]))
        if not is_unexplained and self.unreadable.isdisjoint(part.path for part in parts):
            cut_off.keep(self.files, self.folder, parts)
            return
        folder = set_aside.new_folder(self.files, self.folder, "start")
        for part in parts:
            set_aside.keep(self.files, part, folder)

    def _looks_torn(self, tail: SegmentPart) -> bool:
        """Returns whether a crash explains the tail's first header: it is intact, cut short, or partly unwritten."""
        head = read_leniently(self.files, tail.path, tail.start, HEADER_SIZE)
        if len(head) < HEADER_SIZE or valid_header_at(head, 0, ScanCursor(0), exact=False) is not None:
            return True
        return has_unwritten_blocks(self.files, tail.path, tail.start, tail.start + HEADER_SIZE)

    def _truncate_tail(self, scanned: _ScannedSegment) -> None:
        """Truncates what follows a segment's last batch: a torn write, unused space, or both."""
        segment = scanned.segment
        if segment.size <= scanned.valid_size:
            return
        path = self._path(segment.base_offset)
        if scanned.used_size > scanned.valid_size:
            self.state.torn_bytes += scanned.used_size - scanned.valid_size
            self._cut(segment.base_offset, scanned.valid_size)
        elif not unused_space.give_back(self.files, path, scanned.valid_size):
            segment.filled_size = scanned.size
        segment.size = scanned.valid_size

    def _make_durable(self) -> None:
        """Flushes what was scanned, then saves everything that belongs to it, and the checkpoint last."""
        state, files, folder = self.state, self.files, self.folder
        for segment in state.segments:
            if segment.index is None:
                continue  # sealed before the checkpoint, and on disk
            path = self._path(segment.base_offset)
            if self.fsync_failed and segment.base_offset not in self.packed:
                set_aside.rewrite(files, path, segment.size)  # pages that are not on disk may count as clean
            else:
                durable_file.flush(files, folder, path)
        durable_file.flush_folder(files, folder)
        state.epochs_saved = self._save_if_room(file_names.LEADER_EPOCHS, state.epochs.encode())
        for offset in [offset for offset in state.snapshots if offset > state.end_offset]:
            durable_file.remove(self.files, file_names.path(folder, offset, file_names.PRODUCER_SNAPSHOT))
            state.snapshots.remove(offset)
        bases = {segment.base_offset for segment in state.segments}
        for snapshot in state.snapshots_to_save:
            if (snapshot.has_state or state.snapshots) and snapshot.offset in bases:
                name = file_names.name(snapshot.offset, file_names.PRODUCER_SNAPSHOT)
                if self._save_if_room(name, snapshot.encode()) and snapshot.offset not in state.snapshots:
                    state.snapshots.append(snapshot.offset)
        self._save_snapshot()
        for segment in state.segments:
            if segment.index is not None:
                save_index(files, folder, segment.index)
        self.is_checkpoint_saved = self._save_checkpoint(clean=False)
        state.checkpoint_offset = state.end_offset if self.is_checkpoint_saved else -1
        if not self.is_checkpoint_saved:
            self.deleted_segments.clear()  # with the old checkpoint, the next recovery needs their headers again
        elif self.fsync_failed:
            durable_file.remove(self.files, f"{folder}/{file_names.FSYNC_FAILED}")
            durable_file.flush_folder(files, folder)

    # Producers, checkpoint and indexes ---

    def _restore_producers(self, known: Checkpoint, offset: int) -> None:
        """Restores the producers' state at an offset up to the checkpoint's recovery point."""
        state, is_exact = self.state, offset == known.recovery_point
        if is_exact and known.producer_snapshot == -1:
            state.producers.restore(ProducerSnapshot(offset, known.last_run_time, {}))
            return
        snapshot = load_producer_snapshot(self.files, self.folder, known.producer_snapshot) if is_exact else None
        if snapshot is not None:
            state.producers.restore(snapshot)
            state.producers.last_run_time, state.producers.written_offset = known.last_run_time, offset
            state.snapshot = snapshot.offset
            return
        self._rebuild_producers(offset, known.restore_segments())

    def _rebuild_producers(self, offset: int, segments: list[Segment] | None = None) -> None:
        state = self.state
        rebuilt = rebuild_producers(
            self.files, self.folder, segments or state.segments, state.snapshots, offset,
            self.settings.producer_expiry,
        )  # fmt: skip
        state.producers = rebuilt.producers
        state.snapshot = rebuilt.snapshot
        state.damaged = merge_ranges([*state.damaged, *rebuilt.damaged], state.start_offset)

    def _save_snapshot(self) -> None:
        state = self.state
        snapshot = state.producers.snapshot(state.end_offset, state.last_run_time)
        if not snapshot.has_state:
            state.snapshot = -1
            return
        state.snapshot = UNSAVED
        name = file_names.name(state.end_offset, file_names.PRODUCER_SNAPSHOT)
        if self._save_if_room(name, snapshot.encode()):
            state.snapshot = state.end_offset
            if state.end_offset not in state.snapshots:
                state.snapshots.append(state.end_offset)

    def _save_checkpoint(self, *, clean: bool) -> bool:
        state = self.state
        self._note_packed_sizes()
        checkpoint = Checkpoint(
            clean, state.start_offset, state.end_offset, state.last_run_time, state.snapshot,
            describe_segments(state.segments), state.damaged, removed_until=self._removed_until(),
        )  # fmt: skip
        return self._save_if_room(file_names.CHECKPOINT, checkpoint.encode())

    def _removed_until(self) -> int | None:
        """Returns the checkpoint's time of the removed records, unless more records are gone than it knows of."""
        known = self.checkpoint
        return known.removed_until if known is not None and known.start_offset == self.state.start_offset else None

    def _save_if_room(self, name: str, data: bytes) -> bool:
        """Saves a file if possible: a log can be opened and read on a full disk, too."""
        return durable_file.save_if_room(self.files, self.folder, name, data)

    def _index_until(self, segment: Segment, position: int) -> Index:
        """A segment's index up to a position, from its file or from its headers."""
        if not position:
            return self._new_index(segment.base_offset)
        if (segment.base_offset, position) in self.loaded_indexes:
            return self.loaded_indexes.pop((segment.base_offset, position))
        return load_or_build_index(self.files, self.folder, segment, position, self.settings.index_interval)

    def _new_index(self, base: int) -> Index:
        return Index(base, self.settings.index_interval)

    def _prepare_active(self, segment: Segment) -> None:
        if segment.index is None:
            segment.index = self._index_until(segment, segment.size)
        if segment.size:
            head = read_leniently(self.files, self._path(segment.base_offset), 0, HEADER_SIZE)
            header = valid_header_at(head, 0, ScanCursor(segment.base_offset), exact=True)
            segment.first_run_time = segment.last_run_time if header is None else header.run_time

    def _path(self, base: int) -> str:
        return file_names.path(self.folder, base, file_names.LOG)
