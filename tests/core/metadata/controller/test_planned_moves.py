"""What the controller makes of a plan, of its cancellation, and of a leaving node."""

import pytest
from core.metadata.states import apply, nodes, register, set_isr, topic
from msgspec.structs import replace

from zbroker.core.metadata.controller import node_removal
from zbroker.core.metadata.controller.partition_leaders import fence_node
from zbroker.core.metadata.controller.placement import place_new
from zbroker.core.metadata.controller.planned_moves import cancel_moves, start_moves
from zbroker.core.metadata.controller.reassignment import finish_reassignments
from zbroker.core.metadata.controller.voters import voters_without
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import IsrChanged
from zbroker.errors import InvalidRequest, NotEnoughReplicas
from zbroker.protocol.messages import CancelMoves, Move, StartMoves
from zbroker.shared.topics import GROUPS_TOPIC, TopicSettings


def cluster(names, voters="a", racks=None):
    state = nodes(names, racks)
    state.voters = {name: f"disk-{name}" for name in voters}
    return state


def start(state, *moves, remove=None):
    """Starts moves such as `abc>abd`, one for each partition of the topic t."""
    planned = []
    for number, move in enumerate(moves):
        source, target = move.split(">")
        planned.append(Move(topic_id="t", partition=number, source=list(source), target=list(target)))
    return apply(state, start_moves(state, StartMoves(moves=planned, remove=remove)))


def cancel(state, node=None):
    records = apply(state, cancel_moves(state, CancelMoves(node=node)))
    carry_on(state)
    return records


def kill(state, names):
    for name in names:
        apply(state, fence_node(state, name, "gone"))


def carry_on(state):
    """Does all that a controller can do now."""
    apply(state, finish_reassignments(state))
    disks = {name: f"disk-{name}" for name in state.nodes if state.is_up(name)}
    while apply(state, node_removal.continue_removals(state, disks, disks)):
        pass


def test_a_node_keeps_its_replica_and_its_vote_until_the_replacement_is_in_sync():
    state = cluster("abcd", "abc")
    (partition,) = topic(state, "abc")
    start(state, "abc>abd", remove="c")
    carry_on(state)
    assert (partition.replicas, sorted(state.voters)) == (list("abcd"), list("abc"))
    assert start(state, "abc>abd", remove="c") == []
    set_isr(state, "a", "abcd")
    carry_on(state)
    assert partition.replicas == sorted(state.voters) == sorted(state.nodes) == list("abd")
    assert state.leaving == ()
    assert start(state, "abc>abd", remove="c") == []


def test_a_dead_voter_hands_over_before_its_replicas_are_copied():
    state = cluster("abcd", "abc")
    topic(state, "abc")
    kill(state, "c")
    start(state, "abc>abd", remove="c")
    carry_on(state)
    assert (sorted(state.voters), state.leaving) == (list("abd"), ("c",))


def test_a_leaving_node_does_not_count_as_up_for_a_new_topic():
    state = cluster("ab")
    start(state, remove="a")
    kill(state, "b")
    with pytest.raises(NotEnoughReplicas, match="b is down"):
        place_new(state, "t", TopicSettings(), ())


def test_a_snapshot_keeps_a_removal():
    state = cluster("ab")
    start(state, remove="b")
    restored = snapshot_file.decode(snapshot_file.encode(state, 1, 1), "snapshot").state
    carry_on(restored)
    assert list(restored.nodes) == ["a"]


def test_no_node_is_forgotten_while_a_change_of_voters_is_uncommitted():
    state = cluster("ab")
    start(state, remove="b")
    assert node_removal.continue_removals(state, {}, caught_up=[]) == []


@pytest.mark.parametrize(
    ("names", "voters", "dead", "after"),
    [
        ("ab", "a", "", "b"),
        ("abc", "abc", "", "bc"),
        ("abcde", "abc", "", "bce"),
        ("abcde", "abc", "a", "bce"),
        ("abcde", "abc", "e", "bcd"),
        ("abcde", "abcd", "", "bcd"),
    ],
)
def test_the_vote_goes_where_the_plan_says(names, voters, dead, after):
    state = cluster(names, voters, racks={"a": "hall", "e": "hall"})
    kill(state, dead)
    assert voters_without(state, ["a"]) == list(after)
    start(state, remove="a")
    carry_on(state)
    assert sorted(state.voters) == list(after)
    assert "a" not in state.nodes


def test_the_vote_avoids_the_machine_of_another_voter():
    state = cluster("ace", "abc")
    for name in "bd":
        register(state, name, host="shared.lan")
    assert voters_without(state, ["a"]) == list("bce")


@pytest.mark.parametrize(
    ("names", "voters", "replicas", "dead", "sentence"),
    [
        ("c", "c", "c", "", "no node would remain"),
        ("abc", "a", "abc", "", "zbroker topic alter t --replicas 2"),
        ("abc", "abc", "a", "b", "too few voters .* start or remove b"),
        ("bc", "c", "c", "b", "too few voters .* start or remove b"),
        ("abc", "a", "c", "c", "only copy of committed records"),
        ("abc", "a", "bc", "cb", "only copy of committed records"),
        ("abc", "a", "c", "", "t/0 would stay on c"),
    ],
)
def test_a_removal_is_refused(names, voters, replicas, dead, sentence):
    state = cluster(names, voters)
    topic(state, replicas)
    kill(state, dead)
    with pytest.raises(InvalidRequest, match=sentence):
        start(state, remove="c")


@pytest.mark.parametrize("move", ["ac>bc", "ab>a", "ab>", "ab>cc", "ab>ax", "ab>ad"])
def test_an_outdated_or_malformed_plan_is_refused(move):
    state = cluster("abcd")
    topic(state, "ab")
    kill(state, "d")
    with pytest.raises(InvalidRequest, match="no longer fits"):
        start(state, move)


def test_a_node_that_dies_with_the_only_copy_during_its_removal_is_not_forgotten():
    state = cluster("ab")
    (partition,) = topic(state, "b")
    start(state, "b>a", remove="b")
    kill(state, "b")
    carry_on(state)
    assert "b" in state.nodes
    cancel(state, "b")
    assert partition.replicas == list("ba"), "the unfinished copy is all that is left if the disk is lost"


def test_a_cancel_drops_unfinished_copies_even_if_a_former_replica_is_dead():
    state = cluster("abcd")
    (partition,) = topic(state, "abc")
    kill(state, "c")
    start(state, "abc>abd", remove="c")
    cancel(state, "c")
    assert (partition.replicas, partition.target, state.leaving) == (list("abc"), None, ())


@pytest.mark.parametrize(("isr", "elr"), [("ad", ""), ("a", "d")])
def test_a_cancel_keeps_a_complete_copy_until_the_former_replicas_are_in_sync(isr, elr):
    state = cluster("abcde")
    (partition,) = topic(state, "abc")
    start(state, "abc>ade")
    state.apply(IsrChanged("t", 0, list(isr), list(elr)))
    cancel(state)
    assert partition.replicas == list("abcd")
    assert cancel(state) == []
    set_isr(state, "d", "abcd")
    carry_on(state)
    assert (partition.replicas, partition.leader) == (list("abc"), "a")


def test_a_second_plan_keeps_a_former_replica_that_is_behind():
    state = cluster("abcde")
    (partition,) = topic(state, "abc")
    start(state, "abc>abd")
    kill(state, "c")
    del partition.last_known_isr["c"]
    start(state, "abd>abe")
    assert partition.replicas == list("abce")


@pytest.mark.parametrize(("node", "targets"), [(None, [["a"], None]), ("b", [None, ["c"]])])
def test_a_removal_and_a_rebalance_are_cancelled_separately(node, targets):
    state = cluster("abc")
    partitions = topic(state, "b", "a")
    start(state, "b>a", "a>c", remove="b")
    cancel(state, node)
    assert [each.target for each in partitions] == targets


@pytest.mark.parametrize("obstacle", [None, "listed", "voter", "user's topic", "only copy"])
def test_internal_topics_leave_a_stopped_node_that_no_file_lists(obstacle):
    state = cluster("abcd", "abd" if obstacle == "voter" else "a")
    for name in "abc":
        listed = "abcd" if obstacle == "listed" and name == "c" else "abc"
        state.nodes[name] = replace(state.nodes[name], cluster_settings={f"nodes.{each}": "" for each in listed})
    (partition,) = topic(state, "abd", name=GROUPS_TOPIC)
    if obstacle == "user's topic":
        topic(state, "abd")
    if obstacle == "only copy":
        set_isr(state, "d", "d", name=GROUPS_TOPIC)
    assert node_removal.forget_unconfigured_nodes(state) == []
    kill(state, "d")
    apply(state, node_removal.forget_unconfigured_nodes(state))
    assert sorted(partition.replicas) == list("abd" if obstacle else "abc")
    assert ("d" in state.nodes) == bool(obstacle)
    assert not state.disk_tokens, "the node may join again"
