"""A Kafka gateway holds a group alone, and is fenced like any member."""

from __future__ import annotations

import pytest
from core.groups.coordinator_harness import CoordinatorHarness, assigned_partitions

from zbroker.core.groups.coordinator import GroupCoordinator
from zbroker.errors import GroupNotEmpty, InvalidRequest, MemberFenced
from zbroker.protocol.messages import NO_TOPICS, ClassicGeneration, CommitOffsets, GroupMember, GroupOffset, KafkaMember


def hold(harness, member, gateway):
    return harness.beat(member, 0, NO_TOPICS, assignor="classic", instance_id=gateway)


def test_a_gateway_commits_any_partition_and_keeps_others_out_after_a_change_of_the_coordinator():
    harness = CoordinatorHarness(t=2)
    reply = hold(harness, "a", "node1")
    assert assigned_partitions(reply) == []
    harness.take_over()
    assert harness.commit("a", reply.member_epoch, ("t", 1, 5)).refused == []
    assert isinstance(harness.beat("native", 0, "t", instance_id="node1"), GroupNotEmpty)
    assert hold(harness, "b", "node2").details == {"gateway": "node1"}


@pytest.mark.parametrize(("successor", "silence"), [("node1", 100), ("node2", 11_000)])
def test_a_gateway_that_was_replaced_commits_nothing(successor, silence):
    harness = CoordinatorHarness(t=2)
    epoch = hold(harness, "old", "node1").member_epoch
    harness.tick(silence)
    assert assigned_partitions(hold(harness, "new", successor)) == []
    assert isinstance(harness.commit("old", epoch, ("t", 0, 5)), MemberFenced)


def test_a_generation_outlasts_gateway_and_coordinator_until_other_members_come():
    harness = CoordinatorHarness(t=2)
    epoch = hold(harness, "old", "node1").member_epoch
    harness.beat("old", epoch, classic_members=[GroupMember(member_id="m", instance_id="pod", member_epoch=7)])
    harness.take_over()
    harness.tick(11_000)
    hold(harness, "new", "node2")
    kept = ClassicGeneration(7, {"m": "pod"})
    assert harness.coordinator.state.groups["g"].classic_generation == kept
    harness.beat("new", -1)
    harness.beat("native", 0, "t")
    assert harness.coordinator.state.groups["g"].classic_generation is None


def test_members_that_are_between_two_gateways_cannot_undo_a_reset():
    harness = CoordinatorHarness(t=2)
    epoch = hold(harness, "old", "node1").member_epoch
    harness.beat("old", epoch, classic_members=[GroupMember(member_id="m", member_epoch=7)])
    harness.tick(11_000)
    harness.commit("", -1, ("t", 1, 5), within=(7, 1))
    group = harness.coordinator.state.groups["g"]
    assert group.classic_generation == ClassicGeneration(7, {"m": ""})
    assert not harness.commit("", -1, ("t", 0, 0)).refused
    assert (group.classic_generation, group.empty_since is None) == (None, False)


def test_the_end_of_a_gateways_session_is_no_warning(monkeypatch):
    harness = CoordinatorHarness(t=2)
    hold(harness, "old", "node1")
    reports = []
    monkeypatch.setattr(type(harness.coordinator.result), "report", lambda _, _event, **facts: reports.append(facts))
    harness.tick(11_000)
    assert [(facts["client"], facts["is_expected"]) for facts in reports if "reason" in facts] == [("node1", True)]


def test_a_group_with_members_gets_no_gateway():
    harness = CoordinatorHarness(t=2)
    epoch = harness.beat("native", 0, "t").member_epoch
    assert isinstance(hold(harness, "a", "node1"), GroupNotEmpty)
    assert isinstance(harness.beat("native", epoch, "t", assignor="classic"), InvalidRequest)


def crash_all(harness):
    before = harness.coordinator
    harness.coordinator = GroupCoordinator(before.state, before.targets.catalog, harness.now, follows_crash=True)


def test_no_generation_outlasts_a_crash_of_all_nodes():
    harness = CoordinatorHarness(t=2)
    epoch = hold(harness, "old", "node1").member_epoch
    harness.beat("old", epoch, classic_members=[GroupMember(member_id="m", member_epoch=7)])
    crash_all(harness)
    harness.tick(100)
    assert harness.coordinator.state.groups["g"].classic_generation is None
    assert isinstance(harness.commit("old", epoch, ("t", 0, 5)), MemberFenced)


@pytest.mark.parametrize(
    ("protocol_type", "stays"),
    [("connect", True), ("consumer", False), ("", False)],
)
def test_only_connects_workers_outlast_a_crash_of_all_nodes(protocol_type, stays):
    harness = CoordinatorHarness(t=2)
    epoch = hold(harness, "old", "node1").member_epoch
    harness.beat(
        "old", epoch, classic_members=[GroupMember(member_id="m", member_epoch=7)], protocol_type=protocol_type
    )
    crash_all(harness)
    harness.tick(100)
    hold(harness, "new", "node1")
    kept = ClassicGeneration(7, {"m": ""}, "connect") if stays else None
    assert harness.coordinator.state.groups["g"].classic_generation == kept


@pytest.mark.parametrize("kafka_member", [None, KafkaMember()])
def test_only_kafkas_members_are_removed_after_a_crash_of_all_nodes(kafka_member):
    harness = CoordinatorHarness(t=2)
    epoch = harness.beat("m", 0, "t", kafka_member=kafka_member).member_epoch
    crash_all(harness)
    assert isinstance(harness.beat("m", epoch, kafka_member=kafka_member), MemberFenced) == bool(kafka_member)


def test_a_kafka_member_cannot_commit_before_its_first_heartbeat_after_a_crash_of_all_nodes():
    harness = CoordinatorHarness(t=2)
    epoch = harness.beat("m", 0, "t", kafka_member=KafkaMember()).member_epoch
    crash_all(harness)
    offsets = [GroupOffset(topic="t", offset=5, leader_epoch=7)]  # the node adds the epochs that it knows
    with pytest.raises(MemberFenced):
        harness.coordinator.commit(
            0, CommitOffsets(group="g", member_id="m", member_epoch=epoch, offsets=offsets), 0, 0
        )


@pytest.mark.parametrize(("member", "kafka_member"), [("0f" * 16, None), ("q3Zr+8m_QeW1/xk-Lp0aBg", KafkaMember())])
def test_a_change_of_coordinator_after_a_crash_spares_no_kafka_member(member, kafka_member):
    harness = CoordinatorHarness(t=2)
    epoch = harness.beat(member, 0, "t", kafka_member=kafka_member).member_epoch
    crash_all(harness)
    harness.tick(100)
    before = harness.coordinator
    harness.coordinator = GroupCoordinator(before.state, before.targets.catalog, harness.now)
    assert isinstance(harness.beat(member, epoch, kafka_member=kafka_member), MemberFenced) == bool(kafka_member)
