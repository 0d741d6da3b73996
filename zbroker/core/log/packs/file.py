"""Lays out and reads the file of a packed segment, `N.pack`. Such a file never changes.

The rest of the log addresses a segment by the positions of its plain form. So `PackedFile.read` takes such a position,
finds the blocks that cover it, and rebuilds their original batches.

The file has a head, blocks, a table of the borders between the blocks, and the head again. A block holds a pack, or
batches that stay as they are, and repeats its own borders. So a damaged head or table loses nothing, and a damaged
block loses only its own batches.

Layout, little-endian. The head and the table are in the envelope of `durable_file`.

====== ===================================================================================================
head   the last border
block  `ZBPB`, u32 CRC-32C of the rest, the border before it, the border behind it, the pack or the batches
table  all borders
border i64 position in the segment, i64 offset, i64 position in this file
====== ===================================================================================================
"""

from __future__ import annotations

import contextlib
import errno
import struct
from bisect import bisect_right
from collections.abc import Iterator
from functools import cached_property, lru_cache
from typing import NamedTuple

from zbroker.core.log import durable_file, file_names
from zbroker.core.log.files import Files
from zbroker.errors import CorruptBatch
from zbroker.protocol.batch import Buffer, crc32c, read_header
from zbroker.protocol.packs import rebuild

DAMAGE = b"\xff"
"""What a damaged block reads as. Zeros could pass for a torn write, or for unused space."""

_HEAD_MAGIC, _BLOCK_MAGIC, _TABLE_MAGIC = b"ZBPK", b"ZBPB", b"ZBPT"
_BORDER = struct.Struct("<qqq")
_CHECK = struct.Struct("<4sI")
_SECTOR = 512

HEAD_SIZE = len(durable_file.encode(_HEAD_MAGIC, bytes(_BORDER.size)))
BLOCK_HEAD_SIZE = _CHECK.size + 2 * _BORDER.size


class Border(NamedTuple):
    """The place between two blocks: a `position` in the segment, its `offset`, and byte `at` of the packed file."""

    position: int
    offset: int
    at: int


class Block(NamedTuple):
    """The part of a packed segment between two borders."""

    start: Border
    end: Border

    @property
    def size(self) -> int:
        """The bytes of the original batches."""
        return self.end.position - self.start.position

    def encode_head(self, body: Buffer) -> bytes:
        """Returns the bytes that precede the block's body."""
        borders = _BORDER.pack(*self.start) + _BORDER.pack(*self.end)
        return _CHECK.pack(_BLOCK_MAGIC, crc32c(body, crc32c(borders))) + borders


def first_border(base_offset: int) -> Border:
    """Returns the border before a segment's first block."""
    return Border(0, base_offset, HEAD_SIZE)


def encode_head(end: Border) -> bytes:
    """Returns the head of a file whose blocks end at a border."""
    return durable_file.encode(_HEAD_MAGIC, _BORDER.pack(*end))


def encode_table(borders: list[Border]) -> bytes:
    """Returns the table of a file with these borders."""
    return durable_file.encode(_TABLE_MAGIC, _join(borders))


def _join(borders: list[Border]) -> bytes:
    return b"".join(_BORDER.pack(*border) for border in borders)


def _border_at(data: bytes, at: int) -> Border:
    return Border(*_BORDER.unpack_from(data, at))


class PackedFile:
    """Reads a packed file, for the length of one request. Nothing is read before it is needed.

    A block that the disk fails to read raises the disk's error: it may be intact, and must not count as damaged.
    """

    def __init__(self, files: Files, path: str, stored_size: int) -> None:
        self.path = path
        self.stored_size = stored_size
        self._files = files
        self._bad_reads = 0
        self._may_lack_borders = False
        """A read has failed in the search for blocks, so what seems to be a damaged block may be several whole ones."""

    @cached_property
    def written_end(self) -> Border | None:
        """The last border as it was written; None if both heads are damaged or unreadable.

        Raises:
            UnsupportedVersion: a newer version of zbroker wrote the file.
        """
        return self._read_head(0) or self._read_head(self.stored_size - HEAD_SIZE)

    @property
    def is_unreadable(self) -> bool:
        """Whether read errors hide the segment's size. All reads fail then."""
        return self._end is None

    @property
    def size(self) -> int:
        """The segment's size in bytes. A file that has lost its end has a shorter segment, as a plain file does."""
        if self._end is None:
            raise self.read_error()
        return self._end.position

    def has_whole_table(self) -> bool:
        """Returns whether the table and both heads are intact."""
        return self._read_table() is not None and self._read_head(0) == self._read_head(self.stored_size - HEAD_SIZE)

    def blocks(self, *, position: int = 0, offset: int = 0) -> Iterator[Block]:
        """Yields the blocks that reach beyond a position of the segment, and beyond an offset."""
        if self.is_unreadable:
            raise self.read_error()
        table = self._table  # it has thousands of borders, and a request needs few of them
        ends = range(_BORDER.size, len(table), _BORDER.size)
        first = bisect_right(ends, position, key=lambda at: _border_at(table, at).position)
        first = bisect_right(ends, offset, first, key=lambda at: _border_at(table, at).offset)
        for at in ends[first:]:
            yield Block(_border_at(table, at - _BORDER.size), _border_at(table, at))

    def read_bodies(self, blocks: list[Block]) -> list[bytes | None]:
        """Returns the packs or batches in consecutive blocks, and None for each damaged block."""
        if not blocks:
            return []
        start = blocks[0].start.at
        try:
            data = self._files.read(self.path, start, blocks[-1].end.at - start)
        except OSError as error:
            error.filename = self.path  # the caller knows only the plain name, which an operator would not find
            raise
        bodies = [_checked_body(block, data[block.start.at - start : block.end.at - start]) for block in blocks]
        if self._may_lack_borders and None in bodies:
            raise self.read_error()
        return bodies

    def blocks_between(self, position: int, end: int) -> list[Block]:
        """Returns the blocks that have the segment's bytes between two positions."""
        blocks = []
        for block in self.blocks(position=position):
            if block.start.position >= end:
                break
            blocks.append(block)
        return blocks

    def read(self, position: int, length: int) -> bytes:
        """Returns bytes of the segment; fewer only where it ends."""
        blocks = self.blocks_between(position, position + length)
        parts = []
        for block, body in zip(blocks, self.read_bodies(blocks), strict=True):
            start = position - block.start.position
            parts.append(_batches(block, body)[max(start, 0) : start + length])
        return b"".join(parts)

    # Finding the borders ---

    @cached_property
    def _end(self) -> Border | None:
        if self.written_end is not None and self.written_end.at <= self.stored_size:
            return self.written_end
        table = self._table
        return self.written_end if self._bad_reads else _border_at(table, len(table) - _BORDER.size)

    @cached_property
    def _table(self) -> bytes:
        return self._read_table() or _join(self._search_borders())

    def _read_head(self, at: int) -> Border | None:
        body = durable_file.decode(_HEAD_MAGIC, self._try_read(at, HEAD_SIZE), self.path)
        return None if body is None else _border_at(body, 0)

    def _read_table(self) -> bytes | None:
        if self.written_end is None:
            return None
        at = self.written_end.at
        return durable_file.decode(_TABLE_MAGIC, self._try_read(at, self.stored_size - HEAD_SIZE - at), self.path)

    def _search_borders(self) -> list[Border]:
        """Returns the borders of the intact blocks. What lies between two such blocks counts as one damaged block."""
        name = self.path.rpartition("/")[2]
        borders = [first_border(file_names.offset_of(name, file_names.PACK) or 0)]
        end = self.written_end
        limit = self.stored_size if end is None else min(end.at, self.stored_size)
        bad_reads = self._bad_reads
        while (block := self._find_block(borders[-1], limit)) is not None:
            if block.start != borders[-1]:
                borders.append(block.start)
            borders.append(block.end)
        self._may_lack_borders = self._bad_reads > bad_reads
        if end is not None and end != borders[-1] and (end.at == limit or self._bad_reads):
            borders.append(end)
        return borders

    def _find_block(self, behind: Border, limit: int) -> Block | None:
        """Returns the first intact block between a border and a position in the file."""
        for at in self._iter_candidates(behind.at, limit):
            head = self._try_read(at, BLOCK_HEAD_SIZE)
            if len(head) < BLOCK_HEAD_SIZE:
                continue
            block = Block(_border_at(head, _CHECK.size), _border_at(head, _CHECK.size + _BORDER.size))
            # A record may hold a block of another file, but hardly at the place that the block names.
            is_in_place = block.start.at == at and block.end.at <= limit and block.start.position >= behind.position
            if is_in_place and _checked_body(block, self._try_read(at, block.end.at - at)) is not None:
                return block
        return None

    def _iter_candidates(self, start: int, limit: int) -> Iterator[int]:
        """Yields `start`, and the later positions that have a block's magic."""
        if start < limit:
            yield start
        before = b""
        at = start + 1
        while at < limit:
            end = min(limit, at - at % _SECTOR + _SECTOR)
            data = before + self._try_read(at, end - at)
            found = -1
            while (found := data.find(_BLOCK_MAGIC, found + 1)) >= 0:
                yield at - len(before) + found
            before = data[1 - len(_BLOCK_MAGIC) :]
            at = end

    def _try_read(self, at: int, length: int) -> bytes:
        """Returns bytes of the file, or no bytes if the range has a bad block."""
        try:
            return self._files.read(self.path, at, length) if at >= 0 and length > 0 else b""
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            self._bad_reads += 1
            return b""

    def read_error(self) -> OSError:
        """Returns the error for bytes that an earlier read error has hidden."""
        return OSError(errno.EIO, "Input/output error", self.path)


def _checked_body(block: Block, stored: bytes) -> bytes | None:
    body = stored[BLOCK_HEAD_SIZE:]
    return body if stored.startswith(block.encode_head(body)) else None


def _batches(block: Block, body: bytes | None) -> bytes:
    """Returns the bytes of the segment that a block stands for."""
    if body is not None:
        with contextlib.suppress(CorruptBatch):
            return _rebuild(body) if read_header(body).is_pack else body
    return DAMAGE * block.size


@lru_cache(maxsize=256)
def _rebuild(pack: bytes) -> bytes:
    """Returns a pack's batches. Scans read ahead, and come back. The key is the content, so no entry is ever stale."""
    return rebuild(pack, 0, read_header(pack))


UNPACKED_BLOCKS = _rebuild
"""The cache, of about 16 MiB. A smaller one would rebuild each block for each of several readers."""
