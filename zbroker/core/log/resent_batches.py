"""Takes batches out of `set_aside` once the committed log has them again, because their producer has resent them.

A follower sets aside the batches that a new leader lacks, if they may have been acknowledged. That raises a finding for
the operator. But often they were not acknowledged, and their producer sends them again to the new leader. Nothing is
lost then, and an operator who produced them again would make duplicates.

So the log's committed batches are searched for them. Each record must be there with the same producer id, epoch,
sequence and content, however the records are grouped into batches. The producers' state in memory would be no proof,
since it forgets producers, and skips sequences after a loss. Every other batch stays set aside. The search never
changes the log.

A file is copied to `cut_off`, and then replaced or removed in one step. After a restart the search begins again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from itertools import islice
from typing import ClassVar

import msgspec

from zbroker.core.log import cut_off, durable_file, file_names, set_aside
from zbroker.core.log.derived_state import load_or_build_index
from zbroker.core.log.files import Files
from zbroker.core.log.packs.view import remove_packed_form
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, scan, scan_file
from zbroker.core.log.segment_copies import SegmentPart, whole_segment
from zbroker.core.log.storage import DiskEvidence, StorageRequest
from zbroker.errors import InvalidRecord, LimitReached, StorageFailed, UnsupportedAttribute
from zbroker.protocol.batch import BatchHeader, decode_records, payload_intact
from zbroker.protocol.compacted_batch import stamp_compacted
from zbroker.protocol.markers import plain_header

SLICE_BATCHES = 2000
"""How many of the log's batches one request looks at. The log's checkpoints wait meanwhile."""
RETRY_MS = 30_000
"""The pause after a failed request, before the search begins again."""


class _Batch(msgspec.Struct):
    """A batch in a file. If it is set aside, the log is known to have its first `found` records."""

    path: str
    position: int
    header: BatchHeader
    found: int = 0

    def read(self, files: Files) -> bytes:
        return files.read(self.path, self.position, self.header.size)

    def read_contents(self, files: Files) -> list[object]:
        """Returns what a resend keeps of each record, or nothing if the batch is unreadable."""
        header = self.header
        data = self.read(files)
        if not payload_intact(data, 0, header):
            return []
        if header.is_marker:
            return [header.attributes]
        try:
            records = decode_records(data, 0, plain_header(header))
        except (InvalidRecord, UnsupportedAttribute):
            return []
        return [record and (header.base_timestamp + record[0], *record[1:]) for record in records]


class _Copy(msgspec.Struct):
    """A file in `set_aside`, with its batches."""

    part: SegmentPart
    batches: list[_Batch]
    is_in_cut_off: bool = False

    def release_found(self, files: Files, log_folder: str, *, keeps_tails: bool) -> None:
        """Removes the batches that the log has from the file."""
        missing = [batch for batch in self.batches if batch.found < batch.header.span]
        if len(missing) == len(self.batches):
            return
        if keeps_tails and not self.is_in_cut_off:
            cut_off.keep(files, log_folder, [self.part])
            self.is_in_cut_off = True
        self.batches = missing
        folder, _, name = self.part.path.rpartition("/")
        if missing:
            durable_file.save(files, folder, name, self._pack(files))
            remove_packed_form(files, self.part.path)
            return
        files.remove(self.part.path)
        files.flush_folder(folder)
        with contextlib.suppress(OSError):  # the folder may have further files
            files.remove_empty_folder(folder)

    def _pack(self, files: Files) -> bytes:
        """Returns the batches as one segment, and notes their new positions."""
        packed = bytearray()
        offset = self.part.base_offset
        for batch in self.batches:
            data = bytearray(batch.read(files))
            if batch.header.base_offset > offset:
                stamp_compacted(data, batch.header)  # or readers would take the gap for damage
            batch.position = len(packed)
            packed += data
            offset = batch.header.next_offset
        return bytes(packed)


class ResendSearch:
    """One pass over a log, which follows the log's end for as long as a set-aside batch may still be resent.

    Attributes:
        offset: the log is searched below this offset; -1 before the first request.
        not_before: the earliest time of the next request, monotonic ms.
    """

    def __init__(self, not_before: int = 0) -> None:
        self.offset = -1
        self.not_before = not_before
        self._copies: list[_Copy] = []
        self._wanted: dict[tuple[int, int], dict[int, list[_Batch]]] = {}
        """The set-aside batches by producer id and epoch, and then by the sequence of their first missing record."""

    def load(self, files: Files, log_folder: str) -> None:
        """Reads the headers of the set-aside batches. Damaged files, and tails too large for `cut_off`, are skipped."""
        self.offset = 1 << 62
        for folder in set_aside.epoch_folders(files, log_folder):
            bases = file_names.offsets(files.list(folder), file_names.LOG)
            sizes = {base: files.size(file_names.path(folder, base, file_names.LOG)) for base in bases}
            if sum(sizes.values()) <= cut_off.TAIL_BYTES_MAX:
                for base, size in sizes.items():
                    self._load_copy(files, whole_segment(folder, base, size))

    def _load_copy(self, files: Files, part: SegmentPart) -> None:
        self.offset = min(self.offset, part.base_offset)
        batches = []
        for found in scan_file(files, part.path, 0, ScanCursor(part.base_offset), payloads=True):
            if isinstance(found, DamagedRange):
                return
            batches.append(_Batch(part.path, *found))
        self._copies.append(_Copy(part, batches))
        for batch in batches:
            self._want(batch)

    def _want(self, batch: _Batch) -> None:
        header = batch.header
        if header.producer_id >= 0 and batch.found < header.span:
            by_sequence = self._wanted.setdefault((header.producer_id, header.producer_epoch), {})
            by_sequence.setdefault(header.base_sequence + batch.found, []).append(batch)

    def compare(self, files: Files, committed: _Batch) -> None:
        """Notes which set-aside records a batch of the log has."""
        header = committed.header
        by_sequence = self._wanted.get((header.producer_id, header.producer_epoch))
        if not by_sequence:
            return
        sequences = [each for each in range(header.base_sequence, header.last_sequence + 1) if each in by_sequence]
        contents = committed.read_contents(files) if sequences else []
        for sequence in sequences:
            for batch in by_sequence.pop(sequence):
                missing = batch.read_contents(files)[batch.found :]
                start = sequence - header.base_sequence
                resent = contents[start : start + len(missing)]
                if all(one in (None, other) for one, other in zip(resent, missing, strict=False)):  # None: erased
                    batch.found += len(resent)
                self._want(batch)

    def release_found(self, files: Files, log_folder: str, *, keeps_tails: bool) -> bool:
        """Removes the batches that the log has. Returns whether others may still be resent."""
        for copy in self._copies:
            copy.release_found(files, log_folder, keeps_tails=keeps_tails)
        has_files = any(files.size(copy.part.path) > 0 for copy in self._copies)  # an operator may have removed them
        return has_files and any(self._wanted.values())


class ReleaseResent(StorageRequest):
    """Does the next slice of a search.

    Attributes:
        end: the batches below this offset are committed and written.
        keeps_tails: False if the topic has erasures, whose records must not get into `cut_off` again.
    """

    search: ResendSearch
    segments: list[Segment]
    end: int
    index_interval: int
    keeps_tails: bool = True

    disk_evidence: ClassVar[DiskEvidence] = "work"
    may_cut_segments: ClassVar[bool] = False

    def run(self, files: Files) -> bool:
        """Returns whether the search goes on. Raises `LimitReached` if it has to begin again."""
        try:
            return self._search(files)
        except (OSError, StorageFailed) as error:
            # Any other error would stop the node, even if an operator has only just removed the folder.
            raise LimitReached(f"the search for resent batches in {self.owner} has failed: {error}") from error

    def _search(self, files: Files) -> bool:
        search = self.search
        if search.offset < 0:
            search.load(files, self.owner)
        batches = list(islice(self._iter_batches(files, search.offset), SLICE_BATCHES))
        for batch in batches:
            search.compare(files, batch)
        searched_below = batches[-1].header.next_offset if len(batches) == SLICE_BATCHES else self.end
        search.offset = max(search.offset, searched_below)
        return search.release_found(files, self.owner, keeps_tails=self.keeps_tails)

    def _iter_batches(self, files: Files, offset: int) -> Iterator[_Batch]:
        """Yields the log's committed batches that reach beyond an offset."""
        for segment in self.segments:
            if segment.end_offset <= offset:
                continue
            index = segment.index or load_or_build_index(files, self.owner, segment, segment.size, self.index_interval)
            start, base, _ = index.entry_before(offset)
            path = file_names.path(self.owner, segment.base_offset, file_names.LOG)
            for found in scan(files, path, start, segment.size, ScanCursor(base), payloads=False):
                if isinstance(found, DamagedRange):
                    continue
                position, header = found
                if header.next_offset > self.end:
                    return
                if header.next_offset > offset:
                    yield _Batch(path, position, header)
