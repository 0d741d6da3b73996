"""What backups, stream apps and the console make of a fetched chunk."""

import pytest

from zbroker.errors import CorruptBatch, DataDamaged, OffsetOutOfRange
from zbroker.protocol.batch import encode_batch, stamp
from zbroker.protocol.chunks import READ_ATTEMPTS, ChunkReader, joined, offset_behind


def batch_at(offset):
    batch = encode_batch([(0, None, b"a", ()), None, (0, None, b"c", ())], base_timestamp=0, max_timestamp=0)
    stamp(batch, base_offset=offset, append_time=0, run_time=0, leader_epoch=0)
    return bytes(batch)


def test_a_chunk_is_cut_to_the_wanted_offsets():
    batches = ChunkReader(4).take(b"".join(map(batch_at, (0, 3, 6, 9))), 9)
    assert joined(batches) == batch_at(3) + batch_at(6)
    assert [batch.records(4)[0] for batch in batches] == [[5], [6, 8]]
    assert joined(ChunkReader(4).take(None, 4)) == b""


def test_a_damaged_chunk_is_fetched_again_but_not_for_ever():
    reader, damaged = ChunkReader(0), batch_at(0)[:-1] + b"!"
    assert [reader.take(damaged, 3) for _ in range(READ_ATTEMPTS - 1)] == [None] * (READ_ATTEMPTS - 1)
    with pytest.raises(CorruptBatch):
        reader.take(damaged, 3)


def test_reading_goes_on_only_further_on():
    deleted = OffsetOutOfRange("", start=5, end=9)
    assert [offset_behind(deleted, 2), offset_behind(deleted, 12)] == [5, None]
    assert [offset_behind(DataDamaged("", next=7), 2), offset_behind(DataDamaged(""), 2)] == [7, None]
