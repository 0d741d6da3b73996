"""Does the file work of an erasure: searches one sealed segment, and writes it again without its erased records.

Reads already leave out erased records, but their bytes have to leave the disk too. The segment is not edited in place,
since a crash could damage its other records. `Rewrite` writes a temporary file, in slices, in which all other records
keep their offsets. `SwapRewritten` later renames it over the old file. A segment that has no erased record, or has
damage, stays as it is. `Rules` are the erasures as they apply to this partition. `eraser` decides when each step runs.

The new file has the form of the old one, so a packed segment never takes the room of its plain form. Only the packs
with an erased record are made again. Transactions stay as they are, also open ones.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterator
from typing import ClassVar, NamedTuple

from zbroker.core.log import cut_off, durable_file, file_names, os_errors
from zbroker.core.log.cleaner.compaction import DamagedSegment, damaged_ranges, intact_batches
from zbroker.core.log.derived_state import save_index
from zbroker.core.log.erasing import state
from zbroker.core.log.files import Files
from zbroker.core.log.index import Index
from zbroker.core.log.packs.encoder import Slice
from zbroker.core.log.packs.file import BLOCK_HEAD_SIZE, Block, Border
from zbroker.core.log.packs.forms import PackWriter
from zbroker.core.log.packs.view import remove_packed_form, view_of
from zbroker.core.log.segment import Segment
from zbroker.core.log.storage import DiskEvidence, StorageRequest
from zbroker.errors import CorruptBatch, DataDamaged, DiskFull, LimitReached
from zbroker.protocol.batch import BatchHeader, Buffer, iter_batches, read_header
from zbroker.protocol.erasures import Rules, erase_in_batch, erase_in_chunk, erased_in_pack
from zbroker.protocol.packs import read_max_timestamp

SLICE_BYTES = 256 << 10
"""The plain bytes that one request works through. A truncation waits for the request."""
WRITE_BYTES = 1 << 20
SPARE_BYTES = 32 << 20
"""A rewrite begins only if the disk has room for its file, and for as much again, up to this many bytes."""


class Rewritten(NamedTuple):
    """A flushed file under a temporary name: the segment that it will be, and its index."""

    segment: Segment
    segment_index: Index


class Rewrite:
    """The search of one segment, and its rewrite. Only one request at a time works on it.

    Attributes:
        is_done: no step is left.
        result: None if the segment has no erased record, or has damage.
        damaged: None if the segment is intact, or else its damaged offsets, as far as they are known.
    """

    def __init__(self, folder: str, source: Segment, rules: Rules, index_interval: int) -> None:
        self.source = source
        self.is_done = False
        self.result: Rewritten | None = None
        self.damaged: list[tuple[int, int]] | None = None
        self._folder = folder
        self._rules = rules
        self._path = file_names.path(folder, source.base_offset, file_names.LOG)
        self._temporary = file_names.path(folder, source.base_offset, file_names.REWRITTEN)
        self._index = Index(source.base_offset, index_interval)
        self._size = 0
        self._steps: Iterator[int] | None = None

    def step(self, files: Files) -> None:
        """Works through the next slice. After an error the log is unchanged, and no further step may follow."""
        self._steps = self._steps or self._run(files)
        budget = SLICE_BYTES
        with os_errors.raising_limits(self._temporary):
            for size in self._steps:
                if (budget := budget - size) <= 0:
                    return
        self.is_done = True

    def _run(self, files: Files) -> Iterator[int]:
        source = self.source
        try:
            if not (yield from self._has_erased_record(files)):
                return
            needed = source.packed_size or source.size
            if files.free_space() < needed + min(needed, SPARE_BYTES):
                raise DiskFull(f"the disk has no room for a second copy of {self._path}, {needed:,} bytes")
            state.mark_erasing(files, self._folder)
            packed_size = yield from (self._write_packed if source.packed_size else self._write_plain)(files)
            durable_file.flush_folder(files, self._folder)
        except (DamagedSegment, DataDamaged, CorruptBatch):
            self.damaged = damaged_ranges(files, self._folder, source)
            return
        latest = self._index.max_timestamp
        if self._size == source.size:  # recovery would not notice a lost swap, so this must hold for both files
            latest = max(latest, source.max_timestamp)
        segment = Segment(
            source.base_offset, self._size, source.end_offset, last_run_time=source.last_run_time,
            max_timestamp=latest, packed_size=packed_size, stays_plain=source.stays_plain,
        )  # fmt: skip
        self.result = Rewritten(segment, self._index)

    def _has_erased_record(self, files: Files) -> Generator[int, None, bool]:
        for stored, header in self._iter_stored(files):
            if (erased_in_pack if header.is_pack else erase_in_batch)(stored, header, self._rules):
                return True
            yield header.plain_size
        return False

    def _iter_stored(self, files: Files) -> Iterator[tuple[Buffer, BatchHeader]]:
        """Yields the segment's batches and packs, and rebuilds nothing."""
        if not self.source.packed_size:
            yield from intact_batches(files, self._folder, self.source, may_end_early=True)
            return
        for body in self._iter_bodies(files):
            yield from ((body[at : at + header.size], header) for at, header in iter_batches(body))

    def _iter_bodies(self, files: Files) -> Iterator[bytes]:
        packed = view_of(files).packed(self._path)
        if packed is None or packed.size != self.source.size:
            raise DamagedSegment
        for block in packed.blocks():
            (body,) = packed.read_bodies([block])
            if body is None:
                raise DamagedSegment
            yield body

    def _add_to_index(self, header: BatchHeader, max_timestamp: int) -> None:
        """Notes the next batch or pack. An entry inside a pack would spare no reader its rebuilding."""
        self._index.add(header.base_offset, self._size, header.plain_size, max_timestamp)
        self._index.add_marker(header, self._size)
        self._size += header.plain_size

    def _write_plain(self, files: Files) -> Generator[int, None, int]:
        durable_file.remove(files, self._temporary)
        pending, written = bytearray(), 0
        for batch, header in self._iter_stored(files):
            erased = erase_in_batch(batch, header, self._rules)
            pending += erased or batch
            written_header = read_header(erased) if erased else header
            self._add_to_index(written_header, written_header.visible_max_timestamp)
            if len(pending) >= WRITE_BYTES:
                self._write_flushed(files, written, pending)
                pending, written = bytearray(), self._size
            yield header.size
        self._write_flushed(files, written, pending)
        return 0

    def _write_flushed(self, files: Files, position: int, data: Buffer) -> None:
        """Writes and flushes at once, so that no large flush is left to delay the log's writers."""
        files.write(self._temporary, position, [data])
        files.flush(self._temporary)

    def _write_packed(self, files: Files) -> Generator[int, None, int]:
        writer = PackWriter(self._folder, self.source, file_names.REWRITTEN)
        blocks, end = list[Slice](), writer.end
        for old in self._iter_bodies(files):
            body, start = erase_in_chunk(old, self._rules), end
            stored = list(iter_batches(body))
            for at, header in stored:
                self._add_to_index(header, read_max_timestamp(body, at, header))
            end = Border(self._size, stored[-1][1].next_offset, start.at + BLOCK_HEAD_SIZE + len(body))
            blocks.append(Slice(Block(start, end).encode_head(body) + body, [end]))
            if end.at - writer.end.at >= WRITE_BYTES:
                writer.add(files, blocks)
                blocks = []
            yield end.position - start.position
        writer.add(files, blocks)
        writer.size = self._size
        return writer.finish(files)


class RewriteSlice(StorageRequest):
    """Runs one step of a rewrite."""

    work: Rewrite

    def run(self, files: Files) -> None:
        """See `Rewrite.step`."""
        self.work.step(files)


class DiscardRewritten(StorageRequest):
    """Removes the temporary files of some segments."""

    bases: list[int]

    def run(self, files: Files) -> None:
        """Removes the files, if possible. Otherwise the next rewrite or the next start does."""
        for base in self.bases:
            with contextlib.suppress(OSError):
                files.remove(file_names.path(self.owner, base, file_names.REWRITTEN))


class SwapRewritten(StorageRequest):
    """Puts a rewritten segment in the place of the old one.

    It runs on the lane `flush`, where the journal holds it back until no entry names the old file.
    """

    rewritten: Rewritten

    def run(self, files: Files) -> None:
        """Raises `DiskFull` or `LimitReached` if the old segment is still in place."""
        segment, folder = self.rewritten.segment, self.owner
        temporary = file_names.path(folder, segment.base_offset, file_names.REWRITTEN)
        path = file_names.path(folder, segment.base_offset, file_names.LOG)
        with os_errors.raising_limits(path):
            if files.size(temporary) != (segment.packed_size or segment.size):
                raise LimitReached(f"{temporary} has been removed or changed, so the segment stays as it is")
            remove_packed_form(files, path)
            durable_file.remove_caches(files, folder, segment.base_offset)
            durable_file.flush_folder(files, folder)
            files.rename(temporary, file_names.packed_path(path) if segment.packed_size else path)
        durable_file.flush_folder(files, folder)
        save_index(files, folder, self.rewritten.segment_index)


class RemoveTails(StorageRequest):
    """Removes some logs' tails from `cut-off`, and those of the journal."""

    folders: list[str]

    disk_evidence: ClassVar[DiskEvidence] = "work"

    def run(self, files: Files) -> None:
        """Removes them."""
        cut_off.remove_tails(files, self.folders)


class SaveErased(StorageRequest):
    """Notes on disk that the log has finished an erasure."""

    erased: state.Erased

    def run(self, files: Files) -> None:
        """Raises `DiskFull` or `LimitReached` if it has to be repeated."""
        state.save(files, self.owner, self.erased)


ERASING_REQUESTS = (RewriteSlice, DiscardRewritten, SwapRewritten, RemoveTails, SaveErased)
