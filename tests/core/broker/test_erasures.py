"""What a cluster answers to an erasure, and what it serves afterwards."""

from unittest import mock

import pytest
from simulation.erasure_invariants import stamp_checksum
from simulation.scenario import Scenario

from zbroker.core.log.log import Log
from zbroker.core.log.read_requests import Read
from zbroker.errors import InvalidRequest, NotReady, UnsupportedVersion
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.erasures import make_erasure
from zbroker.protocol.features import KEEP_LEVEL


@pytest.fixture(autouse=True)
def erased_batches_keep_their_identity(monkeypatch):
    monkeypatch.setattr("zbroker.testing.simulator.disk_logs.batch_checksum", stamp_checksum)


class Meters(Scenario):
    def answer(self, request, body=None, node=None):
        found = self.ask(node or self.leader.name, request, body)
        self.cluster.run_until(lambda: found, 10, "an answer")
        return found[0]

    def write(self, *rows):
        """Writes one batch of (key, timestamp) rows."""
        first, last = rows[0][1], max(time for _, time in rows)
        records = [(time - first, key, b"%s at %d" % (key, time), ()) for key, time in rows]
        batch = encode_batch(records, base_timestamp=first, max_timestamp=last)
        return self.answer(messages.Produce(topic="t", topic_id=self.topic_id, timeout=2000), batch).base_offset

    def request(self, name="e1", **selection):
        end = self.answer(messages.ListOffsets(topic="t"))
        erasure = make_erasure(name, [(end.offset, end.leader_epoch)], **selection)
        return messages.EraseRecords(name="t", topic_id=self.topic_id, erasure=erasure)

    def erase(self, name="e1", **selection):
        return self.answer(self.request(name, **selection))


def test_erased_records_are_not_read_and_later_ones_are():
    meters = Meters()
    meters.write((b"ann", 10), (b"bob", 11), (b"ann", 20))
    meters.write((b"ann", 12))
    reply = meters.erase(keys=[b"ann"], until=20)
    meters.write((b"ann", 13))
    assert reply.late == []
    assert meters.values() == [b"bob at 11", b"ann at 20", b"ann at 13"]


@pytest.mark.parametrize("rows", [[(b"ann", 900)], [(b"ann", 900), (b"bob", 10)]])
def test_a_search_by_time_passes_an_erased_record(rows):
    meters = Meters()
    meters.write(*rows)
    meters.write((b"bob", 20))
    wanted = meters.write((b"bob", 30))
    meters.erase(keys=[b"ann"])
    found = meters.answer(messages.ListOffsets(topic="t", at="time", timestamp=25))
    assert (found.offset, found.timestamp, found.erasure) == (wanted, 30, "e1")


def test_a_leader_does_not_serve_a_reader_that_knows_a_later_erasure():
    meters = Meters()
    meters.write((b"ann", 10))
    meters.erase("e1", keys=[b"ann"])
    meters.erase("e2", keys=[b"bob"])
    assert isinstance(meters.answer(messages.Fetch(topic="t", erasure="e1")), messages.FetchReply)
    assert isinstance(meters.answer(messages.Fetch(topic="t", erasure="e3")), NotReady)


def test_a_read_that_is_under_way_when_the_erasure_arrives_is_not_served():
    meters = Meters(nodes=1)
    meters.write((b"ann", 10), (b"bob", 11))
    request = meters.request(keys=[b"ann"])
    log, held = meters.leader.broker.replica_manager.find(meters.topic_id, 0).log, []
    submit = Log.submit
    with mock.patch.object(Log, "submit", lambda *call: held.append(call) if type(call[1]) is Read else submit(*call)):
        answers = meters.ask(meters.leader.name, messages.Fetch(topic="t"))
        meters.cluster.run_until(lambda: held, 5)
    meters.answer(request)
    submit(log, held[0][1])
    meters.cluster.run_until(lambda: answers, 5)
    assert isinstance(answers[0], NotReady)
    assert meters.values() == [b"bob at 11"]


def test_the_answer_names_a_running_replica_that_has_not_heard_of_the_erasure():
    meters = Meters(session_timeout=9000)
    meters.write((b"ann", 10))
    request = meters.request(keys=[b"ann"])
    controller = meters.controller
    late = next(each for each in meters.followers if each is not controller)
    meters.cut((controller, late))
    assert meters.answer(request, node=controller.name).late == [late.name]


def test_a_name_is_used_once():
    meters = Meters()
    meters.write((b"ann", 10))
    meters.erase("e1", keys=[b"ann"], once="week.csv")
    meters.write((b"ann", 11))
    assert len(meters.erase("e2", keys=[b"ann"], once="week.csv").topic.erasures) == 1
    assert isinstance(meters.erase("e3", keys=[b"bob"], once="week.csv"), InvalidRequest)
    assert meters.values() == [b"ann at 11"]


@pytest.mark.parametrize(
    ("settings", "selection", "sentence"),
    [
        ({}, {}, "needs keys, a period, or both"),
        ({}, {"since": 5, "until": 5}, "must begin before it ends"),
        ({"cleanup": "compact"}, {"since": 5}, "is compacted, so a period cannot be erased"),
    ],
)
def test_a_selection_is_refused(settings, selection, sentence):
    refusal = Meters(nodes=1, **settings).erase(**selection)
    assert isinstance(refusal, InvalidRequest)
    assert sentence in str(refusal)


def test_an_upgraded_cluster_erases_once_the_upgrade_is_finished():
    meters = Meters(feature_level=KEEP_LEVEL)
    meters.write((b"ann", 10), (b"bob", 11))
    for machine in meters.cluster.machines.values():
        machine.kill()
    del meters.cluster.settings["feature_level"]
    meters.cluster.heal()
    meters.cluster.run_until(lambda: meters.end() == 2 and meters.in_sync(), 20, "it serves")
    assert isinstance(meters.erase(keys=[b"ann"]), UnsupportedVersion)
    meters.admin.call(messages.FinishUpgrade())
    meters.erase(keys=[b"ann"])
    assert meters.values() == [b"bob at 11"]
