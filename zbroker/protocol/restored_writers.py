"""Keeps the id of a batch's original producer through a restore, without keeping that producer active. Pure.

A restored batch must not take part in deduplication, fencing or transactions, since its producer belongs to the old
cluster. But a stream app recognizes its own results by their producer id, also after a restore.

So a restored batch has the *writer's* id with a minus sign as its `producer_id`. Deduplication, fencing and
transactions ignore negative ids, and no producer can have or send one. The writer is visible only to code that asks
`writer_of`. An id below `FIRST_UNIQUE_ID` could mean another producer in the new cluster, and is dropped instead.
"""

from __future__ import annotations

from zbroker.protocol.batch import NO_PRODUCER, BatchHeader, iter_batches, set_producer, stamp

FIRST_UNIQUE_ID = 2**52
"""Ids from here on have random bits. Lower ids, from versions up to 0.6.1, may also occur in other clusters."""


def writer_of(header: BatchHeader) -> int:
    """Returns the id of the producer that wrote a batch, even before a restore, or else `NO_PRODUCER`."""
    return -header.producer_id if has_restored_writer(header) else header.producer_id


def has_restored_writer(header: BatchHeader) -> bool:
    """Returns whether a restore has kept the id of a batch's writer."""
    return FIRST_UNIQUE_ID <= -header.producer_id < 2**63


def as_written(chunk: memoryview) -> memoryview:
    """Returns saved batches with their writers' plain ids, with which they pass a restore's validation.

    Raises:
        CorruptBatch, InvalidBatch: a batch is damaged, which its new CRCs would hide.
    """
    restored = [(at, header) for at, header in iter_batches(chunk) if has_restored_writer(header)]
    if not restored:
        return chunk
    copy = memoryview(bytearray(chunk))
    for at, header in restored:
        batch = copy[at : at + header.size]
        set_producer(batch, writer_of(header), header.producer_epoch, header.base_sequence)
        stamp(
            batch, base_offset=header.base_offset, append_time=header.append_time, run_time=header.run_time,
            leader_epoch=header.leader_epoch, stamp_attributes=header.stamp_attributes,
        )  # fmt: skip
    return copy


def retire_producer(batch: memoryview, header: BatchHeader) -> None:
    """Turns a batch's producer into a restored writer, or removes the producer. The batch must be stamped again."""
    if header.producer_id >= FIRST_UNIQUE_ID:
        set_producer(batch, -header.producer_id, header.producer_epoch, header.base_sequence)
    elif header.producer_id != NO_PRODUCER:
        set_producer(batch, NO_PRODUCER, -1, -1)
