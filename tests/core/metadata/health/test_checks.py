"""What is found wrong, and how much can be lost, out of what a node knows."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import msgspec
import pytest
from core.metadata.states import apply, nodes, register, set_isr, topic

from zbroker.core.metadata.controller import node_removal, partition_leaders
from zbroker.core.metadata.health.checks import CLUSTER_CHECKS, NODE_CHECKS, run_checks
from zbroker.core.metadata.health.cluster_checks import ClusterFacts
from zbroker.core.metadata.health.fault_tolerance import fault_tolerance
from zbroker.core.metadata.health.node_checks import DuplicateName, NodeFacts, OtherClusterNode, TopicViolations
from zbroker.core.metadata.health.queue_report import QueueReport
from zbroker.core.metadata.records import ClusterCreated, NodeFenced, NodeRegistered
from zbroker.core.metadata.rollback_protection import FORGOTTEN
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidRequest
from zbroker.protocol.messages import Finding
from zbroker.protocol.peer_messages import Handshake


def cluster(names: str = "abc", voters: str = "abc") -> ClusterState:
    state = nodes(names)
    state.apply(ClusterCreated("c1", "lab", 1, {name: f"disk-{name}" for name in voters}))
    return state


def found(
    state: ClusterState,
    controller: str | None = "a",
    heard: Mapping[str, Handshake] = {},
    **more: Any,
) -> list[Finding]:
    return run_checks(CLUSTER_CHECKS, ClusterFacts(state, controller, "abc", heard, **more))


def test_every_code_is_one_row_s() -> None:
    codes = [row.code for row in (*CLUSTER_CHECKS, *NODE_CHECKS)]
    assert len(set(codes)) == len(codes)
    assert all(re.fullmatch("[a-z]+(_[a-z]+)*", code) for code in codes)


def test_nothing_is_wrong_with_a_healthy_cluster() -> None:
    state = cluster()
    topic(state, "abc", "bca")
    assert found(state) == []
    assert fault_tolerance(state)[0] == 1
    alone = cluster("a", "a")
    topic(alone, "a")
    assert run_checks(CLUSTER_CHECKS, ClusterFacts(alone, "a", "a", {})) == []
    assert fault_tolerance(alone) == (0, "a is the only node")


def test_a_peer_that_reports_an_impossible_frame_limit_is_a_finding() -> None:
    state = cluster()
    topic(state, "abc")
    assert [one.code for one in found(state, frame_limits={"c": 7})] == ["frame_too_small"]


def test_a_node_is_down_until_it_is_registered_again() -> None:
    state = cluster()
    topic(state, "abc")
    apply(state, partition_leaders.fence_node(state, "b", "gone"))
    (finding,) = found(state)
    assert (finding.code, finding.subject, finding.unhealthy) == ("node_down", "b", True)
    assert "127.0.0.1:5550" in finding.sentence
    register(state, "b", 2)
    set_isr(state, "a", "abc")
    assert found(state) == []


def test_a_node_that_is_down_names_the_topics_below_min_insync_and_the_way_out() -> None:
    state = cluster()
    for name, replicas in (("pair", "ab"), ("triple", "abc"), ("elsewhere", "ac"), ("__groups", "ab")):
        topic(state, replicas, name=name)
        state.topics[name].settings = msgspec.structs.replace(state.topics[name].settings, min_insync=2)
    apply(state, partition_leaders.fence_node(state, "b", "gone"))
    (finding,) = found(state)
    assert "Fewer than min_insync replicas of pair are up" in finding.sentence
    assert finding.sentence.endswith("`zbroker topic alter TOPIC --set min_insync=1`")
    state.topics["pair"].settings = msgspec.structs.replace(state.topics["pair"].settings, min_insync=1)
    assert found(state)[0].sentence.endswith("Start it")


def test_no_node_is_said_to_copy_a_partition_without_a_leader() -> None:
    state = cluster()
    topic(state, "ab")
    set_isr(state, None, "a")
    assert [finding.code for finding in found(state)] == ["no_leader"]


def test_files_that_differ_are_named_with_their_keys_and_nodes() -> None:
    state = ClusterState()
    for name, file in (
        ("node1", {"nodes.node1": "h:5550", "topics.partitions": "4"}),
        ("node2", {"nodes.node1": "h:5550"}),
        ("node3", {"nodes.node1": "h:5550", "topics.partitions": "4"}),
    ):
        start = NodeRegistered(name, "d", 1, "h", 5550, cluster_settings=file)
        state.apply(start)
    state.apply(NodeFenced("node2", 1, "gone"))
    said = {each.code: each for each in found(state)}
    assert "topics.partitions is 4 on node1 and node3, the default on node2" in said["files_differ"].sentence
    assert "nodes.node1" not in said["files_differ"].sentence
    assert not said["files_differ"].unhealthy
    assert "until then new topics keep the defaults" in said["files_differ"].sentence
    state.apply(NodeRegistered("node2", "d", 2, "h", 5550, cluster_settings={"topics.partitions": "4"}))
    (sentence,) = [each.sentence for each in found(state) if each.code == "files_differ"]
    assert "nodes.node1 is h:5550 on node1 and node3, left out on node2" in sentence
    assert "new topics" not in sentence, "an address is no default"


def test_each_node_without_its_vote_is_named_with_the_command() -> None:
    said = found(cluster(voters="a"))
    assert [each.command for each in said] == [
        "zbroker cluster add-voter b",
        "zbroker cluster add-voter c",
    ]
    assert all(each.unhealthy for each in said)


def test_topics_of_a_node_that_was_alone_are_told_of_with_the_command_for_all() -> None:
    state = cluster()
    for name, replicas in (("sales", "a"), ("__groups", "a"), ("teas", "b"), ("kept", "abc")):
        topic(state, replicas, name=name)
    (finding,) = found(state)
    assert finding.command == "zbroker topic alter sales teas --replicas 3"
    assert not finding.unhealthy, "somebody may want it so"
    alone = cluster("a", "a")
    topic(alone, "a")
    assert found(alone, heard={}) == []


def test_a_voter_on_another_disk_is_told_of() -> None:
    heard = {"b": Handshake(disk_id="new", voters=["a", "b", "c"])}
    (finding,) = found(cluster(), heard=heard)
    assert finding.command == "zbroker cluster replace-voter b"
    assert "start b with it as `data:`" in finding.sentence, "it may be a mistake in its file"


def test_what_hangs_on_a_node_is_said() -> None:
    state = cluster()
    topic(state, "ab", "b")
    set_isr(state, "a", "a")
    set_isr(state, None, "b", number=1)
    assert {each.code: each.subject for each in found(state)} == {
        "no_leader": "t",
        "not_in_sync": "b",
    }
    (finding,) = found(cluster(), None, unheard_voters=["b", "c"], quorum_loss_advice=("start them", "do it"))
    assert (finding.code, finding.command) == ("no_controller", "do it")
    assert "b, c missing" in finding.sentence


@pytest.mark.parametrize(
    ("voters", "replicas", "isr", "machines", "because"),
    [
        ("abc", "abc", "abc", 1, "the 3 voters (a, b, c)"),
        ("abcde", "abcde", "abcde", 2, "the 5 voters"),
        ("ab", "abc", "abc", 0, "the 2 voters"),
        ("a", "abc", "abc", 0, "a is the only voter"),
        ("abc", "abc", "ab", 0, "partition 0 of t is in sync on 2 nodes and needs 2"),
        ("abc", "a", "a", 0, "partition 0 of t is in sync on a alone"),
    ],
)
def test_how_many_machines_can_be_lost(voters: str, replicas: str, isr: str, machines: int, because: str) -> None:
    state = cluster("abcde", voters)
    topic(state, replicas)
    state.topics["t"].settings = state.topics["t"].settings.__class__(
        replicas=len(replicas), min_insync=min(2, len(replicas))
    )
    set_isr(state, isr[0], isr)
    bears = fault_tolerance(state)
    assert bears.machines == machines
    assert because in bears.reason


def test_what_a_node_finds_by_itself() -> None:
    assert run_checks(NODE_CHECKS, NodeFacts(node="a")) == []
    facts = NodeFacts(
        node="a", disk_full=True, waiting_for="b", duplicate_names=[DuplicateName("b", "here", "there", False)],
        foreign_nodes={"c": OtherClusterNode("10.0.0.3:5550")},
        never_joined={"d": "d.local:5550, which is not known here"},
    )  # fmt: skip
    said = run_checks(NODE_CHECKS, facts)
    assert [(each.code, each.subject) for each in said] == [
        ("waiting", "a"), ("disk_full", "a"), ("two_of_one_name", "b"), ("other_cluster", "c"), ("never_there", "d"),
    ]  # fmt: skip
    assert "one at here, which counts, and another at there" in said[2].sentence


@pytest.mark.parametrize(
    ("here", "there", "advice"),
    [
        (0, 3, "which has 3 topics, and this cluster has none. Leave c as it is."),
        (3, 0, "which has no topics. To add it to this cluster, stop b and c, and start c with a new, empty folder"),
        (3, 1, "which has 1 topic. To add it to this cluster, save its records (`zbroker backup`), start c with"),
        (0, -1, "To add it to this cluster, save its records (`zbroker backup`), start c with"),
    ],
)  # fmt: skip
def test_nobody_is_told_to_empty_the_folder_that_has_the_topics(here: int, there: int, advice: str) -> None:
    strangers = {"b": OtherClusterNode("b:5550", 0), "c": OtherClusterNode("c:5550", there)}
    said = run_checks(NODE_CHECKS, NodeFacts(node="a", foreign_nodes=strangers, topics=here))
    assert advice in said[1].sentence


# Who belongs to the cluster no more ---


def test_a_node_is_forgotten_once_nothing_hangs_on_it() -> None:
    state = cluster("abcd")
    topic(state, "abc", "abd")

    def refused(node: str) -> str:
        with pytest.raises(InvalidRequest) as caught:
            node_removal.forget_node(state, node)
        return str(caught.value)

    assert "no node 'x'" in refused("x")
    assert "d is up" in refused("d")
    for node in "cd":
        apply(state, partition_leaders.fence_node(state, node, "stopped"))
    assert "`zbroker cluster remove-voter c`" in refused("c")
    assert "`zbroker topic move t --to a,b,c`" in refused("d")

    def unnamed(a: str = "abc", b: str = "abc") -> list[str]:
        for node, names in (("a", a), ("b", b)):
            file = {f"nodes.{name}": "" for name in names}
            state.nodes[node] = msgspec.structs.replace(state.nodes[node], cluster_settings=file)
        return [each.node for each in node_removal.forget_unconfigured_nodes(state)]

    assert unnamed() == [], "it keeps a replica"
    state.topics["t"].partitions[1].replicas = ["a", "b"]
    assert unnamed(b="abcd") == [], "b's file names it"
    assert unnamed(b="") == [], "b's file is not known"
    assert unnamed() == ["d"]
    apply(state, node_removal.forget_node(state, "d"))
    assert sorted(state.nodes) == ["a", "b", "c"]
    assert state.disk_tokens["disk-d"] == FORGOTTEN


@pytest.mark.parametrize(
    ("facts", "words"),
    [
        ({"missing_views": ["v"]}, "the view v is not up to date: its worker hangs"),
        ({"queues": [QueueReport(queue_id="id", name="q", jobs={}, lost=3, lost_ago=0)]}, "'q' has lost 3 jobs"),
        ({"schema_violations": [TopicViolations("t", False, 1, [])]}, "not fit the schema of t"),
    ],
    ids=["view_failing", "queue_lost_jobs", "schema_violations"],
)
def test_a_sentence_names_the_subject_and_what_is_wrong(facts: dict[str, Any], words: str) -> None:
    (finding,) = run_checks(NODE_CHECKS, NodeFacts(node="a", **facts))
    assert words in finding.sentence
