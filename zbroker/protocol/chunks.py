"""What a reader of whole batches makes of a fetch: backups, stream apps and the console. Pure."""

from __future__ import annotations

from typing import Any, NamedTuple

from zbroker.errors import CorruptBatch, OffsetOutOfRange, ZBrokerError
from zbroker.protocol.batch import BatchHeader, Buffer, PayloadRecord, decode_payload_records, iter_batches

READ_ATTEMPTS = 3
"""How often batches that arrive damaged are fetched before the node's copy counts as damaged."""


class Batch(NamedTuple):
    """A fetched batch, whose records are not decoded yet."""

    chunk: Buffer
    at: int
    header: BatchHeader

    def records(self, first: int) -> tuple[list[int], list[PayloadRecord]]:
        """The offsets and the records from an offset on, without those that compaction has removed."""
        first = max(first, self.header.base_offset)
        records: list[Any] = decode_payload_records(*self)[first - self.header.base_offset :]
        if all(records):
            return list(range(first, first + len(records))), records
        return [offset for offset, record in enumerate(records, first) if record], list(filter(None, records))


class ChunkReader:
    """Takes the replies to one fetch from an offset on, until one is intact."""

    def __init__(self, offset: int) -> None:
        self._offset = offset
        self._attempts_left = READ_ATTEMPTS

    def take(self, chunk: Buffer | None, next_offset: int) -> list[Batch] | None:
        """The batches between the offset and a reply's `next_offset`; None if the fetch is to be sent again.

        Raises:
            CorruptBatch: too many replies were damaged.
        """
        chunk = chunk or b""
        try:
            return [
                Batch(chunk, at, header)
                for at, header in iter_batches(chunk)
                if self._offset < header.next_offset <= next_offset
            ]
        except CorruptBatch:
            self._attempts_left -= 1
            if not self._attempts_left:
                raise
            return None


def joined(batches: list[Batch]) -> memoryview:
    """The bytes of batches that follow each other in one chunk."""
    if not batches:
        return memoryview(b"")
    first, last = batches[0], batches[-1]
    return memoryview(first.chunk)[first.at : last.at + last.header.size]


def offset_behind(error: ZBrokerError, offset: int) -> int | None:
    """Where reading goes on behind the deleted or damaged offsets that an error names; None if it names none."""
    following = int(error.details.get("start" if isinstance(error, OffsetOutOfRange) else "next", -1))
    return following if following > offset else None
