"""Decides when a log is flushed or gets a checkpoint, makes these requests, and tracks what is on disk after them.

It owns the list of unflushed segments, the list of *producer snapshots* (files with the producers' state at an offset),
and what is known of the checkpoint on disk. The log decides when to submit the requests.

A flush is due as the topic's `fsync` says, or when much is unflushed. A flush may be *deferred* even with `fsync:
always`: a follower that catches up appends batches that are committed already, so nobody waits for them.

After a crash, recovery scans everything behind the checkpoint. A checkpoint writes several files, so it is worth saving
only if it spares enough of that scan. A busy log therefore saves one after some megabytes. A log that takes few records
saves one only for other reasons, such as a new segment or its closing. `checkpoint_scheduler` looks after such logs,
and records their ends in the node's file `flushed-ends`, by which recovery notices that a log has lost its end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import repeat

import msgspec

from zbroker.core.log.checkpoint import Checkpoint, describe_segments
from zbroker.core.log.damage import merge_ranges
from zbroker.core.log.derived_state import SnapshotSource
from zbroker.core.log.index import Index
from zbroker.core.log.leader_epochs import LeaderEpochs
from zbroker.core.log.log_view import LogView
from zbroker.core.log.lost_offsets import LostOffsets, with_loss
from zbroker.core.log.producer_state import ProducerSnapshot
from zbroker.core.log.recovery import RecoveredLog
from zbroker.core.log.segment import Segment
from zbroker.core.log.skipped_damage import SkipDamage
from zbroker.core.log.tail import PendingWrite
from zbroker.core.log.write_requests import Maintenance, Purpose, Truncate, TruncationResult

UNFLUSHED_MAX = 16 << 20
"""Unflushed bytes after which a flush runs beside the writes, so that rolling a segment finds little left to flush."""
DEFERRED_FLUSH_BYTES = 512 << 10
"""Unflushed bytes after which batches with a deferred flush are flushed: few enough to delay other flushes little."""
DEFERRED_MAX = 2 * DEFERRED_FLUSH_BYTES
"""Most bytes with a deferred flush that are written during another flush, so that they do not pile up."""
DEFERRED_FLUSH_MS = 1000
"""How long a flush is deferred at most, ms."""
CHECKPOINT_BYTES = 64 << 20
CHECKPOINT_BATCHES = 50_000
"""Bytes, or batches, after which a checkpoint is due whatever the time: a restart scans what follows the checkpoint."""
CHECKPOINT_SOON_BYTES = 4 << 20
"""Bytes after which a checkpoint is due once `checkpoint_interval` has passed."""
BATCH_COST = 1024
"""Recovery takes as long for a batch as for so many bytes."""
CHECKPOINT_COST = 256 << 10
"""The least scan, in bytes, that is worth a checkpoint. It takes about as long as opening a log after a crash does."""
PRODUCER_COST = 512
"""What each producer adds to that, since a checkpoint writes all producers anew, and recovery reads them all."""


class Checkpointer:
    """The flushes and checkpoints of one log.

    Attributes:
        is_due: a checkpoint is due, however little was written since the last one.
        is_flush_due: a flush is due, however recent the last flush is.
        ids: gives each checkpoint its id.
        record_end_soon: given the log's folder, asks `checkpoint_scheduler` to save the log's end without delay.
        checkpoint_id: the id of the checkpoint on disk, 0 if it has none or that is not known.
        defers_flush: nobody waits for the newest batch to be flushed.
        is_marked_in_use: the checkpoint on disk says that the log is in use, not closed.
        sealed_below: base offset of the last segment that the checkpoint on disk names: it knows all sealed ones below.
        snapshots: offsets of the producer snapshots on disk.
        is_lazy: the log gets its folder with its first checkpoint, and has to be in the `inventory` from then on.
        has_files: the log has its folder. Until then it is empty, and its epochs are only in memory.
    """

    def __init__(self, log: LogView) -> None:
        self._log = log
        self._has_unsaved_loss = False
        self.is_due = self.defers_flush = self.is_marked_in_use = False
        self.is_flush_due = False
        self.ids: Iterator[int] = repeat(0)
        self.record_end_soon: Callable[[str], None] = lambda _: None
        self.checkpoint_id = 0
        self.sealed_below = -1
        self.snapshots: list[int] = []
        self.is_lazy = False
        self.has_files = False
        self._is_listed = False
        self._saved_damage: list[tuple[int, int]] = []
        self._unflushed: dict[int, int] = {}
        """The sizes of the segments that have unflushed bytes, by base offset."""
        self._flushed_sizes: dict[int, int] = {}
        """Where the unflushed bytes of these segments begin."""
        self._unflushed_bytes = 0
        self._files_created = self._names_flushed = 0
        self._flushed_at = self._checkpoint_at = 0
        self._recorded_offset = -1
        """Below it, the checkpoint or `flushed_ends` may say that the log is on disk; -1 if that is not known."""
        self._snapshot = self._snapshot_changes = -1
        self._unsaved_snapshots: list[ProducerSnapshot] = []
        self._bytes_since = self._batches_since = 0

    def on_recovered(self, found: RecoveredLog) -> None:
        """Takes over what recovery left on disk."""
        self.snapshots, self._snapshot = sorted(found.snapshots), found.snapshot
        self._snapshot_changes = self._log.producers.changes if found.snapshot >= -1 else -1
        self.is_marked_in_use, self._recorded_offset = found.in_use, found.checkpoint_offset
        self.has_files = found.has_files
        self._is_listed = found.is_listed
        self._list_before_next_write()

    @property
    def lacks_entry(self) -> bool:
        """Whether the next checkpoint has to add the log to the `inventory`."""
        return self.is_lazy and not self._is_listed

    def _list_before_next_write(self) -> None:
        """Lets a checkpoint add the log's entry, if that is missing. Everything that is written has to be on disk."""
        if self.lacks_entry:
            self.is_marked_in_use = False
            self.is_due = self.has_files

    # What is written ---

    def on_segment_created(self, segment: Segment, *, flushed: bool) -> None:
        """A segment's file has been created. The segment is not in `log.segments` yet."""
        log = self._log
        snapshot = log.producers.snapshot(segment.base_offset, log.written_run_time)
        if snapshot.has_state or self.snapshots or self._unsaved_snapshots:
            self._unsaved_snapshots.append(snapshot)  # an empty one, too, if there were producers before
        if log.segments or (flushed and self.needs_checkpoint):
            self.is_due = True
        elif flushed:  # so far, nothing would show after a crash that the first segment's file was lost
            self.record_end_soon(log.folder)
        self._files_created += 1

    def on_written(self, segment: Segment, write: PendingWrite, *, flushed: bool) -> None:
        """Counts a write that is in its segment's file; `flushed`: it is on disk, and so is everything before it."""
        self._bytes_since += write.size
        self._batches_since += write.batch_count
        if flushed:
            self._on_all_flushed()
        else:
            self._flushed_sizes.setdefault(segment.base_offset, write.position)
            self._unflushed[segment.base_offset] = segment.size
            self._unflushed_bytes += write.size

    def _on_all_flushed(self) -> None:
        self._unflushed.clear()
        self._flushed_sizes.clear()
        self._unflushed_bytes = 0
        self._names_flushed = self._files_created

    @property
    def has_unflushed_names(self) -> bool:
        """Whether segments were created since the folder was flushed."""
        return self._files_created != self._names_flushed

    @property
    def is_behind(self) -> bool:
        """Whether so much is unflushed that writes with a deferred flush wait for the flush that is under way."""
        return self._unflushed_bytes >= DEFERRED_MAX

    def segments_to_flush(self, last: int) -> list[int]:
        """Base offsets of the segments that a write to the last one has to flush, in order."""
        if not self._unflushed:
            return [last]
        return [*(base for base in self._unflushed if base != last), last]

    # What a restart would find ---

    @property
    def scan_cost(self) -> int:
        """How much work a restart would have behind the checkpoint, counted in bytes."""
        return self._bytes_since + BATCH_COST * self._batches_since

    @property
    def is_worthwhile(self) -> bool:
        """Whether a checkpoint would spare a restart more than it costs."""
        return self.scan_cost >= CHECKPOINT_COST + PRODUCER_COST * len(self._log.producers)

    def has_unrecorded(self, end: int) -> bool:
        """Returns whether there are batches below an offset whose loss recovery would not notice."""
        return self._bytes_since > 0 and end > self._recorded_offset

    @property
    def needs_checkpoint(self) -> bool:
        """Whether an entry in `flushed_ends` will not do: the checkpoint has no id, or lacks damage that was found."""
        log = self._log
        return not self.checkpoint_id or merge_ranges(log.damaged, log.start_offset) != self._saved_damage

    def on_end_recorded(self, offset: int) -> None:
        """Notes an offset that is going into `flushed_ends`. A truncation below it has to replace the checkpoint."""
        self._recorded_offset = offset

    # When ---

    def next_purpose(self, now: int, *, is_writing: bool) -> Purpose | None:
        """What is due now: a checkpoint, a flush or nothing.

        Args:
            now: monotonic, ms.
            is_writing: a write is under way.
        """
        has_much = self._bytes_since >= CHECKPOINT_SOON_BYTES or self._batches_since >= CHECKPOINT_BATCHES
        if not self._bytes_since and not self.is_due:
            self._checkpoint_at = now
        elif self.is_due or (has_much and self._is_checkpoint_due(now)):
            return "checkpoint"
        if not self._unflushed:
            self._flushed_at = now
            self.is_flush_due = False
            return None
        if self.is_flush_due:
            return "flush"
        fsync = self._log.settings.fsync
        if fsync == "always" and not self.defers_flush:
            is_flush_due, enough = not is_writing, UNFLUSHED_MAX
        else:
            is_flush_due = fsync != "never" and now >= self._next_flush
            enough = DEFERRED_FLUSH_BYTES if fsync == "always" else UNFLUSHED_MAX
        return "flush" if is_flush_due or self._unflushed_bytes >= enough else None

    @property
    def next_due(self) -> int | None:
        """When the next flush or checkpoint of an idle log is due, monotonic ms; None where none is."""
        if self._log.settings.fsync == "never":
            return None
        flush = self._next_flush if self._unflushed else None
        if self._bytes_since < CHECKPOINT_SOON_BYTES or not self.is_worthwhile:
            return flush
        return self._next_checkpoint if flush is None else min(flush, self._next_checkpoint)

    def _is_checkpoint_due(self, now: int) -> bool:
        if self._bytes_since >= CHECKPOINT_BYTES or self._batches_since >= CHECKPOINT_BATCHES:
            return self.is_worthwhile
        if self._bytes_since < CHECKPOINT_SOON_BYTES or self._log.settings.fsync == "never":
            return False
        return now >= self._next_checkpoint and self.is_worthwhile

    @property
    def _next_checkpoint(self) -> int:
        return self._checkpoint_at + self._log.settings.checkpoint_interval

    @property
    def _next_flush(self) -> int:
        """When written batches are flushed at the latest, if no write is under way."""
        settings = self._log.settings
        if settings.fsync == "always":
            return self._flushed_at + (DEFERRED_FLUSH_MS if self.defers_flush else 0)
        due = self._flushed_at + settings.fsync_interval
        if settings.shares_flushes:
            due -= due % settings.fsync_interval  # the same moment for all logs
        return due

    # Flushes and checkpoints ---

    def make_request(self, purpose: Purpose, now: int) -> Maintenance:
        """Makes a request that flushes everything that is written by now."""
        log = self._log
        self._flushed_at = now
        self._unflushed_bytes = 0
        self.is_flush_due = False
        return Maintenance(
            owner=log.folder, lane="flush", purpose=purpose, offset=log.written_offset,
            flush=list(self._unflushed.items()), flush_folder=self.has_unflushed_names, creations=self._files_created,
            size=self._size_to_share if purpose == "flush" else 0,
        )  # fmt: skip

    @property
    def _size_to_share(self) -> int:
        """The unflushed bytes, if the journal may flush them together with those of other logs; else 0."""
        if not self._log.settings.shares_flushes or len(self._unflushed) != 1 or self.has_unflushed_names:
            return 0
        ((base, size),) = self._unflushed.items()
        return size - self._flushed_sizes[base]

    def record_loss(self, new: LostOffsets) -> None:
        """Notes a loss in the log, and has it saved with a checkpoint."""
        lost = with_loss(self._log.lost, new)
        if lost != self._log.lost:
            self._log.lost = lost
            self._has_unsaved_loss = True
            self._log.request_checkpoint()

    def add_checkpoint(self, request: Maintenance, start_offset: int, now: int) -> None:
        """Adds a checkpoint to the request, with `start_offset` as the log start offset."""
        log = self._log
        segments = [segment for segment in log.segments if segment.base_offset not in request.deleted_segments]
        request.creates_folder = not self.has_files
        request.adds_entry = self.lacks_entry
        request.lost = log.lost if self._has_unsaved_loss else None
        request.snapshots = list(self._unsaved_snapshots)
        changes, newest = log.producers.changes, self._snapshot
        if changes != self._snapshot_changes:
            snapshot = log.producers.snapshot(log.written_offset, log.written_run_time)
            newest = log.written_offset if snapshot.has_state else -1
            request.snapshots += [snapshot] if snapshot.has_state else []
        request.changes = changes if log.written_offset == log.end_offset else -1
        request.first_snapshot = self._first_snapshot_source(request)
        kept = {newest, *self.snapshots[-2:], *self._bases_worth_a_snapshot(segments)}
        request.obsolete_snapshots = [offset for offset in self.snapshots if offset not in kept]
        request.indexes = [_written_index(s, s.index) for s in segments if s.index and s.indexed_size < s.size]
        request.checkpoint = Checkpoint(
            request.purpose == "close", start_offset, log.written_offset, log.written_run_time, newest,
            describe_segments(segments), merge_ranges(log.damaged, start_offset), next(self.ids), log.removed_until,
        )  # fmt: skip
        self._bytes_since = self._batches_since = 0
        self.is_due = False
        self._checkpoint_at = now

    def _bases_worth_a_snapshot(self, segments: list[Segment]) -> list[int]:
        """Returns the base offsets at which producer snapshots stay.

        A truncation rebuilds the producers' state from the last snapshot before it, and rarely reaches beyond two
        segments. An older snapshot only spares it a scan, so it stays only if it is small beside its segment. The
        first segment's snapshot has the producers whose batches are deleted.
        """
        size_min = PRODUCER_COST * len(self._log.producers)
        large = [segment for segment in segments if segment.size >= size_min]
        return [segment.base_offset for segment in (*segments[:1], *large, *segments[-2:])]

    def _first_snapshot_source(self, request: Maintenance) -> SnapshotSource | None:
        """Returns how to rebuild the snapshot behind the segments that a request deletes. It may not be on disk."""
        log = self._log
        deleted = log.segments[: len(request.deleted_segments)]
        if not deleted or not self.snapshots:
            return None
        offset = deleted[-1].end_offset
        if any(snapshot.offset == offset for snapshot in request.snapshots):
            return None
        return SnapshotSource(offset, deleted, list(self.snapshots), log.settings.producer_expiry)

    def on_flushed(self, request: Maintenance) -> None:
        """Everything that the request was to flush is on disk."""
        self._names_flushed = max(self._names_flushed, request.creations)
        for base, size in request.flush:
            if self._unflushed.get(base) == size:
                del self._unflushed[base], self._flushed_sizes[base]
            elif base in self._unflushed:
                self._flushed_sizes[base] = max(self._flushed_sizes[base], size)

    def on_checkpoint_saved(self, request: Maintenance) -> None:
        """The request's checkpoint is on disk now."""
        if request.is_loss_saved and request.lost is self._log.lost:
            self._has_unsaved_loss = False
        checkpoint = request.checkpoint
        assert checkpoint is not None
        self.is_marked_in_use, self._recorded_offset = True, checkpoint.recovery_point
        self.has_files = True
        self._is_listed = self._is_listed or request.adds_entry
        self.checkpoint_id = checkpoint.id
        self._saved_damage = checkpoint.damaged
        self.sealed_below = checkpoint.segments[-1].base_offset if checkpoint.segments else -1
        self._snapshot, self._snapshot_changes = checkpoint.producer_snapshot, request.changes
        saved = {snapshot.offset for snapshot in request.snapshots}
        self.snapshots = sorted({*self.snapshots, *saved} - {*request.obsolete_snapshots})
        self._unsaved_snapshots = [snapshot for snapshot in self._unsaved_snapshots if snapshot.offset not in saved]
        covered = {index.base: index.covered for index in request.indexes}
        for segment in self._log.segments:
            segment.indexed_size = covered.get(segment.base_offset, segment.indexed_size)

    def on_checkpoint_refused(self, request: Maintenance) -> None:
        """A limit kept the new checkpoint from being saved. Its producer snapshots may be on disk all the same."""
        self._recorded_offset = -1
        self.checkpoint_id = 0
        self.snapshots = sorted({*self.snapshots, *(snapshot.offset for snapshot in request.snapshots)})

    # Truncation ---

    def make_truncation(self, token: object, offset: int, epochs: LeaderEpochs, *, epochs_saved: bool) -> Truncate:
        """Makes a request that truncates the log at an offset."""
        log = self._log
        segments = [msgspec.structs.replace(segment, index=None, indexed_size=0) for segment in log.segments]
        if segments and segments[-1].base_offset <= offset:  # the last segment stays: its index helps to find the place
            last = log.segments[-1]
            segments[-1].index = None if last.index is None else last.index.copy()
            segments[-1].indexed_size = last.indexed_size
        return Truncate(
            owner=log.folder, lane="write", token=token, offset=min(offset, log.written_offset),
            flush=list(self._unflushed), flush_folder=self.has_unflushed_names,
            checkpoint=self._describe_log(), checkpointed=self._recorded_offset if self.is_marked_in_use else -1,
            segments=segments, snapshots=list(self.snapshots), entries=list(epochs.entries), epochs_saved=epochs_saved,
            exact_from=log.producers.rollback_limit, settings=log.settings, has_files=self.has_files,
        )  # fmt: skip

    def make_skip(self, token: object, offset: int, epochs: LeaderEpochs) -> SkipDamage:
        """Makes a request that continues the log at an offset beyond its end."""
        log = self._log
        return SkipDamage(
            owner=log.folder, lane="write", token=token, offset=offset, checkpoint=self._describe_log(),
            segments=[msgspec.structs.replace(segment, index=None) for segment in log.segments],
            flush=list(self._unflushed), epochs=epochs, snapshots=list(self.snapshots),
            index_interval=log.settings.index_interval,
        )  # fmt: skip

    def _describe_log(self) -> Checkpoint:
        """Returns a checkpoint of all that is written, as if it were flushed."""
        log = self._log
        return Checkpoint(
            False, log.start_offset, log.written_offset, log.written_run_time, -1,
            describe_segments(log.segments), list(log.damaged), removed_until=log.removed_until,
        )  # fmt: skip

    def on_truncated(self, result: TruncationResult) -> None:
        """Takes over what a truncation left on disk."""
        self.snapshots, self._snapshot_changes = result.snapshots, -1
        self._unsaved_snapshots = [each for each in self._unsaved_snapshots if each.offset <= result.end_offset]
        self.is_marked_in_use, self._recorded_offset = True, result.checkpoint_offset
        self.checkpoint_id = 0
        self.sealed_below = -1
        self._on_all_flushed()
        self.has_files = self.has_files or result.cleaner_state is not None or bool(result.segments)
        self._list_before_next_write()


def _written_index(segment: Segment, index: Index) -> Index:
    """A copy of a segment's index without the batches that are not written yet."""
    copy = index.copy()
    copy.truncate(segment.size, segment.max_timestamp)
    return copy
