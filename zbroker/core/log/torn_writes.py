"""Telling a write that a power failure tore from damage.

One write has several batches. Until it is flushed, its blocks reach the disk in any order, so that a power failure may
leave a hole: a batch is missing, and those behind it are there. Nothing of such a write was acknowledged as flushed, so
the log ends before the hole. If the unreadable batch had been flushed, however, it is damage, and the batches behind it
are kept.

Two things tell them apart. The first batch that is written after a flush has a *flush mark*, which says how much of the
log was on disk by then. And a block that never reached the disk reads as zeros, which a damaged one rarely does.

A flush mark has 32 bits. The low 6 are the bit length of the distance, in offsets, from the flushed offset to the
batch: 0 where everything before the batch was on disk. The others are a checksum that covers the log's folder: a record
may contain a piece of another log, marks included, and a torn write may leave just that to be found.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterable
from itertools import pairwise

from zbroker.core.log import file_names
from zbroker.core.log.files import Files
from zbroker.core.log.segment import CHUNK, DamagedRange, ScanCursor, read_leniently, scan_file, valid_header_at
from zbroker.protocol.batch import CRC_AT, FLUSH_MARK_AT, HEADER_SIZE, STAMP_AT, BatchHeader, Buffer, crc32c

SECTOR = 512
"""Bytes that every disk writes together or not at all."""
ScanStart = tuple[int, int]
"""Where a scan begins: a segment's base offset, and a position in its file."""

_DISTANCE = 0x3F
_MARKED = struct.Struct("<qB")
_MARK = struct.Struct("<I")
_BASE = struct.Struct("<q")
_NO_MARK = bytes(HEADER_SIZE - FLUSH_MARK_AT)


# Flush marks ---


def with_flush_mark(buffers: list[Buffer], folder: str, flushed: int) -> list[Buffer]:
    """The buffers of a write, with a flush mark in the first batch.

    Args:
        buffers: whole batches. They are not changed, since they may be on their way to other nodes.
        flushed: everything below this offset was on disk when the write was submitted.
    """
    first = memoryview(buffers[0])
    (base,) = _BASE.unpack_from(first, STAMP_AT)
    distance = (base - flushed).bit_length()
    mark = _MARK.pack(_checksum(folder, base, distance) | distance)
    return [first[:FLUSH_MARK_AT], mark, first[HEADER_SIZE:], *buffers[1:]]


def without_flush_mark(batch: Buffer) -> bytes:
    """The batch with its flush mark cleared: it belongs to the log on whose disk it was written."""
    return b"".join((memoryview(batch)[:FLUSH_MARK_AT], _NO_MARK, memoryview(batch)[HEADER_SIZE:]))


def flushed_below(folder: str, header: BatchHeader) -> int:
    """The offset below which everything was on disk, by the batch's flush mark; -1 where it has none."""
    distance = header.flush_mark & _DISTANCE
    known = _checksum(folder, header.base_offset, distance) | distance
    if not header.flush_mark or header.flush_mark != known:
        return -1
    return header.base_offset + 1 - (1 << distance)


def _checksum(folder: str, base: int, distance: int) -> int:
    return crc32c(_MARKED.pack(base, distance), crc32c(folder.encode())) & ~_DISTANCE


# Holes ---


def flushed_below_hole(files: Files, folder: str, places: Iterable[ScanStart], bounds: ScanCursor) -> int:
    """The largest offset below which everything was on disk, by the flush marks behind a hole; -1 where there is none.

    Args:
        places: the position behind the hole, and the segments that follow.
        bounds: what is expected at the first place.
    """
    flushed = -1
    for base, position in places:
        path = file_names.path(folder, base, file_names.LOG)
        expected = ScanCursor(max(base, bounds.offset), bounds.epoch, bounds.run_time)
        for found in scan_file(files, path, position, expected, payloads=True):
            if not isinstance(found, DamagedRange):
                flushed = max(flushed, flushed_below(folder, found[1]))
    return flushed


def looks_torn(files: Files, path: str, position: int, until: int) -> bool:
    """Returns whether a hole has unwritten blocks, and is not a batch with zeros of its own and one flipped bit."""
    if not has_unwritten_blocks(files, path, position, until):
        return False
    header = valid_header_at(read_leniently(files, path, position, HEADER_SIZE), 0, ScanCursor(0), exact=False)
    if header is None or position + header.size != until:
        return True
    batch = read_leniently(files, path, position, header.size)
    flipped = _find_flipped_bit(batch, header)
    if flipped is None:
        return True
    # An unwritten sector differs by one bit, too, if it was to have only one bit set.
    sector = flipped - (position + flipped) % SECTOR
    return not any(batch[max(sector, 0) : sector + SECTOR])


def _find_flipped_bit(batch: bytes, header: BatchHeader) -> int | None:
    """Returns the position of the payload's byte in which one flipped bit explains the wrong CRC, or None."""
    # A CRC is linear: if the difference is run backwards to the wrong byte, what remains is the bits that are wrong.
    difference = crc32c(batch[HEADER_SIZE:], crc32c(batch[:CRC_AT])) ^ header.crc
    steps = {byte: crc32c(bytes([byte])) ^ crc32c(bytes(1)) for byte in range(256)}
    steps_back = {step >> 24: (step << 8) | byte for byte, step in steps.items()}
    for position in reversed(range(HEADER_SIZE, len(batch))):
        difference = (difference << 8) ^ steps_back[difference >> 24]
        if difference < 256 and difference.bit_count() == 1:
            return position
    return None


def has_unwritten_blocks(files: Files, path: str, position: int, until: int) -> bool:
    """Whether some blocks of a hole seem never to have reached the disk.

    Such a block has only zeros, from `position` or a sector's beginning to a sector's end. Bytes that the disk fails to
    read had been written once: they are damage.

    Args:
        position: where the hole begins, right behind a whole batch.
        until: where the next whole batch begins.
    """
    while position < until:
        end = min(until, (position // CHUNK + 1) * CHUNK)
        try:
            data = files.read(path, position, end - position)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return False
        cuts = [0, *range(SECTOR - position % SECTOR, len(data), SECTOR), len(data)]
        if any(not any(data[at:behind]) for at, behind in pairwise(cuts)):
            return True
        position = end
    return False
