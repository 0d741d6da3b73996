"""Reads batches in the layout of the first release (commit 8316e9e), which old data folders may still have.

A node needs this to recognize such segments, and to convert them to today's layout.

That header has 88 bytes: it lacks `run_time` and the flush mark. Bytes 0 to 75 and the payload are as they are today,
so the producer's CRC holds in both layouts. Both say version 1; only the header's CRC tells them apart.
"""

from __future__ import annotations

import struct

from msgspec.structs import astuple

from zbroker.errors import InvalidBatch
from zbroker.protocol import batch
from zbroker.protocol.batch import BatchHeader, Buffer, crc32c

HEADER_SIZE = 88

_SHARED = 76
_CRC_AT = 84
_U32 = struct.Struct("<I")
_NO_RUN_TIME, _NO_MARK = bytes(8), bytes(4)


class _Header(BatchHeader, frozen=True):
    @property
    def size(self) -> int:
        return HEADER_SIZE + self.payload_length


def read_header(data: Buffer, at: int = 0) -> BatchHeader:
    """The header at a position, with today's fields and its own size. Raises as `batch.read_header` does."""
    return _Header(*astuple(batch.read_header(to_current(memoryview(data)[at : at + HEADER_SIZE]))))


def header_intact(data: Buffer, at: int, header: BatchHeader) -> bool:
    """As `batch.header_intact`."""
    return batch.header_intact(to_current(memoryview(data)[at : at + HEADER_SIZE]), 0, header)


def payload_intact(data: Buffer, at: int, header: BatchHeader) -> bool:
    """As `batch.payload_intact`."""
    view = memoryview(data)[at : at + header.size]
    return len(view) == header.size and crc32c(view[HEADER_SIZE:], crc32c(view[: batch.CRC_AT])) == header.crc


def to_current(first: Buffer) -> bytes:
    """A batch in today's layout, with a run time of 0. A header whose CRC was wrong does not get a right one.

    Raises:
        InvalidBatch: there is not even a header.
    """
    view = memoryview(first)
    if len(view) < HEADER_SIZE:
        raise InvalidBatch(f"a batch has a header of {HEADER_SIZE} bytes, and only {len(view)} are there")
    head = b"".join((view[:_SHARED], _NO_RUN_TIME, view[_SHARED:_CRC_AT]))
    return b"".join((head, _carry_crc(head, view), _NO_MARK, view[HEADER_SIZE:]))


def _carry_crc(new_head: bytes, old: memoryview) -> bytes:
    """The CRC of a new header, wrong in the same bits as the old one is."""
    error = crc32c(old[:_CRC_AT]) ^ _U32.unpack_from(old, _CRC_AT)[0]
    return _U32.pack(crc32c(new_head) ^ error)
