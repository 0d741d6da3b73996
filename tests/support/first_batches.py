"""Splits chunks that have the batch layout of the first release."""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.protocol.batch import Buffer
from zbroker.protocol.first_batch import HEADER_SIZE

_PAYLOAD_LENGTH = slice(12, 16)


def iter_first(chunk: Buffer) -> Iterator[memoryview]:
    """Yields the batches of a chunk. It checks nothing, so the last batch may be truncated."""
    rest = memoryview(chunk)
    while rest:
        size = HEADER_SIZE + int.from_bytes(rest[_PAYLOAD_LENGTH], "little")
        yield rest[:size]
        rest = rest[size:]
