"""The archive's reader gives the same records and notes, whether it joins small batches to runs or not."""

from types import SimpleNamespace

import msgspec
import pytest
from support.packed_topics import with_packs
from support.untidy_logs import IN_THE_PAYLOAD, TIME, same_without_runs, untidy_batches

from zbroker.client.periods import Period
from zbroker.data.archive.log_reader import LogReader
from zbroker.protocol.batch import iter_batches, read_header
from zbroker.protocol.chunks import single_batches
from zbroker.protocol.loose_packs import iter_packed
from zbroker.protocol.messages import FetchReply

TOPIC = SimpleNamespace(name="t", settings={"cleanup": "compact"})


def read(batches, first, end, check=iter_batches, **options):
    log_end = read_header(batches[-1]).next_offset

    def fetch(_topic, _partition, offset, _epoch, **_):
        chunk = b"".join(batch for batch in batches if read_header(batch).next_offset > offset)
        return FetchReply(next_offset=log_end, high_watermark=log_end), single_batches(chunk, check(chunk))

    damage = []
    client = SimpleNamespace(read=fetch)
    reader = LogReader(client, TOPIC, 0, first, lambda offsets: damage.append((offsets, reader.malformed)), **options)
    records = [msgspec.structs.astuple(record) for piece in reader.pieces(end) for record in piece]
    return records, damage, {name: value for name, value in vars(reader).items() if not name.startswith("_")}


@pytest.mark.parametrize("seed", range(34))
def test_untidy_and_malformed_batches(seed):
    batches = untidy_batches(seed)
    same_without_runs(
        lambda: [
            read(batches, 0, 1000),
            read(batches, seed, 100 + seed, stops_at_damage=True),
            read(batches, 0, 1000, period=Period(TIME + 1000 * seed, TIME + 90_000)),
        ]
    )


@pytest.mark.parametrize("seed", range(17))
def test_packs_give_the_same_records_and_notes(seed):
    def in_period(log):
        records, damage, notes = read(log, 0, 1000, period=period)
        return [record for record in records if record[3] in period], damage, notes["offset"], notes["removed"]

    batches = untidy_batches(seed)
    packed = with_packs(batches)
    period = Period(TIME + 1000 * seed, TIME + 90_000)
    assert read(packed, 0, 100 + seed) == read(batches, 0, 100 + seed)
    assert in_period(packed) == in_period(batches)


@pytest.mark.parametrize("seed", range(len(IN_THE_PAYLOAD)))
def test_loose_packs_give_the_same_records_and_notes(seed):
    def in_period():
        records, damage, notes = read(batches, 0, 1000, iter_packed, period=period)
        return [record for record in records if record[3] in period], damage, notes["offset"], notes["removed"]

    batches = untidy_batches(seed, IN_THE_PAYLOAD)
    period = Period(TIME + 1000 * seed, TIME + 90_000)
    same_without_runs(lambda: [read(batches, 0, 100, iter_packed), read(batches, 3, 1000, iter_packed)], loose=True)
    same_without_runs(in_period, loose=True)
