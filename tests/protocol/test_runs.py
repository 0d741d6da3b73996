"""A run has the records of its batches, and the loop that checks a chunk agrees with the checks of a single batch."""

import pytest
from support.untidy_logs import UNTIDY, damaged, untidy_batches

from zbroker.core.log.segment import ScanCursor, pass_intact, valid_header_at
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import iter_batches, payload_intact, single_batch
from zbroker.protocol.packs import RUN_BYTES
from zbroker.protocol.runs import Run, join_runs


def until_error(items):
    found = []
    try:
        found.extend(items)
    except ZBrokerError as error:
        return found, repr(error)
    return found, None


@pytest.mark.parametrize("seed", range(20))
def test_joining_keeps_every_batch_before_the_damage_and_the_error(seed):
    chunk = damaged(b"".join(untidy_batches(seed)), seed)
    joined, error = until_error(join_runs(chunk, iter_batches(chunk)))
    batches = [batch[1:] for one in joined for batch in (one.batches() if isinstance(one, Run) else [one])]
    assert len(joined) < len(batches)
    assert (batches, error) == until_error(iter_batches(chunk))
    for field in ("size", "uncompressed_size", "span"):
        assert sum(getattr(one.header, field) for one in joined) == sum(getattr(one, field) for _, one in batches)


@pytest.mark.parametrize("kind", ["plain", "lz4", "zstd", "str", "blank", "append time", "1970"])
def test_what_devices_write_is_one_run(kind):
    chunk = b"".join(untidy_batches(1, [kind, kind]))
    (run,) = join_runs(chunk, iter_batches(chunk))
    assert list(zip(*run.decode(), strict=True)) == [
        (offset, batch.header.timestamp_of(row.timestamp_delta), row, batch.header.append_time)
        for batch in run.batches()
        for offset, row in zip(*batch.records(0), strict=True)
    ]


@pytest.mark.parametrize("limit", [3000, 1 << 30])
def test_a_run_is_bounded_by_its_uncompressed_size(limit):
    chunk = b"".join(untidy_batches(1, ["lz4", "zstd"], 1000))
    largest = max(one.header.uncompressed_size for one in join_runs(chunk, iter_batches(chunk), limit))
    assert min(limit, RUN_BYTES) // 2 < largest <= min(limit, RUN_BYTES)


def test_a_chunk_and_a_single_batch_are_checked_alike_for_every_bit():
    (batch,) = untidy_batches(1, count=1)
    for bit in range(8 * len(batch)):
        changed = bytearray(batch)
        changed[bit // 8] ^= 1 << bit % 8
        found, _ = until_error(iter_batches(changed))
        assert dict(found).get(0) == single_batch(changed)


@pytest.mark.parametrize("seed", range(60))
def test_a_node_serves_the_batches_that_its_scan_accepts(seed):
    batches = untidy_batches(seed, UNTIDY, 30)
    if seed % 3 == 0:
        batches[12:13] = [batches[12]] * (seed % 2 * 2)  # missing, or twice
    data = damaged(b"".join(batches), seed)
    end, limit = len(data) - 40 * seed, 20 + seed
    expected, at, stamps = ScanCursor(0, limit=40), 0, 0
    while header := valid_header_at(data, at, expected, exact=True):
        if at + header.size > end or header.next_offset > limit or not payload_intact(data, at, header):
            break
        expected.advance(header)
        at += header.size
        stamps |= header.stamp_attributes
    bounds = ScanCursor(0, limit=40)
    assert pass_intact(data, 0, end, bounds, limit) == (at, stamps)
    assert bounds == expected
