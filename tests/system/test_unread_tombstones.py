"""Which tombstones a compacted topic keeps for its groups, in simulated time."""

import pytest
from simulation.scenario import Scenario

from zbroker.core.broker.partitions import unread_tombstones
from zbroker.core.groups.records import TOPIC, partition_of
from zbroker.protocol import messages as m
from zbroker.protocol.batch import decode_records, encode_batch, iter_batches

pytestmark = pytest.mark.slow

SETTLED = 12
"""Seconds after which a tombstone is compacted, its grace is over, and the groups have been asked again."""


@pytest.fixture(autouse=True)
def asks_often(monkeypatch):
    monkeypatch.setattr(unread_tombstones, "AGAIN_MS", 3000)


class Site(Scenario):
    """The compacted topic `t`, whose key `k` is written at offset 0. The tests delete it at offset 1."""

    def __init__(self, nodes=1, **topic):
        super().__init__(nodes=nodes, cleanup="compact", segment_age="1s", tombstone_grace="2s", min_dirty=1, **topic)
        self.write(b"k", b"1")

    def write(self, key, value):
        batch = encode_batch([(0, key, value, ())], base_timestamp=1, max_timestamp=1)
        found = self.ask(self.leader.name, m.Produce(topic="t", topic_id=self.topic_id, timeout=2000), batch)
        self.cluster.run_until(lambda: found, 5, "an answer")
        assert isinstance(found[0], m.ProduceReply), found

    def at_coordinator(self, request):
        for _ in range(2):  # the first lookup creates `__groups`, whose replicas are then added
            node = self.admin.call(m.FindCoordinator(group=request.group)).node
            self.cluster.run(1)
        return self.admin.call(request, node=node)

    def commit(self, group, offset, **fields):
        offsets = [m.GroupOffset(topic="t", offset=offset, **fields)]
        assert not self.at_coordinator(m.CommitOffsets(group=group, offsets=offsets)).refused

    def removed_below(self):
        """Returns, of each replica, the offset below which it has removed tombstones."""
        self.cluster.run(SETTLED)
        found = [machine.broker.replica_manager.find(self.topic_id, 0) for machine in self.cluster.up]
        assert all(each.log.cleaner.state.compacted_below >= 2 for each in found if each), "the value is compacted"
        return [each.log.cleaner.state.tombstones_removed_below for each in found if each]

    def records(self):
        found = []
        request = m.Fetch(topic_id=self.topic_id, offset=1)
        prober = self.prober
        prober.network.send(
            prober.addresses[self.leader.name], request, lambda _c, _o, body, _at: found.append(bytes(body or b"")),
            now=prober.now, timeout=60.0,
        )  # fmt: skip
        prober.wake_soon()
        self.cluster.run_until(lambda: found, 5, "an answer")
        rows = (row for at, header in iter_batches(found[0]) for row in decode_records(found[0], at, header))
        return [(row[1], row[2]) for row in rows if row]


def test_every_replica_keeps_a_tombstone_until_all_groups_have_read_it():
    site = Site(nodes=3)
    site.commit("away", 1)
    site.write(b"k", None)
    site.commit("busy", 2)
    assert site.removed_below() == [1, 1, 1]
    former = site.leader
    former.kill()
    site.another_leads(former)
    former.start()
    assert site.removed_below() == [1, 1, 1]
    assert site.records() == [(b"k", None)]
    site.commit("away", 2)
    assert site.removed_below() == [2, 2, 2]
    assert site.records() == []


def test_a_group_holds_only_what_it_has_not_read_and_nothing_once_it_is_deleted():
    site = Site()
    site.commit("away", 1)
    site.write(b"k", None)
    assert site.removed_below() == [1]
    site.write(b"other", None)
    site.commit("away", 2)
    assert site.removed_below() == [2]
    site.at_coordinator(m.DeleteGroup(group="away"))
    assert site.removed_below() == [3]


def test_a_group_that_holds_an_erased_keys_tombstone_is_named():
    def findings():
        site.cluster.run(SETTLED)
        return [each.subject for each in site.leader.broker.health.findings() if each.code == "erasure_pending"]

    site = Site()
    site.commit("away", 1)
    site.write(b"k", None)
    assert findings() == []
    site.admin.call(m.CompactTopic(name="t", topic_id=site.topic_id, erasure_id="c", ends=((2, site.state.epoch),)))
    assert findings() == ["t for away"]
    site.commit("away", 2)
    assert findings() == []


@pytest.mark.parametrize("group", [None, "once:t:a.csv"])
def test_without_a_reader_only_the_grace_counts(group):
    site = Site()
    if group:
        site.commit(group, 1)
    site.write(b"k", None)
    assert site.removed_below() == [2]


def test_a_silent_coordinator_is_not_taken_for_one_without_groups(monkeypatch):
    site = Site()
    site.commit("busy", 1)
    site.write(b"k", None)
    floors = site.leader.broker.replica_manager.unread_tombstones
    silent = (partition_of("busy", len(site.invariants.metadata.topic_by_name(TOPIC).partitions)) + 1) % 6
    answer = floors.answer
    floors.answer = lambda request, *rest: request.shard == silent or answer(request, *rest)
    site.commit("busy", 2)
    assert site.removed_below() < [2]
    floors.answer = answer
    assert site.removed_below() == [2]


def test_an_offset_counts_only_up_to_the_end_of_its_leader_epoch():
    """So it is after a log has lost its end, and has got other records at those offsets."""
    site = Site()
    machine, epoch = site.leader, site.state.epoch
    machine.kill()
    machine.start()
    site.serves(machine)
    site.cluster.run_until(lambda: site.state.epoch > epoch and site.end() == 1, 20, "a new epoch")
    site.commit("away", 5, leader_epoch=epoch)
    site.write(b"k", None)
    assert site.removed_below() == [1]
