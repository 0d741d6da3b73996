"""What backups, stream apps and the console make of a fetched chunk."""

import asyncio

import pytest

from zbroker.client.partition_reader import READ_ATTEMPTS, NamedPartition, PartitionReader
from zbroker.errors import (
    CorruptBatch,
    DataDamaged,
    Diverged,
    InvalidRecord,
    LimitReached,
    OffsetOutOfRange,
    UnsupportedAttribute,
)
from zbroker.protocol.batch import encode_batch, finish_batch, read_header, stamp
from zbroker.protocol.chunks import HEADERS_MAX, SLICE_BYTES, Batch, joined
from zbroker.protocol.messages import FetchReply
from zbroker.protocol.unreadable import find_gap, unreadable_offsets


def batch_at(offset):
    batch = encode_batch([(0, None, b"a", ()), None, (0, None, b"c", ())], base_timestamp=0, max_timestamp=0)
    stamp(batch, base_offset=offset, append_time=0, run_time=0, leader_epoch=0)
    return bytes(batch)


def fetch(offset, next_offset, *chunks):
    """Returns the batches of a fetch whose attempts get the chunks in turn."""
    left = list(chunks)

    async def exchange(_message, _body):
        return FetchReply(next_offset=next_offset), left.pop(0)

    return asyncio.run(PartitionReader(exchange, NamedPartition("t", "id", 0)).fetch(offset))[1]


def test_a_chunk_is_cut_to_the_wanted_offsets():
    batches = fetch(4, 9, b"".join(map(batch_at, (0, 3, 6, 9))))
    assert joined(batches) == batch_at(3) + batch_at(6)
    assert [batch.records(4)[0] for batch in batches] == [[5], [6, 8]]
    assert joined(fetch(4, 4, None)) == b""


def test_a_damaged_chunk_is_fetched_again_but_not_for_ever():
    damaged = [batch_at(0)[:-1] + b"!"] * READ_ATTEMPTS
    assert joined(fetch(0, 3, *damaged[1:], batch_at(0))) == batch_at(0)
    with pytest.raises(CorruptBatch):
        fetch(0, 3, *damaged, batch_at(0))


def test_reading_goes_on_only_further_on():
    deleted = OffsetOutOfRange("", start=5, end=9)
    assert [find_gap(deleted, 2), find_gap(deleted, 12)] == [("deleted", range(2, 5), True), None]
    assert [find_gap(DataDamaged("", next=7), 2), find_gap(DataDamaged(""), 2)] == [
        ("damaged", range(2, 7), True),
        None,
    ]


def batch_of(records):
    data = encode_batch(records, base_timestamp=0, max_timestamp=0, codec=2)
    stamp(data, base_offset=10, append_time=0, run_time=0, leader_epoch=0)
    return Batch(data, 0, read_header(data))


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 11, 30_000, 60_009])
def test_slices_have_the_same_records_and_a_bounded_size(first):
    rows = [(n, None, b"v" * (300_000 if n == 20_000 else 1), ()) if n % 7 else None for n in range(60_000)]
    batch = batch_of(rows)
    slices = list(batch.slices(first))
    assert tuple([item for part in slices for item in part[side]] for side in (0, 1)) == batch.records(first)
    assert max(len(offsets) for offsets, _ in slices) < SLICE_BYTES / 6


@pytest.mark.slow
def test_a_record_with_too_many_headers_is_refused_before_it_is_decoded():
    assert len(list(batch_of([(0, None, None, (("", None),) * HEADERS_MAX)]).slices(0))) == 1
    with pytest.raises(InvalidRecord, match="50,001 headers") as refused:
        list(batch_of([(0, None, None, (("", None),) * (HEADERS_MAX + 1))]).slices(0))
    assert find_gap(refused.value, 10).offsets.stop == 11


@pytest.mark.parametrize("start", [b"\x91\xc0", b"\x91\xc1", b"\x91" * 5000, b"\x91\xc6\xff\xff\xff\xff"], ids=len)
def test_a_large_malformed_payload_is_an_invalid_record(start):
    data = finish_batch(bytearray(100) + start + bytes(SLICE_BYTES), 1, base_timestamp=0, max_timestamp=0)
    with pytest.raises(InvalidRecord):
        list(Batch(data, 0, read_header(data)).slices(0))


def test_only_damaged_and_malformed_records_may_be_skipped():
    assert unreadable_offsets(DataDamaged(first=2, next=7)) == range(2, 7)
    assert unreadable_offsets(InvalidRecord(first=2, next=7), 4) == range(4, 7)
    assert unreadable_offsets(InvalidRecord(reason="schema"), 4) is None
    assert unreadable_offsets(LimitReached(unreadable=[2, 7]), 2) is None
    for kind in (CorruptBatch, Diverged, UnsupportedAttribute):
        assert unreadable_offsets(kind(first=2, next=7)) is None
