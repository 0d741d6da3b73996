"""Nodes on one host count as one machine. A node's host is the first letter of its name."""

from __future__ import annotations

import json
from collections import Counter

import click
import pytest
from core.metadata.states import apply, register
from hypothesis import given
from hypothesis import strategies as st

from zbroker.cli.commands.cluster import status_lines
from zbroker.client.records import ClusterDescription, NodeDescription
from zbroker.core.metadata.controller import internal_topics, partition_leaders, reassignment, topic_lifecycle
from zbroker.core.metadata.controller.topic_alteration import alter_topic
from zbroker.core.metadata.controller.voters import missing_voters
from zbroker.core.metadata.health.checks import CLUSTER_CHECKS, run_checks
from zbroker.core.metadata.health.cluster_checks import ClusterFacts
from zbroker.core.metadata.health.fault_tolerance import fault_tolerance, rack_losses
from zbroker.core.metadata.records import ClusterCreated
from zbroker.core.metadata.state import ClusterState
from zbroker.node import config
from zbroker.protocol.messages import AlterTopic, CreateTopic, ReassignPartitions
from zbroker.shared.placement.machines import better_voters, group_by_host
from zbroker.shared.topics import GROUPS_TOPIC

NINE = "a1 a2 a3 b1 b2 b3 c1 c2 c3"


def join(state, names, racks=None):
    for name in names.split():
        register(state, name, host=name[0], rack=(racks or {}).get(name))


def cluster(names, voters="a1 b1 c1", racks=None):
    state = ClusterState()
    join(state, names, racks)
    state.apply(ClusterCreated("id", "lab", 1, {name: f"disk-{name}" for name in voters.split()}))
    return state


def create(state, **settings):
    request = CreateTopic(name="t", settings={name: str(value) for name, value in settings.items()})
    apply(state, topic_lifecycle.create_topic(state, request, "t"))
    return state.topics["t"].partitions


def stop(state, names):
    for name in names.split():
        apply(state, partition_leaders.fence_node(state, name, "stopped"))


def hosts(partitions):
    return {"".join(sorted(node[0] for node in each.placement.final)) for each in partitions}


def findings(state):
    return {each.code: each for each in run_checks(CLUSTER_CHECKS, ClusterFacts(state, "a1", state.voters, {}))}


def load(names, **more):
    nodes = {name: f"{name[0]}:{5550 + 10 * int(name[1])}" for name in names.split()}
    return config.loads(json.dumps({"node": "a1", "data": "d", "cluster": {"name": "x", "nodes": nodes, **more}}))


@pytest.mark.parametrize(
    ("one", "other", "is_shared"),
    [
        ("Hall.lan", "hall.LAN.", True),
        ("fd00::1", "FD00:0:0::0001", True),
        ("::ffff:10.0.0.1", "10.0.0.1", True),
        ("a:b/c", "a:b/c", True),
        ("hall", "hall.lan", False),
        ("fe80::1%eth0", "fe80::1%eth1", False),
        *((host, host, False) for host in ("LocalHost.", "127.0.0.2", "::1", "::ffff:127.0.0.1", "n.localhost")),
    ],
)
def test_spellings_of_hosts(one, other, is_shared):
    assert (group_by_host({"x": one, "y": other})["y"] == "x") == is_shared


@pytest.mark.slow
@given(sizes=st.lists(st.integers(1, 4), min_size=1, max_size=5), replicas=st.integers(1, 4), data=st.data())
def test_replicas_are_on_as_many_machines_as_there_are_whatever_the_racks(sizes, replicas, data):
    names = [f"{host}{number}" for host, size in zip("abcde", sizes, strict=False) for number in range(size)]
    racks = {name: data.draw(st.sampled_from([None, "x", "y"])) for name in names}
    partitions = create(cluster(" ".join(names), racks=racks), partitions=9, replicas=min(replicas, len(names)))
    assert {len(set(each)) for each in hosts(partitions)} == {min(replicas, len(sizes))}


def test_all_nodes_of_a_machine_get_their_share():
    partitions = create(cluster(NINE), partitions=18)
    assert Counter(node for each in partitions for node in each.replicas) == dict.fromkeys(NINE.split(), 6)
    assert Counter(each.leader for each in partitions) == dict.fromkeys(NINE.split(), 2)


def test_a_node_is_in_the_rack_of_its_machine():
    state = cluster("a1 a2 b1 b2 c1 c2", racks={"a1": "left", "b2": "left"})
    assert hosts(create(state, partitions=12, replicas=2)) == {"ac", "bc"}


def test_a_machine_that_is_down_gets_its_replicas():
    state = cluster(NINE)
    stop(state, "c1 c2 c3")
    partitions = create(state, partitions=9)
    apply(state, internal_topics.create_internal_topic(state, GROUPS_TOPIC, "g"))
    assert hosts([*partitions, *state.topics["g"].partitions]) == {"abc"}
    assert {len(each.isr) for each in partitions} == {2}


def test_a_topic_can_be_written_even_if_that_puts_its_replicas_on_one_machine():
    state = cluster(NINE, "a1")
    stop(state, "b1 b2 b3 c1 c2 c3")
    assert {len(each.isr) for each in create(state, partitions=3)} == {3}


def test_a_move_takes_replicas_off_a_machine_that_is_down():
    state = cluster(NINE)
    partitions = create(state, partitions=9)
    stop(state, "c1 c2 c3")
    apply(state, reassignment.reassign_partitions(state, ReassignPartitions(name="t")))
    assert hosts(partitions) <= {"aab", "abb"}


def test_fewer_replicas_do_not_wait_for_a_machine_that_is_down():
    state = cluster(NINE)
    partitions = create(state, partitions=9, replicas=5)
    stop(state, "c1 c2 c3")
    apply(state, alter_topic(state, AlterTopic(name="t", settings={"replicas": "3"})))
    assert hosts(partitions) <= {"aab", "abb"}


def test_replicas_stay_when_machines_join_until_the_topic_is_moved():
    state = cluster("a1 a2 a3", "a1")
    partitions = create(state, partitions=1)
    assert findings(state) == {}
    join(state, "b1 c1")
    finding = findings(state)["replicas_share_machine"]
    assert (finding.unhealthy, finding.command, hosts(partitions)) == (False, "zbroker topic move t --wait", {"aaa"})
    apply(state, reassignment.reassign_partitions(state, ReassignPartitions(name="t")))
    assert hosts(state.topics["t"].partitions) == {"abc"}
    assert findings(state) == {}
    assert reassignment.reassign_partitions(state, ReassignPartitions(name="t")) == []


def test_fewer_replicas_stay_on_separate_machines():
    state = cluster("a1 a2 b1")
    create(state, partitions=6)
    apply(state, alter_topic(state, AlterTopic(name="t", settings={"replicas": "2"})))
    assert hosts(state.topics["t"].partitions) == {"ab"}


def test_one_replica_is_reported_from_the_second_machine_on():
    state = cluster("a1 a2 a3", "a1")
    create(state, replicas=1)
    assert findings(state) == {}
    join(state, "b1")
    assert findings(state)["one_copy"].command == "zbroker topic alter t --replicas 2"


def test_a_machine_takes_all_its_nodes_with_it():
    state = cluster(NINE)
    create(state, partitions=9)
    assert fault_tolerance(state).machines == 1
    apply(state, topic_lifecycle.create_topic(state, CreateTopic(name="wide", settings={"replicas": "9"}), "wide"))
    assert fault_tolerance(state).machines == 1
    spare, reason = fault_tolerance(cluster(NINE, "a1 a2 a3 b1 b2"))
    assert (spare, reason.rpartition("; ")[2]) == (0, "a1, a2, a3 share the machine a")


def test_the_room_with_most_voters_goes_on_alone_and_the_status_says_so():
    racks = {"a1": "hall", "b1": "hall", "c1": "hall", "d1": "office", "e1": "office"}
    state = cluster(" ".join(racks), " ".join(racks), racks)
    for partition in create(state, partitions=10):
        assert Counter(racks[node] for node in partition.replicas) == {"hall": 2, "office": 1}
    found = ClusterDescription("id", "lab", "a1", 1, (), rack_losses=tuple(rack_losses(state).items()))
    shown = " ".join(click.unstyle(" ".join(status_lines(found))).split())
    assert (
        "rack hall cannot be lost: 2 of 5 voters would be left, which is no majority rack office can be lost" in shown
    )
    request = CreateTopic(name="u", settings={"replicas": 1, "partitions": 5})
    apply(state, topic_lifecycle.create_topic(state, request, "u"))
    assert rack_losses(state)["office"] == "topic u would have too few replicas in sync"
    stop(state, "a1")
    assert rack_losses(state)["office"].startswith("2 of 5 voters")


def test_no_rack_is_reported_until_the_old_nodes_have_restarted_with_their_racks():
    assert rack_losses(cluster("a1 b1 c1 d1 e1", "a1 b1 c1", {"d1": "hall", "e1": "office"})) == {}


def test_a_single_rack_is_not_reported():
    assert rack_losses(cluster("a1 b1 c1")) == rack_losses(cluster("a1 b1", racks={"a1": "x", "b1": "x"})) == {}


def test_replicas_on_one_machine_are_lost_together():
    state = cluster("a1 a2 b1")
    create(state, partitions=1)
    join(state, "c1")
    assert fault_tolerance(state) == (
        0,
        "partition 0 of t is in sync on 3 nodes and needs 2; a1, a2 share the machine a",
    )


@pytest.mark.parametrize(
    ("names", "better"),
    [
        (NINE, "a1 b1 c1"),
        ("a1 a2 b1 c1", "a1 b1 c1"),
        ("a1 a2 b1 c1 d1 e1", "a1 b1 c1 d1 e1"),
        ("a1 a2 a3", ""),
        ("a1 a2 b1 b2 c1 c2", ""),
    ],
)
def test_other_voters_than_the_first_nodes_are_advised_only_where_that_helps(names, better):
    found = load(names).cluster
    assert better_voters(found.machines, found.voters) == tuple(better.split())
    assert "voters" not in found.to_strings()


def test_named_voters_count_and_compare_as_in_older_releases():
    assert load(NINE, voters=["a1", "a2", "a3"]).cluster.voters == ("a1", "a2", "a3")
    assert load(NINE, voters=["a1", "b1", "c1"]).cluster.to_strings()["voters"] == "a1, b1, c1"


def test_an_upgrade_changes_no_voter_and_a_finding_says_how_to():
    names = "a1 a2 a3 b1 c1 d1 e1"
    state = cluster(names, "a1 a2 a3 b1 c1")
    assert missing_voters(state, load(names).cluster.voters) == []
    (finding,) = findings(state).values()
    assert (finding.code, finding.unhealthy) == ("voters_share_machine", False)
    changes = ("add-voter d1", "add-voter e1", "remove-voter a2", "remove-voter a3")
    assert finding.command == " && ".join(f"zbroker cluster {change}" for change in changes)


def test_files_add_no_voters_that_make_the_cluster_depend_on_one_machine():
    assert missing_voters(cluster(NINE), ["a1", "a2", "a3", "b1", "c1"]) == []
    assert missing_voters(cluster(NINE, "a1"), ["a1", "b1", "c1"]) == ["b1", "c1"]


def test_the_status_counts_machines_by_the_nodes_own_addresses():
    nodes = [
        NodeDescription("a1", "fd00::1", 5550),
        NodeDescription("a2", "router", 7000, own="[fd00::1]:5560"),
        NodeDescription("b1", "router", 7010, own="b:5550"),
        NodeDescription("c1", "router", 7020, own="c:5550"),
    ]
    assert "4 of 4 up, on 3 machines" in "\n".join(status_lines(ClusterDescription("id", "lab", "a1", 1, nodes)))
