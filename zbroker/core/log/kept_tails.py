"""Keeps what a damaged replica truncates, until its log has these records again.

A follower repairs damage by cutting its log before it, and copying the rest from the leader. That cuts off intact
records too. The leader may have damage there that nobody has found yet, so the follower would destroy the only intact
copy. It therefore first saves what it cuts off as a *kept tail*: a folder `END.kept` of segment files in the log's
folder, of which the offsets below END count.

For example, both logs end at 100. Offset 10 is damaged here, and 50 at the leader. The follower keeps 10 to 99
(`KeepTail`), truncates to 10, and copies 10 to 49 from the leader. The leader cannot deliver 50, so the follower goes
on from its kept tail (`ReadTails`).

In the end the tail is deleted, or moved to `set_aside` if it may have acknowledged records that the log still lacks
(`ReleaseTails`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, ClassVar

from zbroker.core.log import file_names, os_errors, set_aside
from zbroker.core.log.cleaner.state import CleanerState
from zbroker.core.log.damage import merge_ranges
from zbroker.core.log.files import Files
from zbroker.core.log.leader_epochs import LeaderEpochs
from zbroker.core.log.lost_offsets import LostOffsets
from zbroker.core.log.packs.file import Block, PackedFile
from zbroker.core.log.packs.view import view_of
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, read_leniently, scan_file
from zbroker.core.log.segment_copies import copy_part, parts_beyond, uncopied_parts
from zbroker.core.log.storage import DiskEvidence, StorageRequest
from zbroker.errors import DiskFull
from zbroker.protocol.batch import BatchHeader, Buffer, iter_batches, payload_intact

READ_BYTES = 4 << 20
"""One `ReadTails` stops after about so many bytes, which it holds in memory."""
ALL_EPOCHS = 1 << 62
"""As `ReleaseTails.below_epoch`: a missing batch of any epoch may have been committed."""


class KeepTail(StorageRequest):
    """Copies the batches from an offset on to the tail with this end, and flushes them. The log does not change.

    Attributes:
        room: the free disk space without which nothing is written. A repair that runs out of room fills the disk.
    """

    token: Any
    offset: int
    end: int
    segments: list[Segment]
    room: int

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> None:
        """Raises `DiskFull` or `LimitReached` if there is no room. The detail `lacking` may say how many bytes."""
        folder = file_names.path(self.owner, self.end, file_names.KEPT_TAIL)
        with os_errors.raising_limits(folder):
            if (lacking := self.room - files.free_space()) > 0:
                raise DiskFull(f"the disk has no room for the repair of {self.owner}", lacking=lacking)
            is_new = not files.list(folder)
            try:
                parts = parts_beyond(files, self.owner, self.segments, self.offset)
                for part in uncopied_parts(files, parts, folder):
                    copy_part(files, part, folder)
            except OSError:
                if is_new:
                    files.remove_folder(folder)  # half a copy would keep the disk full
                raise


class ReadTails(StorageRequest):
    """Reads intact batches of one epoch that continue a log at `offset`, and begin below `limit`.

    Attributes:
        compacted_below: from this offset on, a batch is not used if compaction has changed it or left a gap before it.
    """

    token: Any
    ends: list[int]
    offset: int
    limit: int
    epoch: int
    compacted_below: int = 0

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> tuple[list[tuple[Buffer, BatchHeader]], int]:
        """Returns the batches with their headers. If there are none, also the next offset at which there are some."""
        batches: list[tuple[Buffer, BatchHeader]] = []
        offset = self.offset
        next_intact = self.limit
        size = 0
        with os_errors.raising_limits(self.owner):
            for end in self.ends:
                for path, position, gap_start, header in _iter_headers(files, self.owner, end, self._first_block):
                    if offset >= self.limit or size >= READ_BYTES:
                        return batches, next_intact
                    begin = max(offset, gap_start)
                    if (begin > offset and (batches or begin >= next_intact)) or not self._is_next(header, begin):
                        continue
                    data = read_leniently(files, path, position, header.size)
                    if not payload_intact(data, 0, header):
                        continue
                    if begin > offset:
                        next_intact = begin
                        continue
                    batches.append((data, header))
                    offset = header.next_offset
                    size += header.size
        return batches, next_intact

    def _first_block(self, packed: PackedFile) -> Block | None:
        return next(packed.blocks(offset=self.offset), None)

    def _is_next(self, header: BatchHeader, offset: int) -> bool:
        if header.is_compacted and offset >= self.compacted_below:
            return False
        return header.continues(offset) and header.base_offset < self.limit and header.leader_epoch == self.epoch


class ReleaseTails(StorageRequest):
    """Sets the tails aside that may have acknowledged records which the log lacks, and deletes the other tails.

    Attributes:
        offsets: the offsets that the log has.
        epochs: the log's epoch table.
        lost: the offsets before the log's start that were not deleted.
        below_epoch: a missing batch of this or a later epoch is known not to have been committed.
        damaged: the offsets that the log has skipped, or cannot read.
    """

    ends: list[int]
    offsets: range
    epochs: LeaderEpochs
    lost: LostOffsets | None
    below_epoch: int
    damaged: list[tuple[int, int]]

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> None:
        """Raises `DiskFull` or `LimitReached` if it has to be repeated."""
        with os_errors.raising_limits(self.owner):
            for end in self.ends:
                folder = file_names.path(self.owner, end, file_names.KEPT_TAIL)
                batches = _iter_headers(files, self.owner, end, self._first_block)
                if any(self._is_needed(files, path, position, header) for path, position, _, header in batches):
                    target = set_aside.new_folder(files, self.owner, "damaged")
                    files.make_folder(set_aside.FOLDER)
                    files.flush_folder("")
                    files.rename(folder, target)
                    files.flush_folder(set_aside.FOLDER)
                else:
                    files.remove_folder(folder)
            files.flush_folder(self.owner)

    def _first_block(self, packed: PackedFile) -> Block | None:
        """Returns the first block that may have a missing batch. A pack's header answers for all its batches."""
        for block in packed.blocks():
            try:
                (body,) = packed.read_bodies([block])
            except OSError:
                return block
            if not all(self._is_accounted_for(header) for _, header in iter_batches(body or b"")):
                return block
        return None

    def _is_accounted_for(self, header: BatchHeader) -> bool:
        """Returns whether all offsets of a batch or pack are in the log with their epoch, or all were deleted."""
        if header.next_offset <= self.offsets.start:
            return self.lost is None
        if self._is_damaged(header):
            return False
        ends = (header.base_offset, header.next_offset - 1)
        return all(offset in self.offsets and self.epochs.epoch_at(offset) == header.leader_epoch for offset in ends)

    def _is_damaged(self, header: BatchHeader) -> bool:
        return bool(merge_ranges(self.damaged, header.base_offset, header.next_offset))

    def _is_needed(self, files: Files, path: str, position: int, header: BatchHeader) -> bool:
        """Returns whether the log lacks a kept batch, or has it damaged while it is intact here."""
        if self._is_damaged(header):
            return payload_intact(read_leniently(files, path, position, header.size), 0, header)
        return self._is_missing(header)

    def _is_missing(self, header: BatchHeader) -> bool:
        last = header.next_offset - 1
        if last < self.offsets.start:
            return self.lost is not None and any(loss.first <= last < loss.behind for loss in self.lost.unpack())
        is_in_log = last in self.offsets and self.epochs.epoch_at(last) == header.leader_epoch
        return not is_in_log and header.leader_epoch < self.below_epoch


def _iter_headers(
    files: Files, log_folder: str, end: int, first_block: Callable[[PackedFile], Block | None]
) -> Iterator[tuple[str, int, int, BatchHeader]]:
    """Yields the path, position, gap start and header of each batch that a tail answers for.

    Only compaction, and no damage, has removed the offsets between the gap start and the batch.

    Args:
        first_block: returns where to begin in a packed file, or None to skip it. Rebuilding a long tail takes minutes.
    """
    folder = file_names.path(log_folder, end, file_names.KEPT_TAIL)
    for base in file_names.offsets(files.list(folder), file_names.LOG):
        path = file_names.path(folder, base, file_names.LOG)
        start, offset = 0, base
        packed = view_of(files).packed(path)
        if packed is not None and not packed.is_unreadable:
            if (block := first_block(packed)) is None:
                continue
            start, offset, _ = block.start
        gap_start: int | None = offset
        for found in scan_file(files, path, start, ScanCursor(offset), payloads=False):
            if isinstance(found, DamagedRange):
                gap_start = None
                continue
            position, header = found
            if header.base_offset < end:
                yield path, position, header.base_offset if gap_start is None else gap_start, header
            gap_start = header.next_offset


class KeptTails:
    """What a log knows of its kept tails.

    Attributes:
        ends: the end offset of each tail, in order.
        batches: the result of the last `ReadTails`, until the follower takes it.
        next_intact: if that request has found no batches, the next offset at which it would find some, or its limit.
    """

    def __init__(self) -> None:
        self.ends: list[int] = []
        self.batches: list[tuple[Buffer, BatchHeader]] = []
        self.next_intact = 0
        self._compaction: dict[int, tuple[int, int]] = {}
        """`compacted_below` and `tombstones_removed_below` of the tails that were made since the start, by end."""

    def add(self, end: int, state: CleanerState) -> None:
        """Notes a new tail, and how far its log was compacted."""
        known = {each: self._compaction[each] for each in self.ends if each in self._compaction}
        if end in known or end not in self.ends:
            compacted, removed = known.get(end, (0, 0))
            known[end] = (max(compacted, state.compacted_below), max(removed, state.tombstones_removed_below))
        self._compaction = known
        self.ends = sorted({*self.ends, end})

    def usable_compacted_below(self, offset: int) -> int:
        """Returns how far the tails are compacted, or 0 if their compacted batches must not continue a log at `offset`.

        If a tail may lack a later tombstone, the log could keep the value that this tombstone has deleted.
        """
        known = self._compaction.values()
        if len(known) < len(self.ends) or any(removed > offset for _, removed in known):
            return 0
        return max((compacted for compacted, _ in known), default=0)
