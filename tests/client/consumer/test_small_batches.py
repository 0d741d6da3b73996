"""A consumer gives the same records, positions and errors, from single batches, from runs and from packs."""

import msgspec
import pytest
from support.fakebroker import FakeBroker
from support.packed_topics import with_packs
from support.patience import PATIENCE
from support.untidy_logs import TIME, same_without_runs, untidy_batches

from zbroker import Consumer
from zbroker.errors import InvalidRecord, SerializationError
from zbroker.protocol.batch import read_header

OPTIONS = [
    {"start": "earliest", "until_end": True},
    {"start": 5, "until_end": True, "deserializer": "json"},
    {"start": 2, "until": ("time", TIME + 90_000)},
]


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


@pytest.mark.parametrize("seed", range(17))
def test_untidy_and_malformed_batches(seed):
    batches = untidy_batches(seed)
    found = same_without_runs(lambda: read_in_all_ways(batches))
    assert len(found) > 300
    assert read_in_all_ways(with_packs(batches)) == found
