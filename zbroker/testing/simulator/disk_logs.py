"""Tracks which batches each disk of a simulated cluster really has, independently of what its node believes.

A `DiskLog` lists the batches of one log on one disk, and how far they are written and flushed. It is brought up to date
after each request that runs on the disk. After a crash it is read from the files, once recovery has mended them.

Checks need this to judge a node: whether an acknowledged batch was flushed, whether replicas are equal, and whether a
recovery has found all that was flushed before the crash. A loss is not a bug if the test has caused it, for example by
damaging a file. So flags such as `is_suspect` record which losses are excused. In the code, a `DiskLog` is called a
*copy*.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.erasing.rewriting import SwapRewritten
from zbroker.core.log.files import Files
from zbroker.core.log.leader_epochs import MAGIC, decode
from zbroker.core.log.packs.requests import ExchangePacked
from zbroker.core.log.packs.view import PackedFiles
from zbroker.core.log.recovery import RecoveredLog
from zbroker.core.log.segment import ScanCursor, scan_file
from zbroker.core.log.skipped_damage import SkipDamage
from zbroker.core.log.storage import Completion
from zbroker.core.log.write_requests import (
    DeleteFolder,
    Maintenance,
    Recover,
    SaveCleanerState,
    Truncate,
    TruncateFully,
    TruncationResult,
    Write,
)
from zbroker.protocol.batch import BatchHeader, Buffer, read_header


class StoredBatch(NamedTuple):
    """Identifies a batch by its offsets, its epoch, and a checksum of its header, payload and stamp."""

    base: int
    next: int
    epoch: int
    crc: int
    compacted: bool = False
    transactional: bool = False

    def __str__(self) -> str:
        return f"offsets {self.base} to {self.next - 1} of epoch {self.epoch} (checksum {self.crc:08x})"


class DiskLog:
    """One log on one disk.

    Attributes:
        batches: what is in its files, in order.
        start: log start offset.
        written: all below it is in the files. `flushed`: all below it is on the disk.
        flushed_before: how far it was flushed before the last recovery, which has to find all of that.
        compacted_below: below this offset it may be compacted, and need not equal other replicas.
        epoch: newest leader epoch in the epoch file on the disk.
        has_files: recovery found files, or epochs or batches were written since. Until then, epochs are in memory.
        has_lost_folder: a test removed its folder with records in it, and no recovery has been checked since.
        is_exact: the files are as this object says. False from a power failure or a failed write to the next recovery.
        is_suspect: flushed records may be missing, after damage or a failed flush.
        is_damaged_on_purpose: a test damaged it, and the node may not have noticed yet.
        may_have_holes: its disk has lost confirmed writes since the last recovery.
        last_cut: the batches that the last truncation has removed.
        damaged: ranges of offsets that the last recovery found unreadable.
        unexplained: those that it was the first to find although only power failures had happened.
        changes: grows with each change.
        last_write: the batches that the last write has added.
    """

    __slots__ = (
        "batches",
        "changes",
        "compacted_below",
        "damaged",
        "epoch",
        "flushed",
        "flushed_before",
        "folder",
        "has_files",
        "has_lost_folder",
        "is_damaged_on_purpose",
        "is_exact",
        "is_suspect",
        "last_cut",
        "last_write",
        "may_have_holes",
        "start",
        "unexplained",
        "written",
    )  # fmt: skip

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.batches: list[StoredBatch] = []
        self.start = self.written = self.flushed = self.flushed_before = self.compacted_below = 0
        self.epoch = -1
        self.has_files = False
        self.has_lost_folder = False
        self.is_exact = False
        self.is_suspect = False
        self.is_damaged_on_purpose = False
        self.may_have_holes = False
        self.last_cut: list[StoredBatch] = []
        self.damaged: list[tuple[int, int]] = []
        self.unexplained: list[tuple[int, int]] = []
        self.changes = 0
        self.last_write: list[bytes] = []

    def batches_between(self, first: int, end: int) -> list[StoredBatch]:
        """The batches that begin within a range of offsets."""
        at = bisect_left(self.batches, first, key=_base)
        behind = bisect_left(self.batches, end, lo=at, key=_base)
        return self.batches[at:behind]

    @property
    def comparable_from(self) -> int:
        """The offset from which on it has every batch as it was written."""
        return max(self.start, self.compacted_below)

    def truncate(self, end: int) -> None:
        """Drops everything from an offset on."""
        while self.batches and self.batches[-1].next > end:
            self.batches.pop()
        self.written = min(self.written, end)
        self.flushed = min(self.flushed, end)


def _base(batch: StoredBatch) -> int:
    return batch.base


class DiskLogs:
    """All logs on one disk."""

    def __init__(self, files: Files) -> None:
        self.by_folder: dict[str, DiskLog] = {}
        self._files = files

    def of(self, folder: str) -> DiskLog:
        """The log in a folder; an empty one where it was never opened."""
        found = self.by_folder.get(folder)
        if found is None:
            found = self.by_folder[folder] = DiskLog(folder)
        return found

    def lose_power(self) -> None:
        """Keeps only what was flushed: until recovery nothing else is certain."""
        for copy in self.by_folder.values():
            copy.truncate(copy.flushed)
            copy.is_exact = False
            copy.changes += 1

    def lose_flushed_writes(self) -> None:
        """Notes that any log may have lost records that the disk had confirmed as flushed."""
        for copy in self.by_folder.values():
            copy.is_suspect = True
            copy.may_have_holes = True

    # Watching ---

    def on_completion(self, done: Completion) -> tuple[DiskLog, list[StoredBatch], int]:
        """Takes note of a request that has run.

        Returns:
            The log that it concerned, the batches that it appended, and the offset to which it truncated, -1 for none.
        """
        request = done.request
        copy = self.of(request.owner)
        added: list[StoredBatch] = []
        cut = -1
        if isinstance(request, Recover):
            if done.error is None:
                added = self._recovered(copy, done.result)
        elif done.error is not None:
            if isinstance(
                request, Write | Truncate | TruncateFully | SkipDamage | Maintenance | ExchangePacked | SwapRewritten
            ):
                self._failed(copy, done)
        elif isinstance(request, Write):
            added = self._write(copy, request)
        elif isinstance(request, Truncate | TruncateFully):
            cut = self._cut(copy, done.result)
        elif isinstance(request, SkipDamage):
            self._skipped(copy, done.result)
        elif isinstance(request, Maintenance):
            self._upkeep(copy, request)
        elif isinstance(request, SaveCleanerState):
            copy.compacted_below = request.state.compacted_below
        elif isinstance(request, DeleteFolder):
            self.by_folder.pop(request.owner, None)
        return copy, added, cut

    def on_journaled(self, writes: list[Write | Maintenance]) -> None:
        """Notes that the journal has completed writes and flushes. Every later recovery has to find them."""
        for write in writes:
            copy = self.of(write.owner)
            if isinstance(write, Maintenance):
                self._upkeep(copy, write)
            else:
                copy.flushed = copy.written
                copy.changes += 1

    def _write(self, copy: DiskLog, request: Write) -> list[StoredBatch]:
        if request.epochs is not None:
            copy.epoch = _last_epoch(request.epochs)
        copy.has_files = copy.has_files or request.epochs is not None or bool(request.buffers)
        batches = [batch for buffer in request.buffers for batch in _split(buffer)]
        added = [batch_identity(read_header(batch)) for batch in batches]
        if added:
            # Only a batch that is marked as compacted may leave a gap before it.
            assert added[0].base == copy.written or added[0].compacted or not copy.batches, (
                copy.folder,
                copy.written,
                added[0],
            )
            copy.batches += added
            copy.last_write = batches
            copy.written = added[-1].next
            if request.flush:
                copy.flushed = copy.written
        copy.changes += 1
        return added

    def _skipped(self, copy: DiskLog, result: TruncationResult) -> None:
        copy.written = copy.flushed = result.end_offset
        copy.epoch = result.epochs.last_epoch
        copy.has_files = copy.is_damaged_on_purpose = True  # at the leader
        copy.changes += 1

    def _cut(self, copy: DiskLog, result: TruncationResult) -> int:
        copy.last_cut = [batch for batch in copy.batches if batch.next > result.end_offset]
        copy.truncate(result.end_offset)
        if result.cleaner_state is not None:
            copy.batches.clear()
            copy.start = result.end_offset
            copy.compacted_below = result.cleaner_state.compacted_below
        copy.written = copy.flushed = result.end_offset
        copy.epoch = result.epochs.last_epoch
        copy.changes += 1
        return result.end_offset

    def _upkeep(self, copy: DiskLog, request: Maintenance) -> None:
        copy.flushed = max(copy.flushed, min(request.offset, copy.written))
        checkpoint = request.checkpoint
        if checkpoint is not None and checkpoint.start_offset > copy.start:
            copy.start = checkpoint.start_offset
        if request.deleted_segments and checkpoint is not None:
            first = checkpoint.segments[0].base_offset if checkpoint.segments else copy.start
            del copy.batches[: bisect_left(copy.batches, first, key=_base)]
        if request.cleaner_state is not None:
            copy.compacted_below = request.cleaner_state.compacted_below
            copy.batches = [batch for batch in self._read(copy.folder) if batch.next <= copy.written]
        copy.changes += 1

    def _failed(self, copy: DiskLog, done: Completion) -> None:
        """A full disk or a read error leaves everything as it was. After any other error nothing is certain."""
        if getattr(done.error, "code", "") != "disk_full" and not done.is_read_error:
            copy.is_exact = False
            copy.is_suspect = True
            copy.changes += 1

    def _recovered(self, copy: DiskLog, found: RecoveredLog) -> list[StoredBatch]:
        copy.flushed_before = 0 if copy.is_suspect else copy.flushed
        copy.unexplained = [
            (first, behind)
            for first, behind in found.damaged
            if not (copy.is_suspect or copy.is_damaged_on_purpose)
            and not any(start <= first and behind <= end for start, end in copy.damaged)
        ]
        copy.damaged = list(found.damaged)
        copy.is_suspect = False
        copy.batches = self._read(copy.folder)
        copy.start, copy.written, copy.flushed = (
            found.start_offset,
            found.end_offset,
            found.end_offset,
        )
        copy.epoch = found.epochs.last_epoch
        copy.has_files = found.has_files
        copy.compacted_below = found.cleaner_state.compacted_below
        copy.is_exact = True
        if copy.may_have_holes and not self._is_whole(copy):
            copy.is_damaged_on_purpose = True  # recovery trusts its checkpoint; a read finds the hole later
        copy.may_have_holes = False
        copy.changes += 1
        return copy.batches

    def _is_whole(self, copy: DiskLog) -> bool:
        """Whether the files have an intact batch for each offset of the log."""
        files = PackedFiles(self._files)
        end = copy.comparable_from
        for base in file_names.offsets(files.list(copy.folder), file_names.LOG):
            path = file_names.path(copy.folder, base, file_names.LOG)
            for item in scan_file(files, path, 0, ScanCursor(base), payloads=True):
                if not isinstance(item, tuple) or item[1].base_offset > end:
                    return False
                end = max(end, item[1].next_offset)
        return end >= copy.written

    def _read(self, folder: str) -> list[StoredBatch]:
        found: list[StoredBatch] = []
        files = PackedFiles(self._files)
        for base in file_names.offsets(files.list(folder), file_names.LOG):
            path = file_names.path(folder, base, file_names.LOG)
            for item in scan_file(files, path, 0, ScanCursor(base), payloads=False):
                if isinstance(item, tuple):
                    found.append(batch_identity(item[1]))
        return found


def _split(buffer: Buffer) -> Iterator[bytes]:
    """Yields the batches in a write's buffer. The journal joins them."""
    rest = bytes(buffer)
    while rest:
        size = read_header(rest).size
        yield rest[:size]
        rest = rest[size:]


def batch_checksum(header: BatchHeader) -> int:
    """Returns the checksum in a batch's identity. An erasure changes it, so tests with erasures patch this function."""
    return header.header_crc


def batch_identity(header: BatchHeader) -> StoredBatch:
    """A batch's identity, by its header as stamped."""
    return StoredBatch(
        header.base_offset, header.next_offset, header.leader_epoch, batch_checksum(header), header.is_compacted,
        header.is_transactional,
    )  # fmt: skip


def _last_epoch(data: Buffer) -> int:
    body = durable_file.decode(MAGIC, bytes(data), file_names.LEADER_EPOCHS)
    table = None if body is None else decode(body)
    return -1 if table is None else table.last_epoch
