"""Earlier releases' `last`, `ttl=`, extremes and alarms go on without a reset, and follow today's rules."""

import pickle
from itertools import count

import pytest
from released.programs import plant_apps
from released.programs.plant_apps import DAY, order
from released.releases import FOURTEENTH, HERE, OLDEST_PEER

from zbroker.protocol.batch import read_header
from zbroker.protocol.chunks import Batch
from zbroker.streams import simulation
from zbroker.streams.memory_broker import MemoryLog

pytestmark = [pytest.mark.tools, pytest.mark.keyless(reason="about stored state")]


def restored(start, end, chunks):
    batches = [Batch(chunk, 0, read_header(chunk)) for chunk in chunks]
    producers = {batch.header.producer_id: batch.header for batch in batches if batch.header.producer_id >= 0}
    return MemoryLog(batches, start, end, producers)


@pytest.mark.parametrize("commit", [OLDEST_PEER, FOURTEENTH])
def test_state_goes_on(commit, install, tmp_path, monkeypatch):
    def table(topic):
        return {record.key: record.value for record in test.rows(topic)}

    def notices(topic):
        return [(record.key, next(iter(record.value))) for record in test.read(topic)]

    monkeypatch.setattr(simulation, "TICKS_IN_FULL", 1)
    install(commit).python(HERE / "programs/plant_apps.py", tmp_path / "topics")
    with plant_apps.simulate() as test:
        test.host.seconds = 120
        test.broker._ids = count(1000)  # the release has used the first producer ids
        for topic, logs in pickle.loads((tmp_path / "topics").read_bytes()).items():
            test.broker.logs[topic] = [restored(*log) for log in logs]

        for number, customer in [(3, "ann"), (3, None), (2, None)]:
            order(test, number, customer)
        assert table("open") == {"ann": {"n": 2, "newest": 1}}

        test.send("visits", 1, "old", timestamp=test.now - 100 * DAY)
        test.send("visits", 1, "ann")
        assert table("active") == {"ann": {"n": 3}, "bob": {"n": 1}}
        assert table("latest") == {"all": {"n": 3}}

        assert table("highest") == {"north": {"high": "unavailable"}}
        test.send("halls", 24, "north")
        assert table("highest") == {"north": {"high": 24}}

        for badge in ('"17"', '"18"'):
            test.send("badges", badge, "gate")
        assert table("people") == {"gate": {"n": 2}}

        assert (notices("weak"), notices("warm")) == ([], [("freezer", "alarm")])
        test.send("readings", -20, "fast", timestamp=test.now + 600_000, arrival=test.now)
        test.send("readings", -20, "freezer")
        test.advance("6m")
        assert (notices("weak"), notices("warm")) == ([("dead", "alarm")], [("freezer", "cleared")])
        assert test.warnings == []
