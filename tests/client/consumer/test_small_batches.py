"""A consumer gives the same records, positions and errors, from single batches, from runs and from packs."""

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


def read(broker, options, erased):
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
            # It also passes the erased records that follow, so it is compared behind them.
            position = position and {tp: next(dropwhile(erased.__contains__, count(at))) for tp, at in position.items()}
            found.append((list(map(msgspec.structs.astuple, records)), position))
            if not records:
                return found


def read_in_all_ways(batches, erased):
    with FakeBroker({"t": 1}) as broker:
        log = broker.topics["t"][0]
        for batch in batches:
            header = read_header(batch)
            log.batches.append((header.base_offset, header.next_offset, batch))
            log.end, log.epoch = header.next_offset, max(1, header.leader_epoch)
        return [step for options in OPTIONS for step in read(broker, options, erased)]


@pytest.mark.parametrize("seed", range(17))
def test_untidy_and_malformed_batches(seed):
    batches = untidy_batches(seed)
    erased = erased_offsets(batches)
    found = same_without_runs(lambda: read_in_all_ways(batches, erased))
    assert len(found) > 300
    assert read_in_all_ways(with_packs(batches), erased) == found


@pytest.mark.parametrize("seed", range(len(IN_THE_PAYLOAD)))
def test_loose_packs(seed):
    batches = untidy_batches(seed, IN_THE_PAYLOAD)
    assert len(same_without_runs(lambda: read_in_all_ways(batches, erased_offsets(batches)), loose=True)) > 300
