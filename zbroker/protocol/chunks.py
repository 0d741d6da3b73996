"""Decodes the batches of a fetch one at a time, for readers such as backups, stream apps and the console. Pure.

These readers often need only a batch's header or bytes, so a `Batch` decodes its records only on request. A server must
not stall on a batch that a client has made huge, so `decode_slices` decodes it in parts, between which other threads
can run. `complete_end` tells a reader of a compacted topic where it may stop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Any, NamedTuple, TypeVar

import msgpack
import msgspec

from zbroker.errors import InvalidBatch
from zbroker.protocol.batch import (
    DECODE_ERRORS,
    BatchHeader,
    Buffer,
    PayloadRecord,
    array_head,
    array_length,
    check_attributes,
    decode_payload_records,
    decompress_payload,
    malformed_records,
)
from zbroker.protocol.messages import FetchReply
from zbroker.protocol.strings import decode_with_strings

SLICE_BYTES = 128 << 10
"""About how much of a payload a server decodes in one call, during which no other thread of its process runs."""
HEADERS_MAX = 50_000
"""Headers of a record that a server decodes. A few hundred compressed bytes can hold a million."""

T = TypeVar("T")
Grouping = Callable[[Buffer, Iterable[tuple[int, BatchHeader]]], Iterable[T]]
"""`single_batches` or `runs.join_runs`."""


class Batch(NamedTuple):
    """A fetched batch, whose records are not decoded yet."""

    chunk: Buffer
    at: int
    header: BatchHeader

    def records(self, first: int) -> tuple[list[int], list[PayloadRecord]]:
        """The offsets and the records from an offset on, without those that compaction has removed."""
        return _kept(decode_payload_records(*self), self.header.base_offset, first)

    def slices(self, first: int) -> Iterator[tuple[list[int], list[PayloadRecord]]]:
        """Yields what `records` returns in parts of about `SLICE_BYTES`, for batches that cannot be trusted."""
        for base, records in self.decode_slices(_decode_records, first):
            yield _kept(records, base, first)

    def timestamp_deltas(self) -> Iterator[list[int]]:
        """Yields the records' timestamp deltas in slices, without decoding the rest. Raises as `decode_slices` does."""
        for _, rows in self.decode_slices(decode_times):
            yield list(map(_delta_of, filter(None, rows)))

    def decode_slices(self, decode: Callable[[Buffer], T], first: int = 0) -> Iterator[tuple[int, T]]:
        """Yields decoded slices of about `SLICE_BYTES`, each with its first offset. May skip those before `first`.

        Raises:
            UnsupportedAttribute, InvalidRecord: as `decode_records` does, and for more than `HEADERS_MAX` headers.
        """
        header = self.header
        check_attributes(header)
        try:
            payload = decompress_payload(*self)
            if len(payload) <= SLICE_BYTES:
                yield header.base_offset, decode_with_strings(decode, payload)
                return
            for offsets, part in _cut(memoryview(payload), header.base_offset):
                if offsets.stop > first:
                    yield offsets.start, decode_with_strings(decode, b"".join((array_head(len(offsets)), part)))
        except (InvalidBatch, ValueError, msgpack.UnpackException, *DECODE_ERRORS) as error:
            raise malformed_records(header, error) from None


def single_batches(chunk: Buffer, batches: Iterable[tuple[int, BatchHeader]]) -> list[Batch]:
    """Returns a `Batch` for each position and header from `iter_batches`."""
    return [Batch(chunk, at, header) for at, header in batches]


class Timed(msgspec.Struct, array_like=True, gc=False):
    """A record of which only the first field is decoded."""

    timestamp_delta: int


decode_times = msgspec.msgpack.Decoder(list[Timed | None]).decode
_delta_of = attrgetter("timestamp_delta")


class _Outline(msgspec.Struct, array_like=True):
    """A record whose fields are not decoded."""

    timestamp_delta: msgspec.Raw
    key: msgspec.Raw
    value: msgspec.Raw
    headers: msgspec.Raw


_decode_records = msgspec.msgpack.Decoder(list[PayloadRecord | None]).decode
_decode_outline = msgspec.msgpack.Decoder(_Outline).decode


def count_headers(record: memoryview | msgspec.Raw) -> int:
    """Returns how many headers an encoded record has, without decoding them."""
    return array_length(memoryview(_decode_outline(record).headers))


def _kept(records: list[Any], base: int, first: int) -> tuple[list[int], list[PayloadRecord]]:
    first = max(first, base)
    records = records[first - base :]
    if all(records):
        return list(range(first, first + len(records))), records
    return [offset for offset, record in enumerate(records, first) if record], list(filter(None, records))


def _cut(payload: memoryview, base: int) -> Iterator[tuple[range, memoryview]]:
    """Runs of whole records, with their offsets. Finding a record's end makes no object."""
    unpacker = msgpack.Unpacker(max_buffer_size=len(payload))
    unpacker.feed(payload)
    skip, tell, stop = unpacker.skip, unpacker.tell, base + unpacker.read_array_header()
    start = end = tell()
    for following in range(base + 1, stop + 1):
        skip()
        record_at, end = end, tell()
        if end - start >= SLICE_BYTES or following == stop:
            if end - record_at > SLICE_BYTES:
                headers = count_headers(payload[record_at:end])
                if headers > HEADERS_MAX:
                    raise InvalidBatch(f"a record has {headers:,} headers, and at most {HEADERS_MAX:,} are read here")
            yield range(base, following), payload[start:end]
            base, start = following, end
    if end != len(payload):
        raise InvalidBatch("other bytes follow the last record")


def joined(batches: list[Batch]) -> memoryview:
    """The bytes of batches that follow each other in one chunk."""
    if not batches:
        return memoryview(b"")
    first, last = batches[0], batches[-1]
    return memoryview(first.chunk)[first.at : last.at + last.header.size]


def complete_end(end: int, offset: int, reply: FetchReply, headers: Iterable[BatchHeader]) -> int:
    """Returns where a reader with a fixed end has to stop, so that it misses no key.

    Compaction may have removed a record before the end because of a record behind it. The end then moves behind all
    records that can have replaced another.

    Args:
        offset: where the fetch began.
        headers: those of the fetched batches.
    """
    if reply.compacted_below <= end:
        return end
    covered_to = offset
    for header in headers:
        if covered_to >= end:
            return end
        if header.is_compacted:
            return reply.compacted_below
        covered_to = header.next_offset
    if covered_to < min(end, reply.next_offset):
        return reply.compacted_below
    return end
