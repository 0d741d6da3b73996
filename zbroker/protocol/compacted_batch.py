"""Decodes a batch's keys and records, and encodes it again without some records, for compaction and erasures.

A compacted batch keeps its stamp, producer, sequence, compression and `base_timestamp`, and the remaining records byte
for byte, except that MessagePack's type str may become bin. `max_timestamp` becomes that of the remaining records, and
both CRCs are computed again. Which records stay is not decided here.

Large batches are decoded and encoded in pieces, so that no call holds the interpreter lock for long.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

import msgpack
import msgspec

from zbroker.errors import InvalidBatch, InvalidRecord
from zbroker.protocol.batch import (
    COMPACTED,
    COMPRESSION_MASK,
    DECODE_ERRORS,
    HEADER_SIZE,
    BatchHeader,
    Buffer,
    Headers,
    Int64,
    PayloadRecord,
    array_head,
    array_length,
    check_attributes,
    decompress_payload,
    finish_batch,
    malformed_records,
    stamp,
)
from zbroker.protocol.strings import convert_headers, decode_with_strings

CHUNK_RECORDS = 4096
"""Most records that one call decodes or encodes."""

VALUE_CHUNK_RECORDS = 1 << 15
"""Most records that one call decodes if their headers stay encoded. Splitting a batch costs as much as decoding it, so
this is large enough for usual batches to stay whole."""

CHUNK_BYTES = 256 << 10
"""The largest piece whose record headers are decoded in one call. A header may take only three bytes, so a larger piece
could have very many."""

NIL = b"\xc0"
_MALFORMED = (InvalidBatch, ValueError, msgpack.UnpackException, *DECODE_ERRORS)


class RawRecord(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A record in a payload with its key decoded; value and headers stay encoded."""

    timestamp_delta: Int64
    key: bytes | None
    value: msgspec.Raw
    headers: msgspec.Raw

    @property
    def is_tombstone(self) -> bool:
        """Whether the value is null."""
        return bytes(self.value) == NIL


class ValueRecord(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A record in a payload with its key and value decoded; the headers stay encoded."""

    timestamp_delta: Int64
    key: bytes | None
    value: bytes | None
    headers: msgspec.Raw


class _RecordStart(msgspec.Struct, array_like=True, gc=False):
    """The beginning of a record that has a key. The rest is not decoded."""

    delta: Int64
    key: bytes


_decode_rows = msgspec.msgpack.Decoder(list[RawRecord | None]).decode
_decode_whole = msgspec.msgpack.Decoder(list[PayloadRecord | None]).decode
_decode_large = msgspec.msgpack.Decoder(list[ValueRecord | None]).decode
_decode_headers = msgspec.msgpack.Decoder(Headers).decode
_decode_keyed = msgspec.msgpack.Decoder(list[_RecordStart]).decode
_encode = msgspec.msgpack.Encoder().encode


def iter_keys(batch: Buffer, header: BatchHeader) -> Iterator[list[bytes | None]]:
    """The keys of a batch's records, piece by piece, None for records without a key and for removed ones.

    Records are decoded as a whole: where a reader would fail, so does this.

    Raises:
        InvalidRecord, UnsupportedAttribute: as `decode_records`.
    """
    for piece in iter_pieces(batch, header):
        rows = _decode_chunk(header, _decode_whole if len(piece) <= CHUNK_BYTES else _decode_apart, piece)
        yield [None if row is None else row.key for row in rows]


def _decode_apart(piece: Buffer) -> list[ValueRecord | None]:
    """Checks what `_decode_whole` does, in many short calls."""
    rows = decode_with_strings(_decode_large, piece)
    for row in filter(None, rows):
        if len(row.headers) <= CHUNK_RECORDS:
            decode_with_strings(_decode_headers, row.headers, convert_headers)
        else:
            for part in _split_array(memoryview(row.headers)):
                decode_with_strings(_decode_headers, part, convert_headers)
    return rows


def iter_records(batch: Buffer, header: BatchHeader) -> Iterator[list[RawRecord | None]]:
    """The records of a batch, piece by piece. Raises as `iter_keys` does."""
    for piece in iter_pieces(batch, header):
        yield _decode_chunk(header, _decode_rows, piece)


def iter_value_records(batch: Buffer, header: BatchHeader) -> Iterator[list[ValueRecord | None]]:
    """Yields the records of a batch with their values, piece by piece. Raises as `iter_keys` does."""
    for piece in iter_pieces(batch, header, VALUE_CHUNK_RECORDS):
        yield _decode_chunk(header, _decode_large, piece)


def require_keys(batch: Buffer, header: BatchHeader) -> None:
    """Checks that every record of a batch has a key, as a compacted topic requires.

    Raises:
        InvalidRecord: a record has no key, or is malformed.
    """
    for _ in iter_key_checks(batch, header):
        pass


def iter_key_checks(batch: Buffer, header: BatchHeader) -> Iterator[int]:
    """Does what `require_keys` does piece by piece, and yields the bytes of each."""
    payload = decompress_payload(batch, 0, header)
    try:
        for piece in _split_array(payload):
            decode_with_strings(_decode_keyed, piece)
            yield len(piece)
    except _MALFORMED as error:
        lacks_key = re.search(r"got `(None|null)` - at `\$\[\d+\]\[1\]`", str(error))
        cause = "has a record without a key" if lacks_key else f"is malformed ({error})"
        raise InvalidRecord(
            f"every record of a compacted topic has a key, but this batch {cause}; none of its records was stored"
        ) from None


def encode_remaining(header: BatchHeader, records: Sequence[RawRecord | None], least_max: int = 0) -> bytearray:
    """Encodes a batch again with the remaining records, None in place of each removed one, and with the same stamp.

    Args:
        least_max: the lowest `max_timestamp` that it may get. An erasure passes 1 if no record remains, since an empty
            batch with the timestamp 0 would be taken for a blank, which never had a record.
    """
    assert len(records) == header.span, (len(records), header.span)
    deltas = [row.timestamp_delta for row in records if row is not None]
    latest = max(header.base_timestamp + max(deltas, default=0), header.base_timestamp)
    parts = [bytes(HEADER_SIZE), array_head(len(records))]
    for at in range(0, len(records), CHUNK_RECORDS):
        piece = records[at : at + CHUNK_RECORDS]
        parts.append(_encode(piece)[len(array_head(len(piece))) :])
    batch = finish_batch(
        bytearray().join(parts), header.span, codec=header.compression,
        base_timestamp=header.base_timestamp, max_timestamp=max(min(latest, header.max_timestamp), least_max),
        producer_id=header.producer_id, producer_epoch=header.producer_epoch, base_sequence=header.base_sequence,
        attributes=header.attributes & ~COMPRESSION_MASK,
    )  # fmt: skip
    stamp_compacted(batch, header)
    return batch


def stamp_compacted(batch: bytearray, header: BatchHeader) -> None:
    """Gives a batch its old stamp again, and marks it as `COMPACTED`."""
    stamp(
        batch, base_offset=header.base_offset, append_time=header.append_time, run_time=header.run_time,
        leader_epoch=header.leader_epoch, stamp_attributes=header.stamp_attributes | COMPACTED,
    )  # fmt: skip


def iter_pieces(batch: Buffer, header: BatchHeader, most: int = CHUNK_RECORDS) -> Iterator[Buffer]:
    """The payload as arrays of at most `most` records."""
    check_attributes(header)
    try:
        yield from _split_array(decompress_payload(batch, 0, header), most)
    except _MALFORMED as error:
        raise malformed_records(header, error) from None


def _split_array(array: Buffer, most: int = CHUNK_RECORDS) -> Iterator[Buffer]:
    """A MessagePack array as arrays of at most `most` elements. Raises one of `_MALFORMED`."""
    length = array_length(array)
    if length <= most:
        yield array
        return
    unpacker = msgpack.Unpacker(max_buffer_size=len(array))
    unpacker.feed(array)
    begin = unpacker.read_array_header() and unpacker.tell()
    for at in range(0, length, most):
        count = min(most, length - at)
        for _ in range(count):
            unpacker.skip()
        end = unpacker.tell()
        yield array_head(count) + bytes(memoryview(array)[begin:end])
        begin = end
    if begin != len(array):
        raise ValueError(f"{len(array) - begin} bytes follow the array")


def _decode_chunk(header: BatchHeader, decode: Any, piece: Buffer) -> Any:
    try:
        return decode_with_strings(decode, piece)
    except _MALFORMED as error:
        raise malformed_records(header, error) from None
