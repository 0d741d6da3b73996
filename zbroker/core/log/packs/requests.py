"""Defines the storage requests that pack a segment, so that its small batches take less disk.

Packing a whole segment takes long, and may have to be given up for a truncation or a deletion. So it is done in steps,
and the log's own files change only in the last one. `EncodeSlice` encodes the next *slice*, about a megabyte of the
segment, from a `Border`, which is the place where the slice before it ended. `WritePacked` adds slices to a temporary
file. `ExchangePacked` puts the finished file in the place of the plain one, or `DiscardPacked` removes it. `packer`
decides on their order.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.core.log import file_names, os_errors
from zbroker.core.log.files import Files
from zbroker.core.log.packs.encoder import Slice, read_slice
from zbroker.core.log.packs.file import Border
from zbroker.core.log.packs.forms import PackWriter, exchange
from zbroker.core.log.segment import DamagedRange, ScanCursor, Segment, scan
from zbroker.core.log.storage import StorageRequest

Encode = Callable[[bytes, Border, int], Slice | None]
"""Does what `encode_slice` does, perhaps in another process."""


class EncodeSlice(StorageRequest):
    """Reads and encodes the next slice of a segment. It changes no file, so a log that closes does not wait for it."""

    segment: Segment
    start: Border
    pack_bytes: int
    encode: Encode

    def run(self, files: Files) -> Slice | list[tuple[int, int]]:
        """Returns the slice. If there is none, returns the segment's damaged offsets, as far as they are known."""
        path = file_names.path(self.owner, self.segment.base_offset, file_names.LOG)
        try:
            chunk = read_slice(files, path, self.start.position, self.segment.size)
            return self.encode(chunk, self.start, self.pack_bytes) or self._find_damage(files, path)
        except FileNotFoundError:
            return []  # the partition may have been deleted meanwhile

    def _find_damage(self, files: Files, path: str) -> list[tuple[int, int]]:
        end = self.segment.end_offset
        cursor = ScanCursor(self.start.offset, limit=end)
        found = scan(files, path, self.start.position, self.segment.size, cursor, payloads=True)
        return [(each.first_offset, each.next_offset or end) for each in found if isinstance(each, DamagedRange)]


class WritePacked(StorageRequest):
    """Adds slices to a segment's packed file, which still has a temporary name.

    Attributes:
        raise_format: makes older releases refuse the data folder, because they would not find a packed segment.
    """

    writer: PackWriter
    slices: list[Slice]
    is_last: bool
    raise_format: Callable[[], None]

    def run(self, files: Files) -> int:
        """Returns the size of the finished file, or 0 if more slices follow."""
        with os_errors.raising_limits(self.owner):
            self.raise_format()
        self.writer.add(files, self.slices)
        return self.writer.finish(files) if self.is_last else 0


class DiscardPacked(StorageRequest):
    """Removes a packed file that still has its temporary name."""

    writer: PackWriter

    def run(self, files: Files) -> None:
        """Removes the file, if that is possible."""
        self.writer.discard(files)


class ExchangePacked(StorageRequest):
    """Puts a finished packed file in the place of its segment.

    It runs on the lane `flush`, where the journal holds it back until no entry names the plain file.
    """

    base: int

    def run(self, files: Files) -> None:
        """Exchanges the files, and raises as `exchange` does."""
        exchange(files, self.owner, self.base)


PACK_REQUESTS = (EncodeSlice, WritePacked, DiscardPacked, ExchangePacked)
