"""A pack gives back its batches and their records, is laid out as the protocol's page says, and is never misread."""

import random
import zlib
from itertools import accumulate, islice

import msgspec
import pytest
from support.packed_topics import pack_of, with_packs
from support.untidy_logs import MALFORMED, TIME, untidy_batches

from zbroker.errors import CorruptBatch, UnsupportedAttribute
from zbroker.protocol import compression
from zbroker.protocol.batch import (
    APPEND_TIME,
    HEADER_SIZE,
    MAX_INT64,
    encode_batch,
    finish_batch,
    iter_batches,
    read_header,
    single_batch,
    stamped,
    validate_batch,
)
from zbroker.protocol.packs import PACK_BYTES_MAX, may_pack, read_columns, read_timestamps, rebuild, without_packs
from zbroker.protocol.runs import Pack, join_runs

PLAIN = ["plain", "plain"]


def readings(count=300, *, writer=2**60, is_restored=False, attributes=0):
    rng, time, batches = random.Random(1), TIME, []
    for number in range(count):
        time += rng.randrange(2000)
        batch = encode_batch(
            [(0, b"oven", b"%d" % rng.randrange(100), ())], base_timestamp=time, max_timestamp=time,
            producer_id=-writer if is_restored else writer, producer_epoch=0, base_sequence=number,
        )  # fmt: skip
        batches.append(stamped(batch, number, time + 2, 5 if is_restored else time - TIME, 0, attributes)[0])
    return batches


def only_run(chunk):
    (run,) = join_runs(chunk, iter_batches(chunk))
    return run


@pytest.mark.parametrize("seed", range(17))
def test_untidy_logs_come_back_in_pieces_of_any_size(seed):
    batches = untidy_batches(seed)
    size = 400 * seed
    pieces = list(without_packs(b"".join(with_packs(batches)), 0, size))
    assert b"".join(piece for piece, _ in pieces) == b"".join(batches)
    for piece, following in pieces:
        assert len(piece) <= size or single_batch(piece)
        assert following == max(header.next_offset for _, header in iter_batches(piece))


@pytest.mark.parametrize(
    "batches", [untidy_batches(1, PLAIN), readings(), readings(attributes=APPEND_TIME), readings(is_restored=True)]
)
def test_a_pack_has_the_records_and_the_last_times_of_its_run(batches):
    pack, run = only_run(pack_of(batches)), only_run(b"".join(batches))
    assert pack.decode() == run.decode()
    assert read_timestamps(pack.chunk, 0, pack.header) == run.decode().timestamps
    assert pack.batches() == run.batches()
    for field in ("base_offset", "span", "plain_size", "append_time", "run_time", "leader_epoch"):
        assert getattr(pack.header, field) == getattr(run.header, field)


def test_restored_batches_pack_as_well_as_live_batches():
    assert len(pack_of(readings(is_restored=True))) <= len(pack_of(readings())) < 300 * 10


def test_flush_marks_are_not_stored():
    marked = readings()
    marked[3][HEADER_SIZE - 1] = 1
    assert pack_of(marked) == pack_of(readings())


@pytest.mark.parametrize("kind", [*MALFORMED, "lz4", "large", "str", "blank", "compacted", "control"])
def test_only_plain_batches_may_be_packed(kind):
    assert not all(may_pack(batch, 0, read_header(batch)) for batch in untidy_batches(1, [kind, kind]))


def test_a_long_array_head_is_not_packed():
    payload = b"\xdc\x00\x01" + msgspec.msgpack.encode((0, None, b"", ()))
    batch = finish_batch(bytearray(HEADER_SIZE) + payload, 1, base_timestamp=1, max_timestamp=1)
    assert not may_pack(batch, 0, read_header(batch))


def test_there_is_no_pack_that_would_lose_something_or_save_nothing():
    *batches, last = readings(20)
    assert pack_of([*batches[:5], *batches[6:]]) is None
    assert pack_of([*batches, stamped(last, 19, TIME, TIME, 1, 0)[0]]) is None
    assert pack_of([*batches, stamped(last, 19, -MAX_INT64, TIME, 0, 0)[0]]) is None
    assert pack_of(readings(PACK_BYTES_MAX // HEADER_SIZE)) is None
    assert pack_of([last]) is None


def test_a_producer_cannot_send_a_pack():
    with pytest.raises(UnsupportedAttribute):
        validate_batch(pack_of(readings()), max_length=1 << 20, allow_control=True)


def test_no_changed_byte_gives_other_batches_even_without_the_packs_own_crc():
    batches = untidy_batches(1, PLAIN, 12)
    pack = pack_of(batches)
    header = read_header(pack)
    for at in range(HEADER_SIZE, len(pack)):
        changed = pack.copy()
        changed[at] ^= 1 << at % 8
        columns = read_columns(changed, 0, header)
        assert columns is None or set(map(len, columns)) == {header.span}
        try:
            assert rebuild(changed, 0, header) == b"".join(batches)
        except CorruptBatch:
            (batch,) = Pack(changed, header, [0], [header]).batches()
            with pytest.raises(UnsupportedAttribute) as refusal:
                batch.records(0)
            assert refusal.value.details == {"first": 0, "next": header.span}


@pytest.mark.parametrize("batches", [untidy_batches(1, PLAIN), readings(), readings(is_restored=True)])
def test_the_layout_is_that_of_the_protocols_page(batches):
    def column(name):
        length, frame = fields[name]
        return msgspec.msgpack.decode(compression.decompress(compression.ZSTD, frame, length))

    def times(name):
        is_relative, fields[name] = fields[name]
        return [time + is_relative * base for time, base in zip(accumulate(column(name)), arrivals, strict=True)]

    names = "check records spans append_times base_timestamps durations run_times producers writers sequence_gaps"
    fields = dict(zip(names.split(), msgspec.msgpack.decode(pack_of(batches)[HEADER_SIZE:]), strict=True))
    arrivals = list(accumulate(column("append_times")))
    records, producers, offset = iter(column("records")), column("producers"), 0
    for original, arrival, time, run_time, span, duration, writer, gap in zip(
        batches, arrivals, times("base_timestamps"), times("run_times"),
        *map(column, ("spans", "durations", "writers", "sequence_gaps")), strict=True,
    ):  # fmt: skip
        producer, epoch, sequence = producers[writer]
        batch = encode_batch(
            list(islice(records, span)), base_timestamp=time, max_timestamp=time + duration, producer_id=producer,
            producer_epoch=epoch, base_sequence=sequence + gap,
        )  # fmt: skip
        assert stamped(batch, offset, arrival, run_time, 0, 0)[0] == original
        producers[writer][2] += gap + span
        offset += span
    assert fields["check"] == zlib.crc32(b"".join(batches))
