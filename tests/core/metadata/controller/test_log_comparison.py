"""Which replica leads after all in-sync replicas have restarted."""

from __future__ import annotations

from itertools import permutations

import pytest
from core.metadata.states import apply, nodes, register, set_isr, shown

from zbroker.core.metadata.controller import log_comparison, partition_leaders, reassignment, unclean_recovery
from zbroker.core.metadata.controller.log_comparison import OPENING_WAIT_MS, WAIT_MS
from zbroker.core.metadata.records import LeaderChanged, ReplicasChanged, TopicCreated
from zbroker.protocol.peer_messages import ChangeIsr, LogCondition, LogEnd, ReplaceLeader, ReportLogEnds
from zbroker.shared.topics import TopicSettings


class Site:
    """One partition on the nodes a, b and c. Node a leads it in epoch 5."""

    def __init__(self, min_insync=2, fsync="always"):
        self.state = nodes("abc")
        settings = TopicSettings(replicas=3, min_insync=min_insync, fsync=fsync)
        self.state.apply(TopicCreated("t", "t", settings, [list("abc")]))
        self.state.apply(LeaderChanged("t", 0, "a", 5, list("abc")))
        self.partition = self.state.topics["t"].partitions[0]

    def restart(self, names):
        for name in names:
            register(self.state, name, self.state.nodes[name].incarnation + 1)

    def fence(self, names, reason="silent"):
        for name in names:
            apply(self.state, partition_leaders.fence_node(self.state, name, reason))

    def report(self, node, end, epoch=5, *, newest=5, damaged=False):
        request = ReportLogEnds(
            incarnation=self.state.nodes[node].incarnation,
            logs=[LogEnd("t", 0, self.partition.epoch, end, epoch)],
            conditions=[LogCondition(newest, damaged)],
        )
        apply(self.state, unclean_recovery.report_log_ends(self.state, node, request))

    def elect(self, waited=0):
        apply(self.state, log_comparison.elect_leaders(self.state, dict.fromkeys("abc", waited)))
        return self.partition.leader

    def confirm(self, verified="", **incarnations):
        partition = self.partition
        isr = {node: self.state.nodes[node].incarnation for node in partition.isr} | incarnations
        request = ChangeIsr(
            topic_id="t", partition=0, epoch=partition.epoch, version=partition.version, isr=isr, verified=[*verified]
        )
        apply(self.state, partition_leaders.change_isr(self.state, partition.leader, request))


@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
def test_the_short_log_never_leads_in_any_order_of_starts(order):
    site = Site()
    site.restart(order)
    assert shown(site.partition) == (None, "abc")
    ends = {"a": 10, "b": 20, "c": 20}
    site.report(order[0], ends[order[0]])
    assert site.elect() is None
    assert log_comparison.waiting_for(site.state, site.partition) == sorted(order[1:])
    site.report(order[1], ends[order[1]])
    assert site.elect(WAIT_MS) in ("b", "c")
    assert (site.partition.isr, site.partition.unclean) == (list("abc"), False)
    assert site.partition.unverified_epoch == site.partition.epoch, "the third log was not compared"


def test_a_third_replica_is_waited_for_while_its_node_is_up():
    site = Site()
    site.restart("abc")
    site.report("a", 10)
    site.report("b", 10)
    assert site.elect(WAIT_MS - 1) is None
    site.report("c", 20)
    assert site.elect() == "c"


def test_two_replicas_do_not_wait_for_a_node_that_is_down():
    site = Site()
    site.restart("abc")
    site.fence("c")
    site.report("a", 10)
    site.report("b", 20)
    assert site.elect() == "b"


def test_a_higher_epoch_counts_for_more_than_a_longer_log():
    site = Site()
    site.restart("abc")
    site.report("a", 90, 4)
    site.report("b", 50, 5)
    assert site.elect(WAIT_MS) == "b"


@pytest.mark.parametrize(("is_b_damaged", "leader"), [(False, "b"), (True, "a")])
def test_a_damaged_log_leads_only_if_no_holder_is_whole(is_b_damaged, leader):
    site = Site()
    site.restart("abc")
    site.report("a", 21, damaged=True)
    site.report("b", 20, damaged=is_b_damaged)
    assert site.elect(WAIT_MS) == leader


@pytest.mark.parametrize(("is_holder_damaged", "leader"), [(False, "a"), (True, "b")])
def test_a_longer_damaged_log_continues_only_a_damaged_holder(is_holder_damaged, leader):
    site = Site()
    site.state.apply(LeaderChanged("t", 0, "a", 6, ["a"]))
    site.restart("abc")
    site.report("a", 44, damaged=is_holder_damaged)
    site.report("b", 48, damaged=True)
    assert site.elect(OPENING_WAIT_MS) == leader


@pytest.mark.parametrize(("down", "wait"), [("bc", WAIT_MS), ("c", OPENING_WAIT_MS)])
def test_a_lone_replica_leads_after_the_wait(down, wait):
    site = Site()
    site.restart("abc")
    site.fence(down)
    site.report("a", 10)
    assert site.elect(wait - 1) is None
    assert site.elect(wait) == "a"
    assert site.partition.unverified_epoch == site.partition.epoch
    assert not set(down) & set(site.partition.isr)


def test_the_isr_stays_when_its_last_verified_member_is_fenced():
    site = Site()
    site.restart("b")
    site.fence("ac")
    assert shown(site.partition) == (None, "bc")
    site.restart("c")
    site.report("b", 10)
    site.report("c", 20)
    assert site.elect() == "c"


def test_an_eligible_replica_is_compared_too():
    site = Site()
    site.fence("cba", "stopped")
    site.restart("b")
    site.report("b", 10)
    assert site.elect() is None
    site.restart("a")
    site.report("a", 20)
    assert site.elect() == "a"
    assert site.partition.unverified_epoch == -1


@pytest.mark.parametrize(
    ("holder", "witness", "leader"),
    [
        ((10, 5), (20, 5), "b"),
        ((10, 4), (20, 5), "b"),
        ((20, 5), (10, 5), "c"),
        ((10, 3), (20, 3), "b"),
        ((10, 3), (20, 4), "c"),  # the leader of epoch 5 may have committed the records of epoch 3
    ],
)
def test_a_replica_that_was_fenced_while_no_leader_lived_is_compared(holder, witness, leader):
    site = Site(min_insync=1)  # so b is not eligible
    site.fence("abc")
    site.restart("bc")
    site.report("c", *holder)
    site.report("b", *witness)
    assert site.elect(WAIT_MS) == leader


@pytest.mark.parametrize("fsync", ["always", "never"])
@pytest.mark.parametrize(("end", "leader"), [(None, "a"), (5, "a"), (20, "b")])
def test_a_replica_that_was_in_sync_alone_is_compared_with_the_others(fsync, end, leader):
    site = Site(min_insync=1, fsync=fsync)
    site.fence("bc")
    site.confirm()
    site.restart("a")
    site.report("a", 10)
    apply(site.state, unclean_recovery.finish_recoveries(site.state))
    assert site.elect() is None
    assert log_comparison.waiting_for(site.state, site.partition) == ["b", "c"]
    if end is not None:
        site.restart("b")
        site.report("b", end)
    assert site.elect(WAIT_MS) == leader
    assert site.partition.unverified_epoch == site.partition.epoch


def test_a_restarted_replica_takes_over_only_after_it_has_caught_up():
    site = Site()
    set_isr(site.state, "b", "ab")
    site.restart("a")
    assert partition_leaders.move_leaders_off(site.state, "b") == []
    site.confirm()
    site.confirm("a", a=1)  # the leader has heard the start before
    assert partition_leaders.elect_preferred_leaders(site.state) == []
    site.confirm("a")
    site.fence("b", "gone")
    assert site.partition.leader == "a"


def test_a_leader_that_finds_damage_is_compared_with_a_restarted_replica():
    site = Site()
    set_isr(site.state, "a", "ab")
    site.restart("b")
    request = ReplaceLeader(topic_id="t", partition=0, epoch=site.partition.epoch)
    apply(site.state, partition_leaders.replace_leader(site.state, "a", request))
    assert site.partition.unverified == ["a", "b"]
    site.report("a", 20, damaged=True)
    site.report("b", 20)
    assert site.elect() == "b"


@pytest.mark.parametrize("fsync", ["always", "never"])
@pytest.mark.parametrize(("end", "is_set_aside"), [(20, False), (21, True)])
def test_the_end_of_a_damaged_log_is_set_aside_if_the_whole_log_is_shorter(fsync, end, is_set_aside):
    site = Site(fsync=fsync)
    site.restart("abc")
    site.report("a", end, damaged=True)
    site.report("b", 20)
    site.report("c", 20)
    apply(site.state, unclean_recovery.finish_recoveries(site.state))
    assert site.elect() == "b"
    assert (site.partition.unverified_epoch == site.partition.epoch) == is_set_aside


@pytest.mark.parametrize("fsync", ["always", "never"])
@pytest.mark.parametrize("last_epoch", [5, 20])
def test_a_leader_is_elected_above_the_epochs_that_the_metadata_have_lost(fsync, last_epoch):
    site = Site(fsync=fsync)
    site.restart("abc")
    site.report("a", 30, last_epoch, newest=20)
    site.report("a", 30, last_epoch, newest=20)
    site.report("b", 10)
    site.report("c", 10)
    apply(site.state, unclean_recovery.finish_recoveries(site.state))
    assert site.elect() == "a"
    assert site.partition.epoch > 20


def test_a_move_waits_until_its_replicas_are_verified():
    site = Site()
    site.state.apply(ReplicasChanged("t", 0, list("abc"), ["b"]))
    site.restart("b")
    assert reassignment.finish_reassignments(site.state) == []
    site.confirm("b")
    apply(site.state, reassignment.finish_reassignments(site.state))
    assert shown(site.partition) == ("b", "b")
