"""Kafka's compression types. Decompression stops at a limit, since Kafka's batches do not declare their size."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable
from typing import Any

import cramjam
import lz4.frame

from zbroker.gateways.kafka.errors import Code, KafkaError
from zbroker.protocol import compression
from zbroker.protocol.batch import Buffer

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

NONE, GZIP, SNAPPY, LZ4, ZSTD = range(5)
BY_NAME = {"none": NONE, "lz4": LZ4, "zstd": ZSTD}
"""What fetches can be compressed with."""
STORED_AS = {NONE: 0, GZIP: compression.ZSTD, SNAPPY: compression.LZ4, LZ4: compression.LZ4, ZSTD: compression.ZSTD}
"""zbroker's codec for each of Kafka's."""
SENT_AS = {compression.LZ4: LZ4, compression.ZSTD: ZSTD}
"""Kafka's codec for each of zbroker's."""

_XERIAL, _XERIAL_HEADER_SIZE = b"\x82SNAPPY\0", 16
_FRAMES_MAX = 64
_BLOCKS_MAX = 1 << 16
_DECOMPRESSORS: dict[int, Callable[[], Any]] = {
    GZIP: lambda: zlib.decompressobj(zlib.MAX_WBITS | 16),
    LZ4: lz4.frame.LZ4FrameDecompressor,
    ZSTD: zstd.ZstdDecompressor,
}


def compress(codec: int, data: Buffer) -> bytes:
    """Compresses records with GZIP, LZ4 or ZSTD. Java reads only independent LZ4 blocks."""
    if codec == GZIP:
        return zlib.compress(data, wbits=zlib.MAX_WBITS | 16)
    return bytes(
        lz4.frame.compress(data, block_linked=False, store_size=False) if codec == LZ4 else zstd.compress(data)
    )


def decompress(codec: int, data: memoryview, limit: int) -> list[Buffer]:
    """The records of a batch, in pieces of at most `limit` bytes together. Raises `KafkaError`."""
    if codec not in STORED_AS:
        raise KafkaError(Code.UNSUPPORTED_COMPRESSION_TYPE, f"there is no compression type {codec}")
    if codec == NONE:
        check_size(len(data), limit)
        return [data]
    try:
        return _snappy(data, limit) if codec == SNAPPY else _frames(_DECOMPRESSORS[codec], data, limit)
    except (zlib.error, zstd.ZstdError, cramjam.DecompressionError, RuntimeError, ValueError) as error:
        raise KafkaError(Code.INVALID_RECORD, f"the records cannot be decompressed: {error}") from None


def _frames(new_decompressor: Callable[[], Any], data: Buffer, limit: int) -> list[Buffer]:
    pieces, size = [], 0
    for _ in range(_FRAMES_MAX):
        decompressor = new_decompressor()
        pieces.append(decompressor.decompress(data, limit - size + 1))
        check_size(size := size + len(pieces[-1]), limit)
        if not decompressor.eof:
            raise ValueError("a frame is cut short")
        if not (data := decompressor.unused_data):
            return pieces
    raise ValueError(f"there are more than {_FRAMES_MAX} frames")


def _snappy(data: memoryview, limit: int) -> list[Buffer]:
    """librdkafka sends one block. Java sends xerial's framing: a header, and blocks with their lengths."""
    blocks = [data]
    if data[: len(_XERIAL)] == _XERIAL:
        blocks, at = [], _XERIAL_HEADER_SIZE
        while at < len(data):
            end = at + 4 + int.from_bytes(data[at : at + 4])
            if end > len(data) or len(blocks) == _BLOCKS_MAX:
                raise ValueError("a block is cut short, or there are too many")
            blocks.append(data[at + 4 : end])
            at = end
    check_size(sum(map(cramjam.snappy.decompress_raw_len, blocks)), limit)
    return [memoryview(cramjam.snappy.decompress_raw(block)) for block in blocks]


def check_size(size: int, limit: int) -> None:
    """Raises `KafkaError` if a batch has too many bytes, uncompressed."""
    if size > limit:
        raise KafkaError(
            Code.MESSAGE_TOO_LARGE,
            f"uncompressed, the batch has more than the {limit} bytes that a node takes for this topic; send smaller "
            "batches, or raise max.message.bytes and the nodes' `limits: frame`",
        )
