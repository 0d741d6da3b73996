"""The coordinator's decisions, one at a time."""

from __future__ import annotations

import pytest
from core.groups.coordinator_harness import CoordinatorHarness, assigned_partitions, crowd
from core.groups.simulated_group import catalog

from zbroker.core.groups import coordinator as module
from zbroker.core.groups.coordinator import GroupCoordinator
from zbroker.core.groups.sessions import CLOCK_STEP_MAX_MS
from zbroker.core.groups.topic_catalog import CatalogTopic, TopicCatalog
from zbroker.errors import DiskFull, GroupNotEmpty, InvalidRequest, MemberFenced, Overloaded, UnknownGroup
from zbroker.protocol.messages import (
    CommitOffsetsReply,
    DeleteGroup,
    DescribeGroup,
    FetchOffsets,
    GroupHeartbeat,
    TopicPartitions,
)

# Joining and leaving ---


def test_the_first_member_gets_everything_with_the_answer_to_its_join() -> None:
    harness = CoordinatorHarness(a=3)
    reply = harness.beat("m1", 0, "a")
    assert (reply.member_epoch, reply.group_epoch) == (1, 1)
    assert assigned_partitions(reply) == [("a", 0), ("a", 1), ("a", 2)]


def test_a_second_member_gets_its_share_once_the_first_has_released_it() -> None:
    harness = CoordinatorHarness(a=4)
    harness.beat("m1", 0, "a")
    waiting = harness.send("m1", 1, owned=[("a", n) for n in range(4)], max_wait=2500)
    joined = harness.beat("m2", 0, "a")
    assert assigned_partitions(joined) == []
    revoked = harness.answers[waiting]
    assert assigned_partitions(revoked) == [("a", 0), ("a", 1)]
    # It finishes what it reads, and says so: before, it still holds all four.
    news = harness.send("m2", joined.member_epoch, owned=[], max_wait=2500)
    harness.send("m1", revoked.member_epoch, owned=[("a", n) for n in range(4)], max_wait=2500)
    assert news not in harness.answers
    harness.send("m1", revoked.member_epoch, owned=[("a", 0), ("a", 1)], max_wait=2500)
    assert assigned_partitions(harness.answers[news]) == [("a", 2), ("a", 3)]


def test_a_member_for_whom_nothing_is_left_is_told_so() -> None:
    harness = CoordinatorHarness(a=1, b=1)
    first = harness.beat("m1", 0, "a")
    second = harness.beat("m2", 0, "a")
    assert (first.spare, second.spare) == (False, True)
    assert not harness.beat("m3", 0, "a", "late").spare, "the other topic may be made in a moment"
    assert not harness.beat("m4", 0, "a", "b").spare
    harness.beat("m1", -1)
    harness.tick(1000)
    assert assigned_partitions(harness.beat("m2", second.member_epoch)) == [("a", 0)]


def test_joins_that_come_together_make_one_target() -> None:
    harness = CoordinatorHarness(a=10)
    harness.beat("m0", 0, "a")
    harness.tick(1000)
    numbers = [harness.send(f"m{n}", 0, "a") for n in range(1, 10)]
    harness.tick(1000)
    assert all(number in harness.answers for number in numbers)
    # The first of the nine is let in at once, the others together.
    assert harness.coordinator.targets.rebalances == 3
    assert {reply.group_epoch for reply in (harness.answers[each] for each in numbers[1:])} == {3}


def test_a_join_that_is_repeated_is_answered_with_the_same_place() -> None:
    harness = CoordinatorHarness(a=2)
    first = harness.beat("m1", 0, "a", owned=[])
    again = harness.beat("m1", 0, "a", owned=[])
    assert assigned_partitions(again) == assigned_partitions(first)
    assert again.member_epoch == first.member_epoch
    assert harness.coordinator.targets.rebalances == 1


def test_of_two_joins_of_one_member_that_wait_the_later_is_answered_with_its_place() -> None:
    harness = CoordinatorHarness(a=2)
    harness.beat("m0", 0, "a")
    first, second = harness.send("m1", 0, "a"), harness.send("m1", 0, "a")
    harness.tick(1000)
    assert isinstance(harness.answers[first], Overloaded)
    assert harness.answers[second].member_epoch == 2


def test_who_leaves_makes_room_at_once_and_the_last_leaves_an_empty_group() -> None:
    harness = CoordinatorHarness(a=2)
    harness.beat("m1", 0, "a")
    joined = harness.beat("m2", 0, "a")
    waiting = harness.send("m2", joined.member_epoch, owned=[], max_wait=2500)
    assert harness.beat("m1", -1).member_epoch == -1
    harness.tick(500)
    assert assigned_partitions(harness.answers[waiting])
    harness.send("m2", harness.answers[waiting].member_epoch, max_wait=2500)
    assert harness.owns("m2") == [("a", 0), ("a", 1)]
    harness.beat("m2", -1)
    group = harness.coordinator.state.groups["g"]
    assert not group.members
    assert group.empty_since == harness.wall
    assert harness.beat("m2", -1).member_epoch == -1, "leaving twice does no harm"


def test_a_member_that_does_not_release_is_put_out() -> None:
    harness = CoordinatorHarness(a=2)
    harness.beat("m1", 0, "a", rebalance_timeout=5000, session_timeout=60_000)
    harness.beat("m2", 0, "a", session_timeout=60_000)
    everything = [("a", 0), ("a", 1)]
    harness.send("m1", 2, owned=everything)
    harness.tick(2000)
    assert harness.owns("m2") == []
    harness.send("m1", 2, owned=everything)
    harness.tick(1500)
    assert "m1" not in harness.coordinator.state.groups["g"].members
    harness.tick(1000)
    assert harness.owns("m2") == everything
    assert isinstance(harness.beat("m1", 2), MemberFenced)


def test_what_is_out_of_bounds_is_refused_with_the_name_of_the_field() -> None:
    harness = CoordinatorHarness(a=1)
    for said, request in (
        ("group name", GroupHeartbeat(member_id="m", subscribed_topics=["a"])),
        ("group name", GroupHeartbeat(group="a\nb", member_id="m", subscribed_topics=["a"])),
        ("member", GroupHeartbeat(group="g", subscribed_topics=["a"])),
        ("topics", GroupHeartbeat(group="g", member_id="m")),
        ("topics", GroupHeartbeat(group="g", member_id="m", subscribed_topics=[""])),
        ("topics", GroupHeartbeat(group="g", member_id="m", subscribed_topics=["a"] * 1001)),
        ("topics", GroupHeartbeat(group="g", member_id="m", subscribed_topics=["a" * 999] * 99)),
        ("instance_id", GroupHeartbeat(group="g", member_id="m", subscribed_topics=["a"], instance_id="")),
        ("session_timeout", GroupHeartbeat(group="g", member_id="m", subscribed_topics=["a"], session_timeout=1)),
        ("rebalance_timeout", GroupHeartbeat(group="g", member_id="m", subscribed_topics=["a"],
        rebalance_timeout=2**40)),
    ):  # fmt: skip
        with pytest.raises(InvalidRequest, match=said):
            harness.coordinator.heartbeat(1, request, harness.now, harness.wall)
    assert not harness.coordinator.state.groups


def test_members_and_groups_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MEMBERS_MAX", 2)
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    harness.send("m2", 0, "a")
    assert isinstance(harness.answers[harness.send("m3", 0, "a")], Overloaded)
    monkeypatch.setattr(module, "SHARD_GROUPS_MAX", 1)
    with pytest.raises(Overloaded):
        harness.coordinator.heartbeat(
            9, GroupHeartbeat(group="other", member_id="m", subscribed_topics=["a"]), harness.now, harness.wall
        )


def test_a_group_that_is_refused_leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    monkeypatch.setattr(module, "SHARD_GROUPS_MAX", 2)
    for name, refused in (("g2", False), ("g3", True), ("g4", True), ("g2", False)):
        request = GroupHeartbeat(group=name, member_id=f"of {name}", subscribed_topics=["a"])
        try:
            harness.coordinator.heartbeat(name, request, harness.now, harness.wall)
            assert not refused
        except Overloaded:
            assert refused
    assert set(harness.coordinator.targets.runtimes) == {"g", "g2"}


def test_a_member_that_waits_to_be_in_and_comes_back_as_a_static_one_has_one_seat() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("s", 0, "a", instance_id="i")
    waiting = harness.send("x", 0, "a")
    taking = harness.send("x", 0, "a", instance_id="i")
    harness.tick(1000)
    assert isinstance(harness.answers[waiting], Overloaded)
    assert assigned_partitions(harness.answers[taking]) == [("a", 0)]
    assert len(harness.coordinator.sessions) == 1
    harness.beat("x", -1)
    harness.tick(60_000)
    assert not harness.coordinator.state.groups["g"].members


def test_positions_that_no_answer_holds_are_not_collected() -> None:
    harness = CoordinatorHarness(a=1)
    many = [TopicPartitions(topic_id="x" * 64, partitions=[0] * 400_000)]
    with pytest.raises(InvalidRequest, match="fewer at a time"):
        harness.coordinator.fetch_offsets(1, FetchOffsets(group="g", partitions=many))


# Heartbeats ---


def test_a_heartbeat_without_news_is_held_and_the_next_one_answers_it() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    first = harness.send("m1", 1, owned=[("a", 0)], max_wait=2500)
    assert first not in harness.answers
    second = harness.send("m1", 1, max_wait=2500)
    assert harness.answers[first].assignment is None
    assert second not in harness.answers
    harness.tick(2400)
    assert second not in harness.answers
    harness.tick(200)
    assert harness.answers[second].assignment is None
    assert len(harness.records) == 2, "heartbeats need no records"


def test_without_wait_it_is_answered_at_once() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    number = harness.send("m1", 1, owned=[("a", 0)])
    assert harness.answers[number].assignment is None


def test_a_member_that_did_not_get_its_answer_is_told_again() -> None:
    harness = CoordinatorHarness(a=2)
    harness.send("m1", 0, "a")  # its answer is lost
    reply = harness.beat("m1", 0, "a", owned=[])
    assert assigned_partitions(reply) == [("a", 0), ("a", 1)]
    lost = harness.send("m1", 1, owned=[("a", 0)], max_wait=2500)  # it lacks something still
    assert assigned_partitions(harness.answers[lost]) == [("a", 0), ("a", 1)]
    # The same again: it may be slow, and is not told in circles.
    again = harness.send("m1", 1, owned=[("a", 0)], max_wait=2500)
    assert again not in harness.answers
    harness.tick(2600)
    assert assigned_partitions(harness.answers[again]) == [("a", 0), ("a", 1)]


def test_a_member_that_claims_what_is_not_its_own_is_told_at_once() -> None:
    harness = CoordinatorHarness(a=2, b=1)
    harness.beat("m1", 0, "a")
    claims = harness.send("m1", 1, owned=[("a", 0), ("a", 1), ("b", 0)], max_wait=2500)
    assert assigned_partitions(harness.answers[claims]) == [("a", 0), ("a", 1)]


def test_an_epoch_that_was_never_given_is_fenced() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    assert isinstance(harness.beat("m1", 2), MemberFenced)
    assert isinstance(harness.beat("m2", 1), MemberFenced)


def test_a_release_that_crossed_another_assignment_does_not_count() -> None:
    """The member said so at an epoch before the revocation: it has been given the partition again since."""
    harness = CoordinatorHarness(a=2)
    harness.beat("m1", 0, "a")
    harness.beat("m2", 0, "a")
    assert harness.owns("m1") == [("a", 0)]
    harness.beat("m2", -1)
    harness.tick(500)
    assert harness.owns("m1") == [("a", 0), ("a", 1)]
    third = harness.beat("m3", 0, "a")
    assert harness.owns("m1") == [("a", 0)]
    harness.send("m1", 2, owned=[("a", 0)])  # sent when m2 came: late
    assert harness.owns("m3") == []
    harness.send("m1", third.group_epoch, owned=[("a", 0)])
    assert harness.owns("m3") == [("a", 1)]


def test_nothing_new_goes_to_disk_while_nothing_can_be_appended() -> None:
    harness = CoordinatorHarness(a=2)
    harness.beat("m1", 0, "a", session_timeout=1000)
    harness.coordinator.result.refusal = DiskFull("full")
    assert isinstance(harness.answers[harness.send("m2", 0, "a")], DiskFull)
    assert isinstance(harness.answers[harness.send("m1", -1)], DiskFull)
    assert isinstance(harness.commit("m1", 1, ("a", 0, 5)), DiskFull)
    kept = harness.send("m1", 1, owned=[("a", 0), ("a", 1)])
    assert harness.answers[kept].member_epoch == 1, "who is in stays in"
    before = len(harness.records)
    harness.tick(3000)
    assert len(harness.records) == before


# Sessions ---


def test_a_session_ends_not_before_its_time_and_soon_after() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a", session_timeout=5000)
    harness.tick(3000)
    harness.send("m1", 1, owned=[("a", 0)])
    harness.tick(4900)
    assert "m1" in harness.coordinator.state.groups["g"].members
    harness.tick(200)
    assert "m1" not in harness.coordinator.state.groups["g"].members


def test_a_held_heartbeat_of_a_member_that_is_out_is_answered() -> None:
    harness = CoordinatorHarness(a=2)
    harness.beat("m1", 0, "a", instance_id="i")
    held = harness.send("m1", 1, owned=[("a", 0), ("a", 1)], max_wait=5000)
    harness.beat("m2", 0, "a", instance_id="i")
    assert isinstance(harness.answers[held], MemberFenced)


def test_a_node_that_was_frozen_puts_nobody_out_for_it() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a", session_timeout=5000)
    harness.now += 60_000
    harness.coordinator.on_tick(harness.now, harness.wall)
    assert "m1" in harness.coordinator.state.groups["g"].members
    harness.tick(5000 - CLOCK_STEP_MAX_MS - 200)
    assert "m1" in harness.coordinator.state.groups["g"].members


def test_sessions_begin_anew_at_another_coordinator() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a", session_timeout=5000)
    harness.tick(4500)
    harness.take_over()
    harness.tick(4500)
    assert "m1" in harness.coordinator.state.groups["g"].members
    harness.tick(600)
    assert "m1" not in harness.coordinator.state.groups["g"].members


def test_the_removal_of_a_silent_member_is_no_warning(monkeypatch) -> None:
    harness = CoordinatorHarness(a=2)
    harness.beat("gone", 0, "a", session_timeout=5000)
    epoch = harness.beat("heard", 0, "a", session_timeout=6000).member_epoch
    harness.take_over()
    harness.send("heard", epoch)
    reports = []
    monkeypatch.setattr(type(harness.coordinator.result), "report", lambda _, _event, **facts: reports.append(facts))
    harness.tick(7000)
    removed = [(facts["member"], facts["members"], facts["is_expected"]) for facts in reports if "reason" in facts]
    assert removed == [("gone", 1, True), ("heard", 0, True)]


@pytest.mark.parametrize("successor", ["none", "stays", "leaves"])
def test_a_group_is_a_warning_once_if_nobody_follows_its_silent_member(successor, monkeypatch) -> None:
    harness = CoordinatorHarness(a=1)
    epoch = harness.beat("gone", 0, "a", session_timeout=5000).member_epoch
    harness.commit("gone", epoch, ("a", 0, 1))
    events = []
    monkeypatch.setattr(type(harness.coordinator.result), "report", lambda _, event, **_facts: events.append(event))
    harness.tick(300_000)
    assert "group_abandoned" not in events
    if successor != "none":
        harness.beat("next", 0, "a", session_timeout=30_000)
    if successor == "leaves":
        harness.beat("next", -1)
    harness.tick(20_000)
    assert events.count("group_abandoned") == (successor == "none")


def test_taking_over_a_group_that_is_well_changes_nothing() -> None:
    harness = CoordinatorHarness(a=5)
    harness.beat("m1", 0, "a")
    reply = harness.beat("m2", 0, "a")
    harness.send("m1", reply.group_epoch, owned=[("a", 0), ("a", 1), ("a", 2)])
    before = len(harness.records)
    harness.take_over()
    assert len(harness.records) == before
    told = harness.beat("m1", reply.group_epoch)
    assert assigned_partitions(told) == [("a", 0), ("a", 1), ("a", 2)], "it may not have heard what the last one said"


@pytest.mark.slow
def test_a_new_coordinator_looks_at_many_groups_in_slices() -> None:
    harness = CoordinatorHarness(a=1)
    for number in range(2500):
        request = GroupHeartbeat(group=f"g{number}", member_id="m", subscribed_topics=["a"])
        harness.coordinator.heartbeat(-number, request, harness.now, harness.wall)
    harness._take()
    assert len(harness.coordinator.state.groups) == 2500
    harness.coordinator = GroupCoordinator(harness.coordinator.state, harness.coordinator.targets.catalog, harness.now)
    left = []
    for _ in range(4):
        harness.tick()
        left.append(sum(map(harness.coordinator.targets.is_due, harness.coordinator.state.groups)))
    assert left == [1500, 500, 0, 0]


# Static members ---


def test_a_static_member_that_restarts_keeps_its_partitions_without_a_rebalance() -> None:
    harness = CoordinatorHarness(a=4)
    harness.beat("m1", 0, "a", instance_id="i1")
    reply = harness.beat("m2", 0, "a", instance_id="i2")
    harness.send("m1", reply.group_epoch, owned=[("a", 0), ("a", 1)])
    before = harness.coordinator.targets.rebalances
    harness.beat("m1", -2)
    harness.tick(3000)
    back = harness.beat("m3", 0, "a", instance_id="i1")
    assert assigned_partitions(back) == [("a", 0), ("a", 1)]
    assert harness.coordinator.targets.rebalances == before
    assert isinstance(harness.beat("m1", 1), MemberFenced)
    assert harness.owns("m2") == [("a", 2), ("a", 3)]


def test_after_a_crash_too_and_what_it_was_releasing_is_free() -> None:
    harness = CoordinatorHarness(a=4)
    harness.beat("m1", 0, "a", instance_id="i1")
    harness.beat("m2", 0, "a")
    assert harness.owns("m2") == []
    back = harness.beat("m3", 0, "a", instance_id="i1")
    assert assigned_partitions(back) == [("a", 0), ("a", 1)]
    assert harness.owns("m2") == [("a", 2), ("a", 3)]


def test_a_static_member_that_does_not_come_back_is_out_after_its_session() -> None:
    harness = CoordinatorHarness(a=2)
    harness.beat("m1", 0, "a", instance_id="i1", session_timeout=4000)
    harness.beat("m2", 0, "a", session_timeout=60_000)
    harness.beat("m1", -2)
    harness.tick(3900)
    assert harness.owns("m2") == [("a", 1)]
    harness.tick(1000)
    assert harness.owns("m2") == [("a", 0), ("a", 1)]


def test_one_without_an_instance_just_leaves() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    harness.beat("m1", -2)
    assert not harness.coordinator.state.groups["g"].members


# Subscriptions and topics ---


def test_a_member_that_subscribes_anew_gets_another_share() -> None:
    harness = CoordinatorHarness(a=1, b=1)
    harness.beat("m1", 0, "a")
    harness.beat("m1", 1, "a", "b")
    harness.tick(500)
    assert harness.owns("m1") == [("a", 0), ("b", 0)]
    harness.beat("m1", 2, owned=[("a", 0), ("b", 0)])
    harness.beat("m1", 2)
    assert harness.coordinator.state.groups["g"].members["m1"].value.subscribed_topics == ["a", "b"]


def test_topics_that_come_and_go_and_grow_make_a_target() -> None:
    harness = CoordinatorHarness(sales_eu=1, other=1)
    harness.beat("m1", 0, "sales_*")
    harness.set_topics(catalog(sales_eu=2, sales_us=1, other=1))
    harness.tick(1000)
    assert harness.owns("m1") == [("sales_eu", 0), ("sales_eu", 1), ("sales_us", 0)]
    rebalances = harness.coordinator.targets.rebalances
    harness.set_topics(catalog(sales_eu=2, sales_us=1, other=5))
    harness.tick(1000)
    assert harness.coordinator.targets.rebalances == rebalances, "nobody subscribed to that"
    harness.set_topics(catalog(sales_eu=2))
    harness.tick(1000)
    assert harness.owns("m1") == [("sales_eu", 0), ("sales_eu", 1)]


def test_patterns_leave_the_systems_own_topics_out() -> None:
    seen = catalog(__groups=6, a=1)
    assert seen.matching(["*"]) == ("id-a",)
    assert seen.matching(["__*"]) == ()
    assert seen.matching(["__groups"]) == ("id-__groups",)


def test_the_assignor_that_most_name_is_used() -> None:
    harness = CoordinatorHarness(a=4, b=4)
    for name, assignor in (("m1", "range"), ("m2", "range"), ("m3", "sticky")):
        harness.send(name, 0, "a", "b", assignor=assignor)
    harness.tick(1000)
    assert harness.coordinator.state.groups["g"].assignor == "range"


# Positions ---


def test_a_member_commits_what_it_holds_and_nothing_else() -> None:
    harness = CoordinatorHarness(a=4)
    harness.beat("m1", 0, "a")
    joined = harness.beat("m2", 0, "a")
    assert harness.commit("m1", 1, ("a", 0, 5), ("a", 2, 7)) == CommitOffsetsReply(), "not released yet"
    assert harness.commit("m2", joined.member_epoch, ("a", 2, 1)).refused[0].error == "not_owned"
    harness.send("m1", joined.group_epoch, owned=[("a", 0), ("a", 1)])
    refused = harness.commit("m1", joined.group_epoch, ("a", 0, 6), ("a", 2, 8)).refused
    assert [(each.partition, each.error) for each in refused] == [(2, "not_owned")]
    harness.send("m2", joined.member_epoch, owned=[], max_wait=100)
    assert harness.commit("m2", joined.member_epoch, ("a", 2, 9)) == CommitOffsetsReply()
    positions = harness.coordinator.state.groups["g"].offsets["id-a"]
    assert {number: value.offset for number, value in positions.items()} == {0: 6, 2: 9}


def test_a_commit_that_a_later_one_has_overtaken_changes_nothing() -> None:
    """It was given up with its connection, and the broker still had it to read."""
    harness = CoordinatorHarness(a=2)
    harness.beat("m1", 0, "a")
    assert harness.commit("m1", 1, ("a", 0, 88), nth=1) == CommitOffsetsReply()
    assert harness.commit("m1", 1, ("a", 0, 19), ("a", 1, 4), nth=0) == CommitOffsetsReply()
    positions = harness.coordinator.state.groups["g"].offsets["id-a"]
    assert {number: value.offset for number, value in positions.items()} == {0: 88, 1: 4}
    assert harness.commit("m1", 1, ("a", 0, 20), nth=2) == CommitOffsetsReply(), "it may go back"
    assert positions[0].offset == 20
    harness.beat("m1", -1)
    assert harness.commit("", -1, ("a", 0, 7), nth=9) == CommitOffsetsReply()
    assert harness.commit("", -1, ("a", 0, 6), nth=8) == CommitOffsetsReply(), "it may be anybody's"
    assert positions[0].offset == 6
    joined = harness.beat("m2", 0, "a")
    assert harness.commit("m2", joined.member_epoch, ("a", 0, 8), nth=0) == CommitOffsetsReply()
    assert positions[0].offset == 8


def test_a_member_that_is_out_is_told_that_its_last_commit_was_carried_out() -> None:
    """Its answer was lost. Others go on behind the position, so a refusal would leave that work to nobody."""
    harness = CoordinatorHarness(a=3)
    harness.beat("m1", 0, "a")
    harness.commit("m1", 1, ("a", 0, 5), ("a", 1, 5), nth=0)
    harness.commit("m1", 1, ("a", 0, 9), nth=1)
    harness.beat("m1", -1)
    harness.take_over()
    assert harness.commit("m1", 1, ("a", 0, 9), nth=1) == CommitOffsetsReply()
    assert harness.new == []
    refused = harness.commit("m1", 1, ("a", 0, 9), ("a", 2, 1), nth=1).refused
    assert [(each.partition, each.error) for each in refused] == [(2, "not_owned")]
    for partition in (0, 2):
        never_came = harness.commit("m1", 1, ("a", partition, 10), nth=2)
        assert isinstance(never_came, MemberFenced)
        assert not never_came.outcome_unknown


def test_a_member_that_is_out_is_told_so_after_another_has_committed() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    harness.commit("m1", 1, ("a", 0, 5), nth=3)
    harness.beat("m1", -1)
    harness.commit("", -1, ("a", 0, 4))
    joined = harness.beat("m2", 0, "a")
    for nth in (0, 1):
        harness.commit("m2", joined.member_epoch, ("a", 0, 6 + nth), nth=nth)
    harness.take_over()
    assert harness.commit("m1", 1, ("a", 0, 5), nth=3) == CommitOffsetsReply()
    never_came = harness.commit("m1", 1, ("a", 0, 6), nth=4)
    assert isinstance(never_came, MemberFenced)
    assert not never_came.outcome_unknown
    harness.beat("m2", -1)
    joined = harness.beat("m3", 0, "a")
    harness.commit("m3", joined.member_epoch, ("a", 0, 8), nth=0)
    forgotten = harness.commit("m1", 1, ("a", 0, 5), nth=3)
    assert isinstance(forgotten, MemberFenced)
    assert forgotten.outcome_unknown, "two members have committed since"


def test_a_repeated_commit_is_not_refused_for_a_partition_that_has_moved_on() -> None:
    harness = CoordinatorHarness(a=2)
    harness.beat("m1", 0, "a")
    harness.commit("m1", 1, ("a", 1, 5), nth=0)
    joined = harness.beat("m2", 0, "a")
    harness.send("m1", joined.group_epoch, owned=[("a", 0)])
    assert harness.commit("m1", 1, ("a", 1, 5), nth=0) == CommitOffsetsReply()
    refused = harness.commit("m1", 1, ("a", 1, 6), nth=1).refused
    assert [(each.partition, each.error) for each in refused] == [(1, "not_owned")]


def test_an_older_epoch_than_the_one_at_which_it_was_given_cannot_commit() -> None:
    harness = CoordinatorHarness(a=2)
    harness.beat("m1", 0, "a")
    harness.beat("m2", 0, "a")
    harness.send("m1", 2, owned=[("a", 0)])
    assert harness.commit("m1", 1, ("a", 0, 5)) == CommitOffsetsReply(), "in flight while the epoch moved on"
    harness.beat("m2", -1)
    harness.tick(500)
    assert harness.owns("m1") == [("a", 0), ("a", 1)]
    refused = harness.commit("m1", 2, ("a", 0, 6), ("a", 1, 6)).refused
    assert [(each.partition, each.error) for each in refused] == [(1, "stale_member_epoch")]
    assert isinstance(harness.commit("m1", 99, ("a", 0, 7)), MemberFenced)
    assert isinstance(harness.commit("m2", 2, ("a", 0, 7)), MemberFenced)


def test_others_commit_only_while_the_group_has_no_members() -> None:
    harness = CoordinatorHarness(a=2)
    assert harness.commit("", -1, ("a", 0, 5), ("a", 9, 1), ("x", 0, 1)).refused[0].error == "unknown_partition"
    harness.beat("m1", 0, "a")
    assert isinstance(harness.commit("", -1, ("a", 0, 6)), GroupNotEmpty)
    harness.beat("m1", -1)
    assert harness.commit("", -1, ("a", 0, -1)) == CommitOffsetsReply()
    assert not harness.coordinator.state.groups["g"].offsets


def test_positions_are_answered_with_what_was_committed_and_minus_one() -> None:
    harness = CoordinatorHarness(a=2)
    harness.commit("", -1, ("a", 1, 5))
    wanted = [TopicPartitions(topic_id="id-a", partitions=[0, 1]), TopicPartitions(topic_id="no", partitions=[0])]
    harness.coordinator.fetch_offsets(1000, FetchOffsets(group="g", partitions=wanted))
    harness.coordinator.fetch_offsets(1001, FetchOffsets(group="g"))
    harness.coordinator.fetch_offsets(1002, FetchOffsets(group="unknown"))
    harness._take()
    found = [(each.topic, each.partition, each.offset) for each in harness.answers[1000].offsets]
    assert found == [("a", 0, -1), ("a", 1, 5), ("", 0, -1)]
    assert [each.offset for each in harness.answers[1001].offsets] == [5]
    assert harness.answers[1001].offsets[0].commit_time == harness.wall
    assert harness.answers[1002].offsets == []


def test_a_topic_is_nobodys_while_a_backup_is_restored_into_it() -> None:
    """Its positions are restored with it, whoever waits for the topic already."""
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a", "b*")
    restoring = TopicCatalog([*catalog(a=1).by_id.values(), CatalogTopic("id-b", "b", ("node1",), True)])
    harness.set_topics(restoring)
    assert assigned_partitions(harness.beat("m1", 1, owned=[("a", 0)])) is None
    assert harness.commit("", -1, ("b", 0, 5)).refused == []
    assert isinstance(harness.commit("", -1, ("a", 0, 5)), GroupNotEmpty)
    assert isinstance(harness.commit("", -1, ("a", 0, 5), ("b", 0, 5)), GroupNotEmpty)
    assert isinstance(harness.commit("", -1), GroupNotEmpty)
    harness.set_topics(catalog(a=1, b=1))
    harness.tick(2000)
    assert assigned_partitions(harness.beat("m1", 1, owned=[("a", 0)])) == [("a", 0), ("b", 0)]
    assert isinstance(harness.commit("", -1, ("b", 0, 6)), GroupNotEmpty)


def test_a_group_is_deleted_with_its_positions_once_it_has_no_members() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    harness.commit("m1", 1, ("a", 0, 5))
    with pytest.raises(GroupNotEmpty):
        harness.coordinator.delete(1000, DeleteGroup(group="g"))
    harness.beat("m1", -1)
    harness.coordinator.delete(1001, DeleteGroup(group="g"))
    harness._take()
    assert harness.coordinator.state.groups == {}
    with pytest.raises(UnknownGroup):
        harness.coordinator.delete(1002, DeleteGroup(group="g"))


# Expiry ---

RETENTION = 7 * 86_400_000


def test_positions_of_a_group_with_members_never_expire(monkeypatch) -> None:
    crowd(monkeypatch)
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    harness.commit("m1", 1, ("a", 0, 5))
    harness.coordinator.expire_offsets(harness.wall + 100 * RETENTION)
    harness._take()
    assert harness.coordinator.state.groups["g"].offsets


def test_a_group_makes_room_once_it_was_empty_for_a_week_whoever_coordinated_it(monkeypatch) -> None:
    """Measured from the recorded moment, not from the reload, nor from the commit (KAFKA 44be5d2221c)."""
    crowd(monkeypatch)
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    harness.commit("m1", 1, ("a", 0, 5))
    harness.tick(1000)
    harness.beat("m1", -1)
    empty_since = harness.wall
    harness.take_over()
    harness.coordinator.expire_offsets(empty_since + RETENTION - 1)
    harness._take()
    assert harness.coordinator.state.groups["g"].offsets
    harness.coordinator.expire_offsets(empty_since + RETENTION)
    harness._take()
    assert harness.coordinator.state.groups == {}
    harness.take_over()
    assert harness.coordinator.state.groups == {}


def test_a_commit_without_membership_keeps_a_group_that_was_empty_for_long(monkeypatch) -> None:
    """A reset of an old group, or an application that only commits: its offsets stay for a week from now on."""
    crowd(monkeypatch)
    harness = CoordinatorHarness(a=2)
    harness.commit("", -1, ("a", 0, 5), ("a", 1, 5))
    harness.wall += 10 * RETENTION
    harness.commit("", -1, ("a", 0, 6))
    committed = harness.wall
    harness.take_over()
    for later in (100, 1000, RETENTION - 1):
        harness.coordinator.expire_offsets(committed + later)
        harness._take()
        found = harness.coordinator.state.groups["g"].offsets["id-a"]
        assert {number: each.offset for number, each in found.items()} == {0: 6, 1: 5}
    harness.coordinator.expire_offsets(committed + RETENTION)
    harness._take()
    assert harness.coordinator.state.groups == {}
    assert harness.coordinator.result.events == [("group_forgotten", {"group": "g", "offsets": 2})]


def test_a_group_that_never_committed_goes_too() -> None:
    harness = CoordinatorHarness(a=1)
    harness.beat("m1", 0, "a")
    harness.beat("m1", -1)
    harness.coordinator.expire_offsets(harness.wall + RETENTION - 1)
    assert list(harness.coordinator.state.groups) == ["g"]
    harness.coordinator.expire_offsets(harness.wall + RETENTION)
    assert harness.coordinator.state.groups == {}


def test_positions_go_with_their_topic() -> None:
    harness = CoordinatorHarness(a=1, b=1)
    harness.beat("m1", 0, "a", "b")
    harness.commit("m1", 1, ("a", 0, 5), ("b", 0, 6))
    harness.set_topics(catalog(a=1))
    harness.coordinator.expire_offsets(harness.wall)
    harness._take()
    assert list(harness.coordinator.state.groups["g"].offsets) == ["id-a"]


# For people ---


def test_a_group_is_described_on_its_way() -> None:
    harness = CoordinatorHarness(a=4)
    harness.beat("m1", 0, "a", client_id="first")
    joined = harness.beat("m2", 0, "a")

    def described(number: int) -> list[tuple[str, str]]:
        harness.coordinator.describe(number, DescribeGroup(group="g"), harness.now)
        harness._take()
        reply = harness.answers[number]
        return [(reply.state, "group")] + [(each.state, each.member_id) for each in reply.members]

    assert described(1000) == [("assigning", "group"), ("releasing", "m1"), ("waiting", "m2")]
    harness.send("m1", joined.group_epoch, owned=[("a", 0), ("a", 1)])
    assert described(1001) == [("stable", "group"), ("stable", "m1"), ("stable", "m2")]
    harness.coordinator.list_groups(1002)
    harness._take()
    assert [(each.group, each.members) for each in harness.answers[1002].groups] == [("g", 2)]


def test_a_static_member_that_is_out_hears_whether_it_has_a_successor():
    harness = CoordinatorHarness(a=4)
    assert harness.beat("gone", 1, instance_id="i1").details == {"instance_taken": False}
    harness.beat("other", 0, "a", instance_id="i2")
    assert harness.beat("gone", 1, instance_id="i1").details == {"instance_taken": False}
    harness.beat("successor", 0, "a", instance_id="i1")
    assert harness.beat("gone", 1, instance_id="i1").details == {"instance_taken": True}
