"""Writes and verifies a *seal*: checksums that cover a whole Parquet file. This is a released format.

Parquet's own checksums leave out the pages' headers and the footer, whose statistics decide which rows a reader skips.
So a seal lies between the data and the footer, where other readers do not look. All numbers are little-endian:

    u32 ...   the CRC-32C of each block of the data, which is everything before the seal; the last block may be shorter
    u64       the bytes of the data
    u32       the CRC-32C of the rest of the file
    i64, i64  the lowest timestamp in the file, and the highest plus 1, in ms; Parquet's footer is slow to decode
    8 bytes   "zbseal01"

Files of version 0.6.0 have no seal.
"""

from __future__ import annotations

import io
import struct
from collections.abc import Callable
from typing import Any

from zbroker.base.checksum import crc32c

BLOCK_BYTES = 16 << 10
ALL_TIMES = range(-(2**63), 2**63 - 1)

_TAIL_BYTES = 2 * BLOCK_BYTES
"""Enough for the blocks that DuckDB touches when it reads a usual footer."""
_MAGIC = b"zbseal01"
_CRC = struct.Struct("<I")
_SEAL_END = struct.Struct("<QIqq8s")
_CRC_END = struct.calcsize("<QI")
_FILE_END = struct.Struct("<I4s")
"""The length of Parquet's footer, and Parquet's magic."""


class Damaged(Exception):
    """A file's bytes are not those that were written."""


class SealingWriter:
    """Passes a Parquet writer's bytes on to a file, and inserts the seal."""

    closed = False

    def __init__(self, file: Any) -> None:
        self._file = file
        self._size = 0
        self._crcs: list[int] = []
        self._held: bytearray | None = None

    def write(self, data: bytes) -> None:
        """Takes the next bytes."""
        if self._held is None:
            self._write_data(data)
        else:
            self._held += data

    def expect_footer(self) -> None:
        """Holds back all further bytes, since only the last bytes tell where the footer begins."""
        self._held = bytearray()

    def finish(self, times: range) -> None:
        """Writes the remaining data, the seal and the footer. `times` covers the file's timestamps."""
        assert self._held is not None
        held = bytes(self._held)
        footer = held[-_footer_size(held) :]
        self._write_data(held.removesuffix(footer))
        rest = _SEAL_END.pack(0, 0, times.start, times.stop, _MAGIC)[_CRC_END:] + footer
        self._file.write(b"".join(map(_CRC.pack, self._crcs)) + struct.pack("<QI", self._size, crc32c(rest)) + rest)

    def _write_data(self, data: bytes) -> None:
        self._file.write(data)
        rest = memoryview(data)
        while rest:
            filled = self._size % BLOCK_BYTES
            if filled == 0:
                self._crcs.append(0)
            part = rest[: BLOCK_BYTES - filled]
            self._crcs[-1] = crc32c(part, self._crcs[-1])
            self._size += len(part)
            rest = rest[len(part) :]


class SealedReader:
    """Reads a file. Raises `Damaged` at once if the footer does not match the seal.

    Args:
        read_at: gets a number of bytes and their position, as the method of pyarrow's files does.
        size: the file's bytes.

    Attributes:
        is_sealed: False if the file has no seal, so that nothing is checked.
        data_size: the bytes before the seal, or before the footer if there is no seal.
        times: covers the file's timestamps.
    """

    def __init__(self, read_at: Callable[[int, int], bytes], size: int) -> None:
        self._read_at = read_at
        self._size = size
        self._tail = b""
        """The file's last bytes. One read usually gets the seal and the footer."""
        footer_size = _footer_size(self.last(_FILE_END.size))
        end = self.last(_SEAL_END.size + footer_size)
        data_size, footer_crc, since, until, magic = _SEAL_END.unpack_from(end)
        self.is_sealed: bool = magic == _MAGIC
        self.data_size: int = self._size - footer_size
        self.times = ALL_TIMES
        if not self.is_sealed:
            return
        crcs_size = len(range(0, data_size, BLOCK_BYTES)) * _CRC.size
        if data_size + crcs_size + len(end) != self._size or crc32c(end[_CRC_END:]) != footer_crc:
            raise Damaged("its footer does not match its checksum")
        self.data_size = data_size
        self.times = range(since, until)
        self._crcs = self.last(self._size - data_size)[:crcs_size]

    def read(self, start: int, size: int) -> bytes:
        """Returns a range of the file. Raises `Damaged` if a block that the range touches has changed."""
        first = start - start % BLOCK_BYTES
        stop = start + size
        data = self._between(first, min(stop + -stop % BLOCK_BYTES, self._size))
        if self.is_sealed:
            view = memoryview(data)[: max(0, self.data_size - first)]
            for at in range(0, min(stop, self.data_size) - first, BLOCK_BYTES):
                (crc,) = _CRC.unpack_from(self._crcs, (first + at) // BLOCK_BYTES * _CRC.size)
                if crc32c(view[at : at + BLOCK_BYTES]) != crc:
                    raise Damaged(f"the block at byte {first + at} does not match its checksum")
        return data[start - first : stop - first]

    def last(self, size: int) -> bytes:
        """Returns the file's last bytes, without a check of the blocks among them."""
        if size > self._size:
            raise Damaged("it does not end with a Parquet footer")
        if size > len(self._tail):
            self._tail = self._between(max(0, self._size - max(size, _TAIL_BYTES)), self._size)
        return self._tail[-size:]

    def _between(self, start: int, stop: int) -> bytes:
        tail_start = self._size - len(self._tail)
        if start >= tail_start:
            return self._tail[start - tail_start : stop - tail_start]
        data = self._read_at(stop - start, start)
        if len(data) < stop - start:
            raise Damaged("it has become shorter")
        return data


class SealedFile(io.RawIOBase):
    """A `SealedReader` as a file for pyarrow."""

    def __init__(self, read_at: Callable[[int, int], bytes], size: int) -> None:
        self._reader = SealedReader(read_at, size)
        self._size = size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size}[whence]
        return self._position

    def read(self, size: int = -1) -> bytes:
        start = self._position
        self._position = self._size if size < 0 else min(start + size, self._size)
        if self._position < self._size:
            return self._reader.read(start, self._position - start)
        # pyarrow finds the footer by reading 64 KiB, of which it uses only the footer, and that is checked already.
        return self._reader.last(self._size - start)


def _footer_size(end: bytes) -> int:
    """Returns the bytes from the footer's start to the end of the file."""
    length: int = _FILE_END.unpack(end[-_FILE_END.size :])[0]
    return length + _FILE_END.size
