"""A consumer gives the same records, positions and errors, from single batches, from runs and from packs.

One difference is meant. Within a batch or a run, the position is the offset of the next record. So if a batch begins
with erased records, the position before it is its base offset, but within a run it is that of its first record.
"""

from contextlib import suppress
from itertools import count, dropwhile

import msgspec
import pytest
from support.fakebroker import FakeBroker
from support.packed_topics import with_packs
from support.patience import PATIENCE
from support.untidy_logs import IN_THE_PAYLOAD, TIME, same_without_runs, untidy_batches

from zbroker import Consumer
from zbroker.errors import InvalidRecord, SerializationError
from zbroker.protocol.batch import read_header
from zbroker.protocol.chunks import Batch
from zbroker.protocol.markers import is_blank

OPTIONS = [
    {"start": "earliest", "until_end": True},
    {"start": 5, "until_end": True, "deserializer": "json"},
    {"start": 2, "until": ("time", TIME + 90_000)},
]


def erased_offsets(batches):
    """Returns the offsets without a record in batches that are neither blank nor compacted."""
    erased = set()
    for batch in batches:
        header = read_header(batch)
        if not (header.is_compacted or header.is_control or is_blank(header)):
            with suppress(InvalidRecord):
                erased |= set(range(header.base_offset, header.next_offset)) - set(
                    Batch(batch, 0, header).records(0)[0]
                )
    return erased


def read(broker, options):
    found = []
    with Consumer(broker.server, "t", **options) as consumer:
        while True:
            try:
                records = consumer.poll(PATIENCE, 1)
            except (InvalidRecord, SerializationError) as error:
                found.append((str(error), error.details, consumer.position()))
                consumer.skip_damaged()
                continue
            # As in any batch, the position in a run passes the following records that are not of the period.
            position = None if records and "until" in options else consumer.position()
            found.append((list(map(msgspec.structs.astuple, records)), position))
            if not records:
                return found


def read_in_all_ways(batches):
    with FakeBroker({"t": 1}) as broker:
        log = broker.topics["t"][0]
        for batch in batches:
            header = read_header(batch)
            log.batches.append((header.base_offset, header.next_offset, batch))
            log.end, log.epoch = header.next_offset, max(1, header.leader_epoch)
        return [step for options in OPTIONS for step in read(broker, options)]


def assert_same_steps(joined, single, erased):
    for step, wanted in zip(joined, single, strict=True):
        if step != wanted:
            records, position = wanted
            assert records
            behind_erased = {tp: next(dropwhile(erased.__contains__, count(at))) for tp, at in position.items()}
            assert step == (records, behind_erased)


def assert_read_alike(batches, *, loose=False):
    """Asserts that a consumer takes the same steps with runs and without. Returns those without."""
    readings = []

    def read_records():
        readings.append(read_in_all_ways(batches))
        return [step[0] for step in readings[-1]]

    assert len(same_without_runs(read_records, loose=loose)) > 300
    single, in_runs = readings
    assert_same_steps(in_runs, single, erased_offsets(batches))
    return single


@pytest.mark.parametrize("seed", range(17))
def test_untidy_and_malformed_batches(seed):
    batches = untidy_batches(seed)
    single = assert_read_alike(batches)
    assert_same_steps(read_in_all_ways(with_packs(batches)), single, erased_offsets(batches))


@pytest.mark.parametrize("seed", range(len(IN_THE_PAYLOAD)))
def test_loose_packs(seed):
    assert_read_alike(untidy_batches(seed, IN_THE_PAYLOAD), loose=True)
