"""Compares two replicas of a log offline: whether both have the same batches, byte for byte, over their common offsets.

`zbroker log verify` uses this to find replicas that have diverged, which no check of one replica can show. The files
themselves cannot be compared, because even correct replicas differ in some ways.

Segments may begin and end at different offsets, and flush marks differ: each replica writes its own. Each replica is
compacted on its own, too. A batch that is marked `COMPACTED` may lack records that the other replica has, and batches
before it may be missing; the records that both have are the same. It is not transactional any more, and may be a blank
in place of a marker. Replicas also erase one after the other, so a record may have been erased (nil) in only one of
them.

Never changes a file.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import msgspec

from zbroker.core.log.files import Files
from zbroker.core.log.segment import DamagedRange
from zbroker.core.log.torn_writes import without_flush_mark
from zbroker.core.log.verifier import ScannedBatch, scan_segment
from zbroker.errors import InvalidRecord, UnsupportedAttribute
from zbroker.protocol.batch import COMPACTED, COMPRESSION_MASK, HEADER_SIZE, BatchHeader, decode_records, read_header
from zbroker.protocol.markers import blank, plain_header


class LogCopy(NamedTuple):
    """One replica: its segments' paths in order, and its range of offsets."""

    files: Files
    segments: Sequence[str]
    start_offset: int
    end_offset: int


class Difference(msgspec.Struct, frozen=True):
    """The first offset at which two replicas differ, and the batch of each there, None where it has none."""

    offset: int
    left: ScannedBatch | None
    right: ScannedBatch | None

    @property
    def fields(self) -> list[str]:
        """Header fields in which the two batches differ; `payload` where their headers do not."""
        if self.left is None or self.right is None:
            return []
        ours, theirs = self.left.header, self.right.header
        named = [
            name
            for name in ours.__struct_fields__
            if name != "flush_mark" and getattr(ours, name) != getattr(theirs, name)
        ]
        return named or ["payload"]


class Comparison(msgspec.Struct, frozen=True):
    """The offsets that two replicas have in common, `first` to before `next`, and how many batches were equal."""

    first: int
    next: int
    batches: int = 0
    difference: Difference | None = None


def compare_copies(left: LogCopy, right: LogCopy) -> Comparison:
    """Reads both replicas side by side, up to the first difference.

    A batch that begins before the later log start offset is left out: the other replica may have deleted it.
    """
    first, end = max(left.start_offset, right.start_offset), min(left.end_offset, right.end_offset)
    if first >= end:
        return Comparison(first, first)
    ours, theirs = _batches(left, first, end), _batches(right, first, end)
    mine, other = next(ours, None), next(theirs, None)
    same = 0
    while mine is not None or other is not None:
        if _is_compacted_away(mine, other):
            mine = next(ours, None)
        elif _is_compacted_away(other, mine):
            other = next(theirs, None)
        elif mine is None or other is None or not _equal(mine, other):
            return Comparison(first, end, same, _difference(mine, other))
        else:
            mine, other = next(ours, None), next(theirs, None)
            same += 1
    return Comparison(first, end, same)


def _batches(copy: LogCopy, first: int, end: int) -> Iterator[ScannedBatch]:
    """The batches that begin in the range. Damage is skipped, and shows as a batch that only the other replica has."""
    for segment in copy.segments:
        for found in scan_segment(copy.files, segment):
            if isinstance(found, DamagedRange) or found.header.base_offset < first:
                continue
            if found.header.base_offset >= end:
                return
            yield found


def _is_compacted_away(mine: ScannedBatch | None, other: ScannedBatch | None) -> bool:
    """Whether the other replica lacks a batch because compaction removed it, as its next batch says."""
    if mine is None or other is None:
        return False
    header, following = mine.header, other.header
    return following.is_compacted and header.next_offset <= following.base_offset


def _equal(mine: ScannedBatch, other: ScannedBatch) -> bool:
    header, theirs = mine.header, other.header
    if header.header_crc == theirs.header_crc:
        return without_flush_mark(mine.data) == without_flush_mark(other.data)
    is_compacted = header.is_compacted or theirs.is_compacted
    header, theirs = _compacted_like(header, theirs), _compacted_like(theirs, header)
    if _fixed_fields(header) != _fixed_fields(theirs):
        return False
    if not (mine.payload_intact and other.payload_intact):
        return False
    one, another = without_flush_mark(mine.data), without_flush_mark(other.data)
    if one[HEADER_SIZE:] == another[HEADER_SIZE:]:
        return is_compacted
    rows, others = _records(one, header), _records(another, theirs)
    if rows is None or others is None:  # a malformed batch changes only if it is aborted
        return is_compacted and [None] * header.span in (rows, others)
    if not (is_compacted or None in rows or None in others):
        return False
    pairs = zip(rows, others, strict=True)
    return all(ours == their for ours, their in pairs if ours is not None and their is not None)


def _compacted_like(header: BatchHeader, other: BatchHeader) -> BatchHeader:
    """A header as it will be once compaction has settled its transaction, if that has happened to the other's."""
    if not header.is_transactional or other.is_transactional or not other.is_compacted:
        return header
    return read_header(blank(header)) if header.is_marker else plain_header(header)


def _records(batch: bytes, header: BatchHeader) -> Sequence[object] | None:
    """A batch's records; None where they cannot be decoded."""
    try:
        return decode_records(batch, 0, plain_header(header))
    except (InvalidRecord, UnsupportedAttribute):
        return None


def _fixed_fields(header: BatchHeader) -> tuple[int, ...]:
    """The header fields that compaction does not change."""
    return (
        header.base_offset, header.span, header.leader_epoch, header.append_time, header.run_time,
        header.base_timestamp, header.producer_id, header.producer_epoch, header.base_sequence,
        header.attributes & ~COMPRESSION_MASK, header.stamp_attributes & ~COMPACTED,
    )  # fmt: skip


def _difference(mine: ScannedBatch | None, other: ScannedBatch | None) -> Difference:
    """The difference at the lower offset of two batches: unless both begin there, one replica has none."""
    offset = min(batch.header.base_offset for batch in (mine, other) if batch is not None)
    at = [batch if batch is not None and batch.header.base_offset == offset else None for batch in (mine, other)]
    return Difference(offset, at[0], at[1])
