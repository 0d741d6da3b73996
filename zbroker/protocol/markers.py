"""The markers that end transactions in a log, and what clients get in place of a transaction's batches. Pure.

A marker is a control batch of one offset with the stamp's bit *transactional*. Its header says everything:

=========================== ============================================================================================
producer_id, producer_epoch the producer, and the epoch below which it is fenced from here on
attributes, bit 8           set: committed; clear: aborted
base_sequence               the coordinator's decision, a number that grows with each of the producer's transactions
base_timestamp              the offset of the transaction's first batch in this partition; -1 where it has none
=========================== ============================================================================================

A marker ends only the batches from that offset on. So if one is lost to damage, the next is not taken for it.
"""

from __future__ import annotations

import msgspec

from zbroker.protocol.batch import (
    COMPACTED,
    CONTROL,
    HEADER_SIZE,
    NO_PRODUCER,
    TRANSACTIONAL,
    BatchHeader,
    Buffer,
    array_head,
    encode_batch,
    finish_batch,
    stamp,
)

COMMIT = 0x0100
"""Attribute of a marker: the transaction is committed."""


class StoredMarker(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A marker in a log. Its `first_offset` is its own offset where the transaction has no batch there."""

    offset: int
    producer_id: int
    first_offset: int
    commit: bool

    def ends(self, header: BatchHeader) -> bool:
        """Whether a transactional batch belongs to the transaction that this marker ends."""
        return header.producer_id == self.producer_id and self.first_offset <= header.base_offset < self.offset


def encode_marker(
    producer_id: int, producer_epoch: int, decision: int, first_offset: int, *, commit: bool
) -> bytearray:
    """A marker, which the leader stamps as `TRANSACTIONAL` and nothing else."""
    return encode_batch(
        [None], base_timestamp=first_offset, max_timestamp=0, producer_id=producer_id, producer_epoch=producer_epoch,
        base_sequence=decision, attributes=CONTROL | (COMMIT if commit else 0),
    )  # fmt: skip


def read_marker(header: BatchHeader) -> StoredMarker:
    """The marker that has this header."""
    first = header.base_offset if header.base_timestamp < 0 else header.base_timestamp
    return StoredMarker(header.base_offset, header.producer_id, first, bool(header.attributes & COMMIT))


def plain_header(header: BatchHeader) -> BatchHeader:
    """A header without the bit *transactional*, with which the batch's records can be decoded."""
    return msgspec.structs.replace(header, stamp_attributes=header.stamp_attributes & ~TRANSACTIONAL)


def plain_batch(batch: Buffer, header: BatchHeader) -> bytearray:
    """A copy of a batch without the bit *transactional*."""
    return _stamp_like(bytearray(batch), header, header.stamp_attributes & ~TRANSACTIONAL)


def blank(header: BatchHeader) -> bytearray:
    """A batch without records or producer that takes the place of a marker or an aborted batch, and leaves no gap."""
    span = header.span
    batch = bytearray().join((bytes(HEADER_SIZE), array_head(span), b"\xc0" * span))
    # A few compressed bytes may span a million offsets.
    codec = header.compression if len(batch) > header.size else 0
    batch = finish_batch(batch, span, base_timestamp=0, max_timestamp=0, codec=codec)
    return _stamp_like(batch, header, header.stamp_attributes & COMPACTED)


def encode_fence(producer_id: int = NO_PRODUCER, producer_epoch: int = -1, sequence: int = 0) -> bytearray:
    """Returns a batch without a record, which fences a producer's lower epochs. It takes one offset and one sequence.

    It has no timestamp, so every reader takes it for a blank, like the marker of a transaction. With a timestamp, it
    would look like a record that compaction has removed, and would end a search by time.
    """
    return encode_batch(
        [None], base_timestamp=0, max_timestamp=0, producer_id=producer_id, producer_epoch=producer_epoch,
        base_sequence=sequence,
    )  # fmt: skip


def is_blank(header: BatchHeader) -> bool:
    """Whether a batch has no timestamp and only `nil`, which takes one byte."""
    return not header.max_timestamp and header.uncompressed_length == len(array_head(header.span)) + header.span


def _stamp_like(batch: bytearray, header: BatchHeader, stamp_attributes: int) -> bytearray:
    stamp(
        batch, base_offset=header.base_offset, append_time=header.append_time, run_time=header.run_time,
        leader_epoch=header.leader_epoch, stamp_attributes=stamp_attributes,
    )  # fmt: skip
    return batch
