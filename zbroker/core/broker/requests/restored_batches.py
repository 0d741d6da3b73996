"""Checks the batches that a restore sends from a backup, and stamps them for the log that takes them. Pure.

A saved batch keeps its offsets, times, records and compression. Its leader epoch and its run time belong to the cluster
from which it was saved, and are replaced, so retention counts from the restore.

Its producer id is marked as that of a *restored writer*, which the check for duplicates ignores. A producer that
survives the restore begins at sequence 0 again, and its new records would otherwise be taken for duplicates.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.errors import CorruptBatch, InvalidBatch
from zbroker.protocol.batch import (
    APPEND_TIME,
    COMPACTED,
    BatchHeader,
    check_attributes,
    header_intact,
    read_header,
    stamp,
    validate_batch,
)
from zbroker.protocol.frames import Frame
from zbroker.protocol.restored_writers import as_written, has_restored_writer, retire_producer

OFFSET_MAX = 1 << 61
"""Behind a restored batch there has to be room for all the records that may follow."""


def saved_batches(chunk: Frame, *, max_length: int) -> Iterator[tuple[memoryview, BatchHeader]]:
    """The batches that stand back to back in a chunk, each checked, in bytes that may be changed.

    Args:
        max_length: limit in bytes, on each batch and on its payload once decompressed.

    Raises:
        InvalidBatch, CorruptBatch, UnsupportedAttribute, MessageTooLarge: the sentence names what is wrong.
    """
    view = memoryview(chunk)
    if view.readonly:
        view = memoryview(bytearray(view))
    at, offset = 0, 0
    while at < len(view):
        header = read_header(view, at)
        batch = view[at : at + header.size]
        if len(batch) < header.size:
            raise InvalidBatch("the last of the saved batches is cut short")
        if not header_intact(batch, 0, header):
            raise CorruptBatch("a saved batch's header does not match its CRC-32C (header_crc)")
        if header.base_offset < offset:
            raise InvalidBatch(
                f"saved batches come in order, and one at offset {header.base_offset} follows offset {offset - 1}"
            )
        if header.next_offset > OFFSET_MAX:
            raise InvalidBatch(f"a saved batch is at offset {header.base_offset}, which no log reaches")
        check_attributes(header)
        if has_restored_writer(header):  # the saved topic was itself restored
            batch = as_written(batch)
            header = read_header(batch)
        validate_batch(batch, max_length=max_length)
        yield batch, header
        at, offset = at + header.size, header.next_offset


def restamp(batch: memoryview, saved: BatchHeader, *, end_offset: int, run_time: int, leader_epoch: int) -> BatchHeader:
    """Stamps a saved batch in place for the log that takes it. Returns the batch's new header.

    Args:
        end_offset: where that log ends: a batch beyond it is marked, since only behind compaction offsets have gaps.
        run_time: how long the cluster has been running, ms: retention counts from the restore.
        leader_epoch: the epoch under which it is appended.
    """
    retire_producer(batch, saved)
    gap = COMPACTED if saved.base_offset > end_offset else 0
    stamp(
        batch,
        base_offset=saved.base_offset,
        append_time=saved.append_time,
        run_time=run_time,
        leader_epoch=leader_epoch,
        stamp_attributes=saved.stamp_attributes & (APPEND_TIME | COMPACTED) | gap,
    )
    return read_header(batch)
