"""Targets: whole, balanced, sticky, near; and the same again from themselves."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from itertools import permutations

import pytest
from core.groups.simulated_group import catalog
from hypothesis import given
from hypothesis import strategies as st

from zbroker.core.groups.assignment import Assignment, MemberSubscription, assign
from zbroker.core.groups.topic_catalog import CatalogTopic, TopicCatalog
from zbroker.shared.topics import TopicIdPartition

NODES = ["n1", "n2", "n3"]
RACKS = {"n1": "left", "n2": "left", "n3": "right"}


@st.composite
def clusters(draw: st.DrawFn) -> TopicCatalog:
    """Up to three topics, each partition led by some node or none."""
    leaders = st.lists(st.sampled_from([*NODES, None]), min_size=1, max_size=12)
    topics = draw(st.lists(leaders, min_size=1, max_size=3))
    return TopicCatalog([CatalogTopic(f"t{n}", f"t{n}", each) for n, each in enumerate(topics)], RACKS)


@st.composite
def groups(draw: st.DrawFn, *, equal: bool) -> tuple[dict[str, MemberSubscription], TopicCatalog]:
    """Members with whatever they had before, which may overlap and be out of date."""
    seen = draw(clusters())
    names = draw(st.lists(st.sampled_from("abcdefgh"), min_size=1, max_size=8, unique=True))
    everything = sorted(seen.by_id)
    shared = tuple(everything)
    members = {}
    for name in names:
        topics = shared
        if not equal:
            topics = tuple(sorted(draw(st.sets(st.sampled_from(everything)))))
        before = draw(st.lists(st.tuples(st.sampled_from([*everything, "gone"]), st.integers(0, 12)), max_size=8))
        rack = draw(st.sampled_from([None, *NODES, "left", "right"]))
        members[name] = MemberSubscription(topics, rack=rack, current=before)
    return members, seen


def check_whole(target: Assignment, members: dict[str, MemberSubscription], seen: TopicCatalog) -> None:
    """Every partition that anybody wants is one member's that wants it."""
    assert target.keys() == members.keys()
    given_out = [each for partitions in target.values() for each in partitions]
    wanted = {topic for candidate in members.values() for topic in candidate.topics}
    assert sorted(given_out) == sorted((topic, n) for topic in wanted for n in range(len(seen.by_id[topic].leaders)))
    for member, partitions in target.items():
        assert {topic for topic, _ in partitions} <= set(members[member].topics)


def again(target: Assignment, members: dict[str, MemberSubscription]) -> dict[str, MemberSubscription]:
    """The members, now that they have their target."""
    return {
        name: MemberSubscription(each.topics, each.sort_name, each.rack, target[name]) for name, each in members.items()
    }


def subscribers(members: dict[str, MemberSubscription], topic: str) -> list[str]:
    return [name for name, each in members.items() if topic in each.topics]


def numbers_of(partitions: Iterable[TopicIdPartition], topic: str) -> set[int]:
    return {number for each, number in partitions if each == topic}


def check_topics_are_even(target: Assignment, members: dict[str, MemberSubscription], seen: TopicCatalog) -> None:
    """Of each topic everyone who wants it has the same number of partitions, or one more."""
    for topic in seen.by_id:
        sizes = [len(numbers_of(target[name], topic)) for name in subscribers(members, topic)]
        assert not sizes or max(sizes) - min(sizes) <= 1


@pytest.mark.slow
@given(groups(equal=True))
def test_equal_subscriptions_are_even_by_topic_and_in_total_and_little_moves(
    case: tuple[dict[str, MemberSubscription], TopicCatalog],
) -> None:
    members, seen = case
    target = assign("sticky", members, seen)
    check_whole(target, members, seen)
    check_topics_are_even(target, members, seen)
    sizes = [len(partitions) for partitions in target.values()]
    assert max(sizes) - min(sizes) <= 1

    had: dict[str, set[TopicIdPartition]] = {}
    taken: set[TopicIdPartition] = set()
    for name in sorted(members):  # of two that claim a partition the first has it
        there = {
            each for each in members[name].current
            if each[0] in seen.by_id and each[1] < len(seen.by_id[each[0]].leaders) and each not in taken
        }  # fmt: skip
        taken |= there
        had[name] = there
    most = 0
    loads = dict.fromkeys(members, 0)
    for topic, view in seen.by_id.items():
        floor, more = divmod(len(view.leaders), len(members))
        before = {name: len(numbers_of(had[name], topic)) for name in members}
        by_size = sorted(before.values(), reverse=True)
        most += sum(min(size, floor + (place < more)) for place, size in enumerate(by_size))
        for name, size in before.items():
            loads[name] += floor + (size > floor)
    # Each topic by itself moves as little as can be; beyond that, who would have too much in total gives that up.
    too_much = sum(max(0, load - sum(sizes) // len(sizes)) for load in loads.values())
    kept = sum(len(had[name] & set(target[name])) for name in members)
    assert most - too_much <= kept <= most
    if len(seen.by_id) == 1:
        assert kept == most


@given(groups(equal=False))
@pytest.mark.slow
def test_other_subscriptions_are_even_by_topic_and_no_single_move_would_even_the_totals(
    case: tuple[dict[str, MemberSubscription], TopicCatalog],
) -> None:
    members, seen = case
    target = assign("sticky", members, seen)
    check_whole(target, members, seen)
    check_topics_are_even(target, members, seen)
    for topic in seen.by_id:
        for one, other in permutations(subscribers(members, topic), 2):
            if len(numbers_of(target[one], topic)) > len(numbers_of(target[other], topic)):
                assert len(target[one]) - len(target[other]) <= 1


def test_who_joins_gets_its_part_of_each_topic() -> None:
    seen = catalog(a=4, b=4)
    topics = ("id-a", "id-b")
    alone = assign("sticky", {"m": MemberSubscription(topics)}, seen)
    members = {"m": MemberSubscription(topics, current=alone["m"]), "n": MemberSubscription(topics)}
    target = assign("sticky", members, seen)
    for partitions in target.values():
        assert Counter(topic for topic, _ in partitions) == {"id-a": 2, "id-b": 2}


def test_topics_of_one_partition_are_even_in_total_and_near_their_leaders() -> None:
    leaders = ["n1"] * 4 + ["n2"] * 4 + ["n3"] * 4
    seen = TopicCatalog([CatalogTopic(f"t{n:02}", f"t{n}", [one]) for n, one in enumerate(leaders)], RACKS)
    members = {name: MemberSubscription(tuple(seen.by_id), rack=rack) for name, rack in zip("abc", NODES, strict=True)}
    target = assign("sticky", members, seen)
    for name, node in zip("abc", NODES, strict=True):
        assert [seen.by_id[topic].leaders[0] for topic, _ in target[name]] == [node] * 4


@given(groups(equal=False), st.sampled_from(["sticky", "range"]))
@pytest.mark.slow
def test_who_has_its_target_keeps_it(case: tuple[dict[str, MemberSubscription], TopicCatalog], assignor: str) -> None:
    members, seen = case
    target = assign(assignor, members, seen)
    repeated = assign(assignor, again(target, members), seen)
    assert {name: set(each) for name, each in repeated.items()} == {name: set(each) for name, each in target.items()}


@given(groups(equal=True), st.integers(0, 7))
@pytest.mark.slow
def test_who_leaves_moves_little_but_what_it_had(
    case: tuple[dict[str, MemberSubscription], TopicCatalog], which: int
) -> None:
    members, seen = case
    target = assign("sticky", members, seen)
    left = again(target, members)
    gone = sorted(left)[which % len(left)]
    del left[gone]
    if not left:
        return
    after = assign("sticky", left, seen)
    others = sum(len(set(target[name]) - set(after[name])) for name in left)
    # Where what is free is of topics of which those with least have an extra one already, others exchange some.
    assert others <= len(seen.by_id) - 1


def test_free_partitions_go_near_their_leaders() -> None:
    leaders = ["n1", "n2", "n3"] * 4
    seen = TopicCatalog([CatalogTopic("t", "t", leaders)], RACKS)
    members = {name: MemberSubscription(("t",), rack=rack) for name, rack in zip("abc", NODES, strict=True)}
    target = assign("sticky", members, seen)
    for name, node in zip("abc", NODES, strict=True):
        assert {leaders[number] for _, number in target[name]} == {node}
    members = {"a": MemberSubscription(("t",), rack="left"), "b": MemberSubscription(("t",), rack="right")}
    target = assign("sticky", members, seen)
    near = Counter(RACKS[leaders[number]] for _, number in target["a"])
    assert near == {"left": 6}, "balance comes first: it gets six of the eight"
    assert len(target["b"]) == 6


def test_range_gives_runs_in_the_order_of_instances_and_the_same_number_of_both_topics() -> None:
    members = {
        "z": MemberSubscription(("id-a", "id-b"), sort_name="i1"),
        "y": MemberSubscription(("id-a", "id-b"), sort_name="i2"),
        "x": MemberSubscription(("id-a", "id-b"), sort_name="i3"),
    }
    target = assign("range", members, catalog(a=7, b=7))
    runs = {"z": [0, 1, 2], "y": [3, 4], "x": [5, 6]}
    for name, numbers in runs.items():
        assert target[name] == [(topic, n) for topic in ("id-a", "id-b") for n in numbers]


def test_a_member_that_fits_no_topic_gets_nothing() -> None:
    members = {"a": MemberSubscription(("id-a",)), "b": MemberSubscription(())}
    assert assign("sticky", members, catalog(a=2)) == {"a": [("id-a", 0), ("id-a", 1)], "b": []}
