"""Ten years of erasures fit, and cost nobody but the readers of their records."""

import pytest
from core.broker.test_erased_bytes import Disks
from core.broker.test_erasures import Meters, erased_batches_keep_their_identity  # noqa: F401
from msgspec.structs import replace

from zbroker.client.admin.operations import describe
from zbroker.client.network.known_erasures import KnownErasures
from zbroker.core.metadata import state as state_module
from zbroker.core.metadata.controller.erasures import erase_records
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import TopicDeleted
from zbroker.errors import InvalidRequest, UnsupportedVersion
from zbroker.protocol import erasures, frames, messages
from zbroker.protocol.erasures import KEYS_MAX, Rule, make_erasure
from zbroker.protocol.features import ERASE_LEVEL


def state_of(meters):
    return meters.leader.broker.quorum.cluster_state.copy()


def test_an_erasure_takes_the_most_keys():
    meters = Meters()
    meters.write((b"ann", 10), (b"bob", 11))
    meters.erase(keys=[b"ann", *(b"%d" % number for number in range(KEYS_MAX - 1))], salt="topic")
    assert meters.values() == [b"bob at 11"]


def test_ten_years_of_ten_customers_a_day_fit_into_a_topic_with_50_partitions():
    meters = Meters(nodes=1)
    state, request = state_of(meters), meters.request(keys=[b"ann"], salt="topic")
    earlier = make_erasure("earlier", [(10**9, 0)] * 50, [b"bob"], salt="topic")
    state.topics[meters.topic_id].erasures = (earlier,) * 36_500
    assert [record.erasure.id for record in erase_records(state, request)] == [request.erasure.id]
    state.topics[meters.topic_id].erasures = (replace(earlier, keys=earlier.keys * KEYS_MAX),) * 200
    with pytest.raises(InvalidRequest, match="no room for more than its 200 erasures"):
        erase_records(state, request)


def test_erasures_that_share_a_salt_keep_their_names_apart():
    meters = Meters(nodes=1)
    for name, once in ("e1", None), ("e2", None), ("e3", "fix"), ("e4", "fix"):
        meters.erase(name, keys=[b"ann"], once=once, salt="topic")
    assert [each.id for each in state_of(meters).topics[meters.topic_id].erasures] == ["e1", "e2", "e3"]


def test_replies_carry_each_erasure_once_and_a_client_has_them_all(monkeypatch):
    meters, sent, complete = Meters(nodes=1), [], KnownErasures.complete

    def count_and_complete(self, reply, *rest):
        if self is meters.prober.network.erasures:
            sent.extend(each.id for topic in reply.topics for each in topic.erasures)
        complete(self, reply, *rest)

    def look(topics):
        return [each.id for each in meters.answer(messages.Metadata(topics=topics)).topics[0].erasures]

    monkeypatch.setattr(KnownErasures, "complete", count_and_complete)
    meters.erase("e1", keys=[b"ann"])
    meters.erase("e2", keys=[b"bob"])
    assert look(["t"]) == look(None) == ["e1", "e2"]
    assert [each.id for each in meters.erase("e3", keys=[b"eve"]).topic.erasures] == ["e3"]
    assert look(["t"]) == look(["t"]) == sent == ["e1", "e2", "e3"]
    topic = meters.leader.broker.quorum.cluster_state.topics[meters.topic_id]
    topic.erasures = topic.erasures[:2]  # as after a loss of metadata
    assert look(["t"]) == ["e1", "e2"]
    meters.prober.network.erasures = KnownErasures()
    meters.prober.network.erasures.are_needed = False
    sent.clear()
    assert look(["t"]) == sent == []


def test_counts_are_bounds_after_a_mirrors_erasures():
    first = replace(make_erasure("e1", [(0, 0)] * 2, [b"ann"], 0), ranges=((2, 3), (0, 9)))
    second = replace(first, id="e2", ranges=((4, 3), (0, 0)))
    partitions = [messages.Partition(partition=number) for number in range(3)]
    topic = messages.Topic(name="t", partitions=partitions, erasures=(first, second, make_erasure("e3", [(20, 0)])))
    assert [part.erased_below for part in describe(topic, {}).partitions] == [7, 9, 0]


def test_a_request_for_all_topics_fits_however_many_have_erasures():
    client, request = KnownErasures(), messages.Metadata()
    one = make_erasure("e" * 64, ())
    topics = [messages.Topic(name=str(n), topic_id=f"{n:032}", erasures=(one,) * (1 + n % 2)) for n in range(2000)]
    client.complete(messages.MetadataReply(topics=topics), request, {})
    assert {len(named) for named in client.name_in(request).values()} == {2}
    assert len(frames.encode(request)) < 12 << 10


def test_finished_erasures_cost_a_read_and_the_next_erasure_nothing(monkeypatch):
    disks, made = Disks(nodes=1), []
    for number in range(20):
        disks.erase(f"e{number}", keys=[b"ann"])
    disks.finishes()
    with monkeypatch.context() as patch:
        patch.setattr(erasures, "key_digest", pytest.fail)
        assert disks.values() == disks.others
    monkeypatch.setattr(Rule, "__init__", lambda *given, real=Rule.__init__: made.append(given[1].id) or real(*given))
    disks.erase("next", keys=[b"eve"])
    disks.finishes()
    assert set(made) == {"next"}


@pytest.mark.slow
def test_a_new_replica_does_not_search_for_finished_erasures(monkeypatch):
    disks, salts = Disks(replicas=1, min_insync=1), set()
    for number in range(5):
        disks.erase(f"e{number}", keys=[b"ann"])
    disks.cluster.run_until(lambda: not disks.erasing(), 40)
    disks.cluster.run(2)
    real = erasures.key_digest
    monkeypatch.setattr(erasures, "key_digest", lambda salt, key: salts.add(salt) or real(salt, key))
    other = next(name for name in disks.cluster.names if name != disks.leader.name)
    disks.answer(messages.ReassignPartitions(name="t", partition=0, nodes=[other]))
    disks.cluster.run_until(lambda: disks.state.replicas == [other] and disks.state.leader == other, 40)
    disks.cluster.run_until(lambda: not disks.log(disks.leader).eraser.pending, 40)
    assert (salts, disks.values()) == ({"e4"}, disks.others)
    disks.restart(disks.leader)
    assert not disks.log(disks.leader).eraser.pending


def test_a_deleted_topics_erasures_stay_in_snapshots_until_they_need_too_much_room(monkeypatch):
    meters = Meters(nodes=1)
    meters.erase(keys=[b"ann"])
    state = state_of(meters)
    topic = state.topics[meters.topic_id]
    older = messages.DeletedTopic("t", "older", erasures=topic.erasures)
    state.deleted_topics = (replace(older, topic_id="oldest"), older)
    monkeypatch.setattr(state_module, "ALL_BYTES_MAX", 2 * erasures.size_of(topic.erasures))
    state.apply(TopicDeleted(meters.topic_id))
    kept = snapshot_file.decode(snapshot_file.encode(state, 1, 1), "").state.deleted_topics
    expected = [("oldest", None), ("older", topic.erasures), (meters.topic_id, topic.erasures)]
    assert [(each.topic_id, each.erasures) for each in kept] == expected


def test_before_the_upgrade_is_finished_nothing_new_is_stored():
    meters = Meters(nodes=1)
    meters.erase(keys=[b"ann"])
    state = meters.leader.broker.quorum.cluster_state
    state.feature_level = ERASE_LEVEL
    assert isinstance(meters.erase("e2", keys=[b"bob"], salt="topic"), UnsupportedVersion)
    for _ in range(2):  # the second request names the erasure that it knows
        assert len(meters.answer(messages.Metadata()).topics[0].erasures) == 1
    state.apply(TopicDeleted(meters.topic_id))
    assert state.deleted_topics == ()
