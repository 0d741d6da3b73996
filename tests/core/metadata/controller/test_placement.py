"""Where copies go: evenly, over racks, the same each time; and how partitions are moved."""

from __future__ import annotations

from collections import Counter
from itertools import product

import pytest
from core.metadata.states import apply, compare_equal_logs, nodes, register, set_isr, set_target, shown, topic
from hypothesis import given
from hypothesis import strategies as st

from zbroker.core.metadata.controller import (
    automatic_replicas,
    internal_topics,
    partition_leaders,
    reassignment,
    topic_alteration,
    topic_lifecycle,
)
from zbroker.core.metadata.records import MetadataRecord
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import (
    InvalidRequest,
    InvalidSetting,
    NotEnoughReplicas,
    UnknownPartition,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.protocol.messages import AlterTopic, CreateTopic, DiskUsage, ReassignPartitions
from zbroker.shared.placement.model import Node, Partition, Topic
from zbroker.shared.placement.planner import plan
from zbroker.shared.topics import GROUPS_TOPIC


def loads(names: str, racks: str = "") -> dict[str, Node]:
    return {name: Node(rack=racks[at] if racks else None) for at, name in enumerate(names)}


def place_replicas(nodes, partitions, replicas, current=()):
    """Plans one topic, and adds it to the nodes' counts."""
    placed = plan(nodes, [Topic("t", [Partition(each) for each in current or [()] * partitions], replicas)])["t"]
    for each in placed:
        nodes[each[0]].leaderships += 1
        for node in each:
            nodes[node].replicas += 1
    return placed


@pytest.mark.slow
def test_copies_and_leaderships_are_spread_evenly() -> None:
    uneven = {}
    for count, partitions, replicas in product(range(1, 10), range(1, 31), (1, 2, 3)):
        nodes = loads("abcdefghi"[:count])
        for topics in range(1, 5) if replicas <= count else ():
            assert {len(set(each)) for each in place_replicas(nodes, partitions, replicas)} == {replicas}
            keeps = [load.replicas for load in nodes.values()]
            leads = [load.leaderships for load in nodes.values()]
            assert sum(keeps) == topics * partitions * replicas
            assert max(keeps) - min(keeps) <= 1
            if max(leads) - min(leads) > 1:
                uneven[count, partitions, replicas, topics] = max(leads) - min(leads)
    assert uneven == {}


@pytest.mark.parametrize("failed", "abc")
def test_both_other_nodes_succeed_a_failed_leader(failed: str) -> None:
    successors = Counter(each[1] for each in place_replicas(loads("abc"), 12, 3) if each[0] == failed)
    assert list(successors.values()) == [2, 2]


@given(racks=st.text("xyz", min_size=2, max_size=8), partitions=st.integers(1, 20))
def test_copies_are_in_as_many_racks_as_there_are(racks: str, partitions: int) -> None:
    names = "abcdefgh"[: len(racks)]
    rack_of = dict(zip(names, racks, strict=True))
    replicas = min(3, len(racks))
    for each in place_replicas(loads(names, racks), partitions, replicas):
        assert len({rack_of[node] for node in each}) == min(replicas, len(set(racks)))


def test_leaderships_alternate_between_racks() -> None:
    placed = place_replicas(loads("abcd", "xxyy"), 4, 2)
    assert [each[0] for each in placed] == ["a", "c", "b", "d"]


def test_what_one_node_leads_is_copied_to_all_others() -> None:
    placed = place_replicas(loads("abcd"), 12, 2)
    assert Counter(each[1] for each in placed if each[0] == "a") == {"b": 1, "c": 1, "d": 1}


def test_what_nodes_have_already_counts() -> None:
    nodes = loads("abc")
    nodes["a"].leaderships, nodes["a"].replicas = 3, 9
    placed = place_replicas(nodes, 2, 2)
    assert [each[0] for each in placed] == ["b", "c"]
    assert sum("a" in each for each in placed) == 1, "the least that spreads the topic over all nodes"


@given(before=st.lists(st.permutations("abcd").map(lambda order: order[:2]), min_size=1, max_size=20))
def test_what_is_spread_anew_moves_no_more_than_it_must(before: list[list[str]]) -> None:
    nodes = loads("abcde")
    placed = place_replicas(nodes, len(before), 2, current=before)
    keeps = [load.replicas for load in nodes.values()]
    assert max(keeps) - min(keeps) <= 1
    assert all(len(set(each)) == 2 for each in placed)
    counts = Counter(node for each in before for node in each)
    moved = sum(node not in now for was, now in zip(before, placed, strict=True) for node in was)
    assert moved == sum(max(0, counts[node] - nodes[node].replicas) for node in "abcd")


def test_a_placement_that_is_even_stays() -> None:
    before = place_replicas(loads("abc"), 9, 2)
    assert place_replicas(loads("abc"), 9, 2, current=before) == before


# In a cluster ---


def create(state: ClusterState, name: str, **given_settings: int) -> list[list[str]]:
    apply(
        state,
        topic_lifecycle.create_topic(state, CreateTopic(name=name, settings=dict(given_settings)), name),
    )
    return [partition.replicas for partition in state.topics[name].partitions]


def test_topics_are_placed_beside_one_another() -> None:
    state = nodes("abc")
    leaders = Counter(create(state, f"t{number}", replicas=1)[0][0] for number in range(6))
    assert leaders == {"a": 2, "b": 2, "c": 2}


def test_a_topic_is_placed_over_racks() -> None:
    state = nodes("abcd", {"a": "x", "b": "x", "c": "y", "d": "y"})
    for replicas in create(state, "t", replicas=2, partitions=8):
        assert {node in "ab" for node in replicas} == {True, False}


def test_a_topic_is_placed_on_nodes_that_are_up() -> None:
    state = nodes("abcd")
    apply(state, partition_leaders.fence_node(state, "b", "silent"))
    assert [sorted(each) for each in create(state, "t", partitions=4)] == [["a", "c", "d"]] * 4
    apply(state, reassignment.drain_node(state, "c", undo=False))
    assert [sorted(each) for each in create(state, "u", replicas=2, partitions=4)] == [["a", "d"]] * 4


def test_a_topic_is_made_while_a_node_is_down_that_gets_its_copy_once_it_is_back() -> None:
    state = nodes("abc")
    apply(state, partition_leaders.fence_node(state, "b", "gone"))
    assert [sorted(each) for each in create(state, "t", partitions=3)] == [["a", "b", "c"]] * 3
    partitions = state.topics["t"].partitions
    assert {shown(each) for each in partitions} == {("a", "ac"), ("c", "ac")}
    register(state, "b", 2)
    assert all("b" not in each.isr for each in partitions), "before it has followed"
    for number in range(3):
        set_isr(state, partitions[number].leader, "abc", number=number)
    apply(state, partition_leaders.elect_preferred_leaders(state))
    assert sorted(shown(each) for each in partitions) == [("a", "abc"), ("b", "abc"), ("c", "abc")]


def test_a_topic_is_made_while_a_node_is_drained_that_follows_and_does_not_lead() -> None:
    state = nodes("ab")
    apply(state, reassignment.drain_node(state, "a", undo=False))
    create(state, "t", partitions=4)
    assert {shown(each) for each in state.topics["t"].partitions} == {("b", "ab")}


def test_a_topic_is_refused_where_fewer_nodes_are_up_than_its_commits_need() -> None:
    state = nodes("abc")
    apply(state, partition_leaders.fence_node(state, "a", "gone"))
    create(state, "old")
    apply(state, partition_leaders.fence_node(state, "b", "silent"))
    said = (
        r"3 replicas with min_insync 2 require 2 nodes that are up, and of the cluster's 3 only these are: c \(a is "
        r"down \(gone\), b is down \(silent\)\); start the others"
    )
    with pytest.raises(NotEnoughReplicas, match=said) as caught:
        create(state, "t")
    assert not caught.value.outcome_unknown
    with pytest.raises(NotEnoughReplicas, match="a is down"):
        alter(state, "old", partitions=2)
    assert sorted(create(state, "t", min_insync=1)[0]) == [*"abc"]
    assert alter(state, "old", retention="2h")


def alter(state: ClusterState, name: str, **given_settings: int | str) -> list[MetadataRecord]:
    return apply(state, topic_alteration.alter_topic(state, AlterTopic(name=name, settings=given_settings)))


def test_a_topic_gets_more_partitions_while_a_node_is_down() -> None:
    state = nodes("abc")
    create(state, "t", replicas=2)
    create(state, "u")
    apply(state, partition_leaders.fence_node(state, "a", "gone"))
    alter(state, "t", partitions=3)
    alter(state, "u", partitions=2)
    assert [sorted(each.replicas) for each in state.topics["t"].partitions[1:]] == [["b", "c"]] * 2
    added = state.topics["u"].partitions[1]
    assert (sorted(added.replicas), shown(added)[1]) == ([*"abc"], "bc")


# How many copies there are ---


def insync(state: ClusterState) -> tuple[int, int]:
    topic = state.topics["t"]
    return topic.settings.min_insync, topic.pending_min_insync


def test_more_replicas_are_copied_first_and_needed_later() -> None:
    state = nodes("a")
    create(state, "t", partitions=2)
    with pytest.raises(InvalidSetting, match="expected at most 1: the cluster has one node"):
        alter(state, "t", replicas=3)
    register(state, "b")
    register(state, "c")
    alter(state, "t", replicas=3)
    partitions = state.topics["t"].partitions
    assert {(*sorted(each.replicas), *each.isr) for each in partitions} == {(*"abc", "a")}
    assert insync(state) == (1, 2), "one copy is not stopped for want of others"
    alter(state, "t", retention="1h")
    assert insync(state) == (1, 2)
    set_isr(state, "a", "abc", number=0)
    assert topic_alteration.raise_min_insync(state) == []
    set_isr(state, "a", "ab", number=1)
    apply(state, topic_alteration.raise_min_insync(state))
    assert insync(state) == (2, 0)
    set_isr(state, "a", "abc", number=1)
    apply(state, reassignment.finish_reassignments(state))
    assert [each.target for each in partitions] == [None, None]
    assert len({each.replicas[0] for each in partitions}) == 2, "others are to lead, too"
    assert alter(state, "t", replicas=3) == []


def test_fewer_replicas_stay_on_the_nodes_that_have_the_records() -> None:
    state = nodes("abc")
    create(state, "t", partitions=3)
    apply(state, partition_leaders.fence_node(state, "b", "gone"))
    alter(state, "t", replicas=2)
    apply(state, reassignment.finish_reassignments(state))
    partitions = state.topics["t"].partitions
    assert [sorted(each.replicas) for each in partitions] == [["a", "c"]] * 3
    alter(state, "t", replicas=1)
    assert insync(state) == (1, 0)
    apply(state, reassignment.finish_reassignments(state))
    assert [shown(each) for each in partitions] == [(each.replicas[0],) * 2 for each in partitions]


def test_the_number_of_replicas_can_be_changed_again_before_there_are_so_many() -> None:
    state = nodes("abc")
    create(state, "t", replicas=1)
    alter(state, "t", replicas=3, partitions=2)
    alter(state, "t", replicas=1)
    apply(state, reassignment.finish_reassignments(state))
    first = state.topics["t"].partitions[0]
    assert (first.replicas, first.isr, first.target) == (["a"], ["a"], None)
    assert insync(state) == (1, 0)


def test_more_replicas_are_wanted_while_a_node_is_down() -> None:
    state = nodes("abc")
    create(state, "t", replicas=1)
    apply(state, partition_leaders.fence_node(state, "c", "gone"))
    alter(state, "t", replicas=3)
    assert sorted(state.topics["t"].partitions[0].target or ()) == [*"abc"]


def test_the_system_s_own_topic_grows_with_the_cluster() -> None:
    state = nodes("a")
    apply(state, internal_topics.create_internal_topic(state, GROUPS_TOPIC, "t"))
    assert automatic_replicas.grow_internal_topics(state) == []
    register(state, "b")
    register(state, "c")
    apply(state, automatic_replicas.grow_internal_topics(state))
    assert automatic_replicas.grow_internal_topics(state) == []
    assert insync(state) == (1, 2)
    for number in range(6):
        set_isr(state, "a", "abc", number=number)
    apply(
        state,
        [*topic_alteration.raise_min_insync(state), *reassignment.finish_reassignments(state)],
    )
    assert insync(state) == (2, 0)
    assert {len(each.replicas) for each in state.topics["t"].partitions} == {3}


# Moves ---


def move(state: ClusterState, to: str, *, partition: int | None = 0) -> list[MetadataRecord]:
    return apply(
        state,
        reassignment.reassign_partitions(state, ReassignPartitions(name="t", partition=partition, nodes=list(to))),
    )


def test_a_partition_moves_in_two_steps() -> None:
    state = nodes("abcd")
    (partition,) = topic(state, "ab")
    move(state, "cd")
    assert (partition.replicas, partition.target) == ([*"abcd"], [*"cd"])
    assert shown(partition) == ("a", "ab")
    assert move(state, "cd") == [], "it is on its way"
    for isr in ("abc", "bacd"):
        assert reassignment.finish_reassignments(state) == []
        set_isr(state, "a", isr)
    epoch = partition.epoch
    apply(state, reassignment.finish_reassignments(state))
    assert (partition.replicas, partition.target) == ([*"cd"], None)
    assert (shown(partition), partition.epoch) == (("c", "cd"), epoch + 1)
    assert reassignment.finish_reassignments(state) == []


def test_a_leader_that_stays_goes_on_in_its_epoch() -> None:
    state = nodes("abc")
    (partition,) = topic(state, "ab")
    move(state, "ca")
    set_isr(state, "a", "abc")
    epoch = partition.epoch
    apply(state, reassignment.finish_reassignments(state))
    assert (partition.replicas, shown(partition), partition.epoch) == ([*"ca"], ("a", "ac"), epoch)


def test_a_move_ends_with_a_leader_that_is_not_drained() -> None:
    state = nodes("abcd")
    (partition,) = topic(state, "ab")
    move(state, "cd")
    set_isr(state, "a", "abcd")
    apply(state, reassignment.drain_node(state, "c", undo=False))
    apply(state, reassignment.finish_reassignments(state))
    assert partition.leader == "d"


def test_a_move_that_nobody_can_lead_waits() -> None:
    state = nodes("abc")
    (partition,) = topic(state, "a")
    set_target(state, "ab", "b")
    set_isr(state, "b", "b")
    apply(state, partition_leaders.fence_node(state, "b", "gone"))
    assert reassignment.finish_reassignments(state) == []
    register(state, "b", 2)
    compare_equal_logs(state)
    apply(state, reassignment.finish_reassignments(state))
    assert (partition.replicas, shown(partition)) == (["b"], ("b", "b"))


def test_a_move_is_changed_or_taken_back() -> None:
    state = nodes("abcde")
    (partition,) = topic(state, "ab")
    move(state, "cd")
    set_isr(state, "a", "abc")
    move(state, "ce")
    assert (partition.replicas, partition.target) == ([*"abce"], [*"ce"])
    move(state, "ab")
    assert (partition.replicas, partition.target) == ([*"abc"], [*"ab"])
    apply(state, reassignment.finish_reassignments(state))
    assert (partition.replicas, partition.target, shown(partition)) == ([*"ab"], None, ("a", "ab"))


def test_another_order_is_a_move_too() -> None:
    state = nodes("ab")
    (partition,) = topic(state, "ab")
    move(state, "ba")
    apply(state, reassignment.finish_reassignments(state))
    assert (partition.replicas, partition.target) == ([*"ba"], None)


def test_a_topic_is_spread_over_nodes_that_joined() -> None:
    state = nodes("abc")
    partitions = topic(state, *["ab", "bc", "ca"] * 4)
    register(state, "d")
    move(state, "", partition=None)
    targets = [partition.target or partition.replicas for partition in partitions]
    assert Counter(node for each in targets for node in each) == dict.fromkeys("abcd", 6)
    leaders = Counter(each[0] for each in targets)
    assert max(leaders.values()) - min(leaders.values()) <= 1
    assert move(state, "", partition=None) == []


def test_a_topic_is_spread_over_the_nodes_that_are_named() -> None:
    state = nodes("abcd")
    partitions = topic(state, *["ab", "bc", "ca"])
    move(state, "bd", partition=None)
    assert [sorted(each.target or ()) for each in partitions] == [["b", "d"]] * 3


@pytest.mark.parametrize(
    ("to", "partition", "error", "said"),
    [
        ("ax", 0, InvalidRequest, "no node 'x'; the cluster has a, b, c, d, e"),
        ("aa", 0, InvalidRequest, "named twice"),
        ("abc", 0, InvalidRequest, "keeps 2 replicas of each partition, and 3"),
        ("a", 0, InvalidRequest, "and 1 nodes"),
        ("a", None, InvalidRequest, "and 1 nodes"),
        ("ad", 0, InvalidRequest, r"d is down \(gone\), and cannot take a copy"),
        ("ae", 0, InvalidRequest, "e is drained, and cannot take a copy"),
        ("ade", None, InvalidRequest, "d is down"),
        ("ab", 2, UnknownPartition, "partitions 0 to 1, found 2"),
        ("ab", -1, UnknownPartition, "found -1"),
    ],
)
def test_moves_that_are_refused(to: str, partition: int | None, error: type[ZBrokerError], said: str) -> None:
    state = nodes("abcde")
    topic(state, "ab", "bc")
    apply(state, partition_leaders.fence_node(state, "d", "gone"))
    apply(state, reassignment.drain_node(state, "e", undo=False))
    with pytest.raises(error, match=said):
        move(state, to, partition=partition)


def test_a_replica_that_is_down_may_stay_one() -> None:
    state = nodes("abc")
    (partition,) = topic(state, "ab")
    apply(state, partition_leaders.fence_node(state, "b", "gone"))
    move(state, "cb")
    assert partition.target == [*"cb"]
    with pytest.raises(UnknownTopic):
        reassignment.reassign_partitions(state, ReassignPartitions(name="u", partition=0, nodes=["a"]))
    apply(state, partition_leaders.fence_node(state, "c", "gone"))
    move(state, "", partition=None)
    assert sorted(partition.target or ()) == [*"ab"], "who has a copy comes before who has none"


def test_each_of_several_topics_is_spread_after_growth() -> None:
    state = nodes("abcdef")
    found = {name: topic(state, *["abc", "bca", "cab"] * 2, name=name) for name in "tuvw"}
    for name, partitions in found.items():
        apply(state, reassignment.reassign_partitions(state, ReassignPartitions(name=name)))
        assert Counter(node for each in partitions for node in each.placement.final) == dict.fromkeys("abcdef", 3)
        assert {each.placement.final[0] for each in partitions} == {*"abcdef"}


def test_new_partitions_go_where_their_topic_is_not_yet() -> None:
    state = nodes("abcd")
    topic(state, "ab", "ba")
    topic(state, *["cd", "dc"] * 5, name="u")
    alter(state, "t", partitions=4)
    assert sorted("".join(each.replicas) for each in state.topics["t"].partitions) == ["ab", "ba", "cd", "dc"]


# Disks ---


def test_a_small_disk_gets_what_fits_and_is_named_if_it_must_take_more() -> None:
    state = nodes("abc")
    topic(state, *["ab", "ba"] * 3)
    usage = DiskUsage(partitions=[30 << 20] * 6, free={"c": 80 << 20})
    records = reassignment.reassign_partitions(state, ReassignPartitions(name="t", disk_usage=usage))
    assert sum("c" in each.target for each in records) == 1
    with pytest.raises(InvalidRequest, match="c has room for 18"):
        reassignment.reassign_partitions(state, ReassignPartitions(name="t", nodes=[*"ac"], disk_usage=usage))
    with pytest.raises(InvalidRequest, match="c has room for 18"):
        topic_alteration.alter_topic(state, AlterTopic(name="t", settings={"replicas": 3}, disk_usage=usage))


def test_a_move_can_be_taken_back_to_a_full_disk_but_not_sent_to_one() -> None:
    state = nodes("abc")
    topic(state, "a")
    move(state, "b")
    usage = DiskUsage(partitions=[1 << 30], free={"a": 0, "c": 0})
    request = ReassignPartitions(name="t", partition=0, nodes=["a"], disk_usage=usage)
    assert [each.target for each in reassignment.reassign_partitions(state, request)] == [["a"]]
    request.nodes = ["c"]
    with pytest.raises(InvalidRequest, match="c has room for 0"):
        reassignment.reassign_partitions(state, request)


@pytest.mark.parametrize(("names", "used"), [("abcd", "bcd"), ("abc", "abc")])
def test_a_new_topic_avoids_a_full_disk_if_it_can(names: str, used: str) -> None:
    request = CreateTopic(name="t", settings={"partitions": 4})
    created, *_ = topic_lifecycle.create_topic(nodes(names), request, "t", full_disks={"a"})
    assert {node for each in created.replicas for node in each} == set(used)


# Draining ---


def test_a_drained_node_leads_what_nobody_else_can_lead() -> None:
    state = nodes("abc")
    partitions = topic(state, "ab", "a", "ba")
    apply(state, reassignment.drain_node(state, "a", undo=False))
    assert [partition.leader for partition in partitions] == ["b", "a", "b"]
    assert reassignment.count_leaderships(state, "a") == 1
    assert reassignment.drain_node(state, "a", undo=False) == [], "once"
    register(state, "a", 2)
    assert "a" in state.drained, "a new start undoes nothing"
    apply(state, partition_leaders.fence_node(state, "b", "gone"))
    compare_equal_logs(state)
    assert [partition.leader for partition in partitions] == ["a", "a", "a"]
    register(state, "b", 2)
    set_isr(state, "a", "ab")
    apply(state, reassignment.drain_node(state, "a", undo=False))
    assert partitions[0].leader == "b", "what can be led by another by now"
    apply(state, reassignment.drain_node(state, "a", undo=True))
    assert not state.drained
    assert reassignment.drain_node(state, "a", undo=True) == []
    apply(state, partition_leaders.elect_preferred_leaders(state))
    assert partitions[0].leader == "a"


def test_draining_all_moves_nothing_between_them() -> None:
    state = nodes("ab")
    (partition,) = topic(state, "ab")
    apply(state, reassignment.drain_node(state, "b", undo=False))
    apply(state, reassignment.drain_node(state, "a", undo=False))
    assert partition.leader == "a"
    apply(state, partition_leaders.move_leaders_off(state, "a"))
    assert partition.leader == "b", "who stops hands over all the same"


def test_a_node_that_is_not_there_is_not_drained() -> None:
    with pytest.raises(InvalidRequest, match="no node 'x'; the cluster has a"):
        reassignment.drain_node(nodes("a"), "x", undo=False)
