"""The planner's rules, over random clusters, racks and disks."""

from __future__ import annotations

import random
from collections import Counter
from itertools import combinations

import pytest
from msgspec.structs import replace

from zbroker.errors import InvalidRequest
from zbroker.shared.placement.layout import Layout
from zbroker.shared.placement.model import Node, Partition, Topic, find_main_rack
from zbroker.shared.placement.planner import plan

MIB, GIB = 1 << 20, 1 << 30


@pytest.fixture(params=[0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 40))])
def rng(request):
    return random.Random(request.param)


def plain(names):
    return {name: Node() for name in names}


def random_nodes(rng):
    """Returns four to nine nodes, which may share machines and racks, and the main rack."""
    names = "abcdefghi"[: rng.randint(4, 9)]
    choices = rng.choice([[None], "xy", "xy", "xyz", "wxyz", [None, "x", "y"]])
    racks = {name: rng.choice(choices) for name in names}
    machines = rng.choice([names, rng.choices(names, k=len(names))])
    nodes = {name: Node(machine=machine, rack=racks[machine]) for name, machine in zip(names, machines, strict=True)}
    return nodes, find_main_rack({name: node.rack for name, node in nodes.items()}, "abc")


def random_topics(rng, nodes, scales=(0, MIB, GIB, 5 * GIB)):
    used = list(nodes)[: rng.randint(3, len(nodes))]
    topics = []
    for number in range(rng.randint(1, 8)):
        replicas, scale, count = rng.randint(1, 3), rng.choice(scales), rng.choice([1, 1, 2, 6, 13])
        partitions = [Partition(rng.sample(used, replicas), rng.randint(0, scale)) for _ in range(count)]
        topics.append(Topic(f"t{number}", partitions, replicas, rng.randint(1, replicas)))
    return topics


def results(topics, placed):
    return [(topic, *each) for topic in topics for each in zip(topic.partitions, placed[topic.name], strict=True)]


def carried_out(topics, placed, grow=lambda size: size):
    return [
        replace(topic, partitions=[Partition(now, grow(was.size)) for _, was, now in results([topic], placed)])
        for topic in topics
    ]


def stored(topics, node):
    return sum(each.size for topic in topics for each in topic.partitions if node in each.nodes)


def copies(topics, placed):
    return [(node, was.size) for _, was, now in results(topics, placed) for node in now if node not in was.nodes]


def gaps(nodes, partitions):
    """Returns by how many replicas the nodes differ, and by how many leaderships."""
    keeps = [sum(node in each for each in partitions) for node in nodes]
    leads = [sum(node == each[0] for each in partitions) for node in nodes]
    return max(keeps) - min(keeps), max(leads) - min(leads)


def test_no_disk_is_filled(rng):
    nodes, main_rack = random_nodes(rng)
    topics = random_topics(rng, nodes)
    nodes = {name: replace(node, free=rng.randint(0, 12) * GIB) for name, node in nodes.items()}
    copied = copies(topics, plan(nodes, topics, main_rack=main_rack))
    for name, _ in copied:
        free = nodes[name].free
        assert free - sum(size for node, size in copied if node == name) >= (free + stored(topics, name)) // 5


def test_no_other_nodes_would_keep_replicas_further_apart(rng):
    nodes, main_rack = random_nodes(rng)
    topics = [*random_topics(rng, nodes), Topic("new", [Partition()] * 7, 3, 2)]

    def safety(topic, chosen):
        racks = [nodes[node].rack or node for node in chosen]
        goes_on = topic.replicas > topic.min_insync <= racks.count(main_rack)
        return len(set(chosen)), len({nodes[node].machine for node in chosen}), goes_on, len(set(racks))

    placed = plan(nodes, topics, main_rack=main_rack)
    for topic in topics:
        best = max(safety(topic, chosen) for chosen in combinations(nodes, topic.replicas))
        assert {safety(topic, each) for each in placed[topic.name]} == {best}


def test_each_topic_is_spread_over_all_nodes(rng):
    nodes = plain(random_nodes(rng)[0])
    placed = plan(nodes, random_topics(rng, nodes))
    assert all(max(gaps(nodes, each)) <= 1 for each in placed.values())
    assert gaps(nodes, [each for topic in placed.values() for each in topic])[0] <= 1


def test_a_new_topic_is_spread_however_uneven_the_cluster_is(rng):
    nodes = {name: Node(replicas=rng.randrange(90), leaderships=rng.randrange(30)) for name in random_nodes(rng)[0]}
    placed = plan(nodes, [Topic("t", [Partition()] * rng.randint(1, 30), rng.randint(1, 4))])
    assert max(gaps(nodes, placed["t"])) <= 1


def test_a_second_plan_finds_nothing_although_partitions_have_grown(rng):
    nodes, main_rack = random_nodes(rng)
    topics = random_topics(rng, nodes)
    nodes["b"].is_usable = rng.random() < 0.8
    placed = plan(nodes, topics, main_rack=main_rack)
    grown = carried_out(topics, placed, lambda size: int(size * rng.uniform(1, 1.03)) + rng.randrange(100_000))
    assert plan(nodes, grown, main_rack=main_rack) == placed


def test_a_second_plan_adds_nothing_to_a_small_disk(rng):
    topics, free = random_topics(rng, "abc"), rng.randrange(8 * GIB)
    placed = plan({**plain("abcd"), "e": Node(free=free)}, topics)
    topics = carried_out(topics, placed)
    assert plan({**plain("abcd"), "e": Node(free=free - stored(topics, "e"))}, topics) == placed


def test_the_order_of_the_nodes_does_not_matter(rng):
    nodes, _ = random_nodes(rng)
    topics = random_topics(rng, nodes)
    assert plan(dict(reversed(nodes.items())), topics) == plan(nodes, topics)


def test_a_removal_moves_only_the_replicas_of_that_node(rng):
    nodes, main_rack = random_nodes(rng)
    topics = random_topics(rng, nodes)
    del nodes["a"]
    for topic, was, now in results(topics, plan(nodes, topics, main_rack=main_rack, rebalance=False)):
        assert len(set(now)) == topic.replicas
        assert set(was.nodes) - set(now) == {"a"} if "a" in was.nodes else now == was.nodes


def test_an_unusable_node_neither_gains_nor_loses(rng):
    nodes, _ = random_nodes(rng)
    topics = random_topics(rng, nodes)
    nodes["a"].is_usable = False
    assert all(("a" in was.nodes) == ("a" in now) for _, was, now in results(topics, plan(nodes, topics)))


def test_growth_evens_the_bytes_and_copies_only_to_the_new_nodes(rng):
    topics = [Topic(name, [Partition("abc", rng.randrange(GIB)) for _ in range(24)], 3) for name in "tuv"]
    placed = plan(plain("abcdef"), topics)
    assert Counter(node for node, _ in copies(topics, placed)) == dict.fromkeys("def", 36)
    sizes = [stored(carried_out(topics, placed), node) for node in "abcdef"]
    assert max(sizes) < 1.1 * min(sizes)


def test_large_topics_of_one_partition_go_to_different_nodes():
    found = {"t": ("a", GIB), "u": ("a", GIB), "v": ("b", MIB), "w": ("b", 9 * MIB)}
    placed = plan(plain("ab"), [Topic(name, [Partition(*each)], 1) for name, each in found.items()])
    assert placed == {"t": [["b"]], "u": [["a"]], "v": [["a"]], "w": [["b"]]}


def test_nodes_of_one_machine_do_not_each_fill_its_disk():
    nodes = {"a": Node(), "b": Node(machine="m", free=3 * GIB), "c": Node(machine="m", free=3 * GIB)}
    topics = [Topic("t", [Partition("a", GIB)] * 9, 1)]
    assert sorted(copies(topics, plan(nodes, topics))) == [("b", GIB), ("c", GIB)]


def test_a_replica_that_must_move_and_cannot_is_refused():
    topics = [Topic("t", [Partition("ab", 300 * MIB)] * 3, 2)]
    with pytest.raises(InvalidRequest, match=r"partition 2 of 't' \(300.0 MiB\) does not fit: c has room for 200.0"):
        plan({"a": Node(), "c": Node(free=1000 * MIB)}, topics)
    with pytest.raises(InvalidRequest, match="can keep partition 0 are: a; add a node"):
        plan({"a": Node(), "c": Node(is_usable=False)}, topics)


@pytest.mark.parametrize(("racks", "voters"), [("xxx", "abc"), ("xxyz", "abc"), ("xxyy", "abcd"), ([*"xx", None], "a")])
def test_a_main_rack_needs_two_racks_and_a_majority(racks, voters):
    assert find_main_rack(dict(zip("abcd", racks, strict=False)), voters) is None


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 500, 6000])
def test_the_work_for_6000_partitions_on_nine_nodes_is_linear(count, monkeypatch):
    rng, looks, fits = random.Random(count), [], Layout.fits
    monkeypatch.setattr(Layout, "fits", lambda *args: looks.append(1) or fits(*args))
    nodes = {name: Node(rack=rack) for name, rack in zip("abcdefghi", "xyz" * 3, strict=True)}
    topics = [
        Topic(f"t{number}", [Partition(rng.sample("abc", 3), rng.randrange(GIB)) for _ in range(6000 // count)], 3)
        for number in range(count)
    ]
    placed = plan(nodes, topics)
    assert gaps(nodes, [each for topic in placed.values() for each in topic]) == (0, 1)
    assert len(looks) < 100 * 6000
