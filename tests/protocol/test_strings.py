"""Every decoder of records takes a MessagePack str as its bytes."""

import msgpack
import pytest

from zbroker.protocol import compacted_batch
from zbroker.protocol.batch import HEADER_SIZE, decode_records, finish_batch, read_header
from zbroker.protocol.chunks import Batch


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(1, 1), (5000, 1), (2, 200_000)])
def test_a_str_is_read_as_its_bytes(count, size):
    value = b"\xb0C" * size
    payload = msgpack.packb([[0, b"k\xff", value, [[b"n\xff", b"\xfe"], ["ü", None]]]] * count, use_bin_type=False)
    batch = finish_batch(bytearray(HEADER_SIZE) + payload, count, base_timestamp=0, max_timestamp=0)
    header = read_header(batch)
    expected = [(0, b"k\xff", value, (("n\\xff", b"\xfe"), ("ü", None)))] * count
    assert decode_records(batch, 0, header) == expected
    assert [row.value for _, rows in Batch(batch, 0, header).slices(0) for row in rows] == [value] * count
    assert [row.value for rows in compacted_batch.iter_value_records(batch, header) for row in rows] == [value] * count
    assert [key for keys in compacted_batch.iter_keys(batch, header) for key in keys] == [b"k\xff"] * count
    compacted_batch.require_keys(batch, header)
    remaining = [row for rows in compacted_batch.iter_records(batch, header) for row in rows]
    compacted = compacted_batch.encode_remaining(header, remaining)
    assert decode_records(compacted, 0, read_header(compacted)) == expected
