"""The shortcut for small batches passes nothing that a reader cannot decode."""

import random
from collections import Counter

import pytest

from zbroker.core.broker.requests.record_check import is_plainly_readable
from zbroker.protocol.batch import HEADER_SIZE, decode_records, encode_batch, read_header


def batch_of(value, **header):
    return encode_batch([(0, b"oven", value, [("unit", b"C")])], base_timestamp=1, max_timestamp=1, **header)


def test_only_a_small_batch_without_attributes_takes_the_shortcut():
    assert is_plainly_readable(batch_of(b"21.5"))
    assert is_plainly_readable(memoryview(batch_of(b"21.5")))
    assert not is_plainly_readable(batch_of(bytes(5000)))
    assert not is_plainly_readable(batch_of({"celsius": 21.5}))
    marked_as_compressed = bytearray(batch_of(b"21.5"))
    marked_as_compressed[6] = 1
    assert read_header(marked_as_compressed).compression == 1
    assert not is_plainly_readable(marked_as_compressed)


def test_a_batch_that_is_cut_short_does_not_take_the_shortcut():
    batch = batch_of(b"21.5")
    assert not any(is_plainly_readable(batch[:length]) for length in range(len(batch)))


@pytest.mark.slow
def test_a_reader_decodes_each_changed_record_that_takes_the_shortcut():
    rng = random.Random(1)
    verdicts = Counter()
    for _ in range(5000):
        batch = bytearray(batch_of(b"21.5"))
        batch[rng.randrange(HEADER_SIZE + 1, len(batch))] = rng.randrange(256)
        is_readable = is_plainly_readable(batch)
        verdicts[is_readable] += 1
        if is_readable:
            assert len(decode_records(batch, 0, read_header(batch))) == 1
    assert min(verdicts[True], verdicts[False]) > 500
