"""What the members of groups can make a coordinator match and keep."""

import pytest
from core.groups.coordinator_harness import CoordinatorHarness, assigned_partitions
from core.groups.simulated_group import catalog

from zbroker.core.groups import coordinator, target_assignments, topic_catalog
from zbroker.errors import InvalidRequest, Overloaded
from zbroker.protocol.messages import GroupHeartbeat

TOPICS = {f"line{number}.temp": 1 for number in range(200)}


def test_patterns_that_cost_too_much_are_refused_before_they_are_matched():
    harness = CoordinatorHarness(**TOPICS)
    refused = harness.beat("greedy", 0, *(f"*{number}*" for number in range(200)))
    assert isinstance(refused, InvalidRequest)
    assert "80,000 comparisons" in str(refused)
    assert harness.coordinator.targets.catalog.comparisons == 0
    assert len(assigned_partitions(harness.beat("modest", 0, "*.temp"))) == 200


@pytest.mark.slow
def test_the_patterns_of_all_members_count_together_and_equal_ones_once():
    harness = CoordinatorHarness(**TOPICS)
    patterns = [f"*{number}*" for number in range(100)]
    epoch = harness.beat("a", 0, *patterns).member_epoch
    assert not isinstance(harness.beat("b", 0, *patterns), InvalidRequest)
    assert isinstance(harness.beat("c", 0, *patterns[1:]), InvalidRequest)
    assert isinstance(harness.beat("a", epoch, *patterns[1:]), InvalidRequest)


def test_a_pattern_is_compared_only_with_the_topics_that_begin_as_it_does():
    topics = catalog(**TOPICS)
    assert len(topics.matching([f"line{number}.*" for number in range(200)])) == 200
    assert topics.comparisons == 400


def test_groups_follow_a_new_topic_over_several_ticks(monkeypatch):
    harness = CoordinatorHarness(**TOPICS)
    for number in range(5):
        join = GroupHeartbeat(group=f"g{number}", member_id="m", subscribed_topics=[f"own{number}", "*.new"])
        harness.coordinator.heartbeat(-number, join, 0, 0)
    monkeypatch.setattr(target_assignments, "COMPARISONS_PER_TICK", 100)
    harness.set_topics(topics := catalog(**TOPICS, **{"a.new": 1}))
    assert topics.comparisons < 300
    harness.tick(1500)
    assert [len(group.members["m"].assigned) for group in harness.coordinator.state.groups.values()] == [1] * 5


def test_matches_of_past_subscriptions_are_not_kept_for_ever(monkeypatch):
    monkeypatch.setattr(topic_catalog, "CACHE_MAX", 1000)
    topics = catalog(t=1)
    for number in range(100):
        assert topics.matching(["t", f"{number:0100}"]) == ("id-t",)
    assert len(topics._matches) <= 10


def test_a_full_coordinator_takes_only_what_needs_no_more_memory(monkeypatch):
    harness = CoordinatorHarness(t=2)
    epoch = harness.beat("a", 0, "t").member_epoch
    harness.commit("a", epoch, ("t", 0, 1))
    monkeypatch.setattr(coordinator, "SHARD_BYTES_MAX", harness.coordinator.state.readers.size)
    assert isinstance(harness.beat("b", 0, "t"), Overloaded)
    assert isinstance(harness.commit("a", epoch, ("t", 1, 1)), Overloaded)
    assert harness.commit("a", epoch, ("t", 0, 2)).refused == []
    harness.beat("a", -1)
    assert assigned_partitions(harness.beat("b", 0, "t")) == [("t", 0), ("t", 1)]


def test_partitions_that_a_member_only_claims_are_not_kept():
    harness = CoordinatorHarness(t=1)
    epoch = harness.beat("a", 0, "t").member_epoch
    harness.beat("a", epoch, owned=[("t", number) for number in range(5000)])
    assert harness.coordinator.sessions.find("g", "a").reported_owned == {("id-t", 0)}


def test_patterns_that_become_too_costly_with_new_topics_are_not_matched_and_their_member_is_told():
    harness = CoordinatorHarness(t=1)
    patterns = [f"*{number}*" for number in range(200)]
    harness.beat("greedy", 0, *patterns)
    harness.beat("modest", 0, "*.temp")
    harness.set_topics(topics := catalog(**TOPICS))
    harness.tick(500)
    members = harness.coordinator.state.groups["g"].members
    assert {name: len(member.assigned) for name, member in members.items()} == {"modest": 200}
    assert topics.comparisons < 1000
    assert "80,200 comparisons" in str(harness.beat("greedy", 0, *patterns))
