"""A door that opened under a release raises its alarm on time after an upgrade, in simulated time."""

import pickle
from itertools import count

import pytest
from released.programs import doors
from released.releases import EIGHTH, SEVENTH, TENTH
from released.stored import extract

from zbroker.protocol.batch import read_header
from zbroker.protocol.chunks import Batch
from zbroker.streams import simulation
from zbroker.streams.memory_broker import MemoryLog

pytestmark = [pytest.mark.slow, pytest.mark.keyless(reason="about stored state")]


def upgraded(case, topics):
    test = doors.simulate(*case)
    test.host.seconds = 180
    test.broker._ids = count(1000)  # the release has used the first producer ids
    for topic, (start, end, chunks) in topics.items():
        batches = [Batch(chunk, 0, read_header(chunk)) for chunk in chunks]
        producers = {batch.header.producer_id: batch.header for batch in batches if batch.header.producer_id >= 0}
        test.broker.logs[topic] = [MemoryLog(batches, start, end, producers)]
    return test


@pytest.mark.parametrize("commit", [SEVENTH, EIGHTH, TENTH])
def test_pending_alarms_come_neither_early_nor_late(commit, tmp_path, monkeypatch):
    monkeypatch.setattr(simulation, "TICKS_IN_FULL", 1)
    stored = pickle.loads((extract("doors", commit, tmp_path) / "topics.pickle").read_bytes())
    for case in doors.CASES:
        with upgraded(case, stored[case]) as test:
            doors.send(test, "brief", 0)
            for door, due in [("first", 300), ("slow", 360), ("last", 480)]:
                test.advance(f"{due - 10 - round(test.host.seconds)}s")
                assert test.read("alarms") == [], case
                test.advance("20s")
                assert [record.key for record in test.read("alarms")] == [door], case
            test.finish()
            assert test.read("alarms") == [], case
