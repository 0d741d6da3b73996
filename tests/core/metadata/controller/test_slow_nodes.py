"""Which measurements mark a node as slow, for how long, and who leads meanwhile."""

import pytest
from core.metadata.states import apply, nodes, register, set_isr, topic

from zbroker.core.metadata.controller import partition_leaders
from zbroker.core.metadata.controller.slow_nodes import CLEAR_AFTER_MS, MARK_AFTER_MS, SlowNodeJudge
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import NodeDrained, NodeSlowed
from zbroker.protocol.peer_messages import ProbeTime, Speeds


def links(up, down=None, traffic=0):
    """Returns the reports of nodes a, b, ... whose links take so many ms for a probe, outwards and inwards."""
    names = "abcde"[: len(up)]
    outwards, inwards = dict(zip(names, up, strict=True)), dict(zip(names, down or up, strict=True))
    speeds = {}
    for node in names:
        peers = (names.replace(node, "") * 4)[:4]
        sent = [ProbeTime(peer, max(outwards[node], inwards[peer])) for peer in peers]
        received = [ProbeTime(peer, max(outwards[peer], inwards[node])) for peer in peers]
        speeds[node] = Speeds(sent=sent, received=received, traffic=traffic)
    return speeds


def disks(*flushes):
    return {node: Speeds(flushes=each) for node, each in zip("abc", flushes, strict=False)}


def judged(*phases, state=None):
    """Returns the changes of marks during phases of (reports, ms)."""
    state, judge = state or nodes("abcde"), SlowNodeJudge()
    seconds = [speeds for speeds, length in phases for _ in range(length // 1000 + 1)]
    changes = [
        each for at, speeds in enumerate(seconds) for each in apply(state, judge.decide(state, speeds, at * 1000))
    ]
    return [(change.node, change.part) for change in changes]


CASES = {
    "one bad link": (links([170, 1, 1]), [("a", "link")]),
    "only outwards": (links([170, 1, 1], [1, 1, 1]), [("a", "link")]),
    "only inwards": (links([1, 1, 1], [170, 1, 1]), [("a", "link")]),
    "two of five": (links([170, 170, 1, 1, 1]), [("a", "link"), ("b", "link")]),
    "two of three": (links([170, 170, 1]), []),
    "two machines": (links([170, 1]), []),
    "all links are slow": (links([170, 60, 60]), []),
    "slower but quick": (links([20, 0, 0]), []),
    "full link": (links([170, 1, 1], traffic=6000), []),
    "full bad link": (links([500, 1, 1], traffic=375), [("a", "link")]),
    "unknown traffic": (links([170, 1, 1], traffic=None), []),
    "one slow disk": (disks([1200] * 4, [0], [0]), [("a", "disk")]),
    "one quick flush": (disks([1200, 0, 1200, 1200], [0], [0]), []),
    "few flushes": (disks([1200] * 3, [0], [0]), []),
    "all disks are slow": (disks([1200] * 4, [400] * 4, [400] * 4), []),
    "nothing to compare": (disks([1200] * 4, [], []), []),
}


@pytest.mark.parametrize(("speeds", "marks"), CASES.values(), ids=CASES)
def test_which_nodes_are_slow(speeds, marks):
    assert judged((speeds, MARK_AFTER_MS)) == marks


def test_a_node_is_compared_only_with_other_machines():
    state = nodes("")
    for name, host in zip("abc", ["one", "one", "two"], strict=True):
        register(state, name, host=host)
    speeds = disks([900] * 4, [900] * 4, [0] * 4)
    assert judged((speeds, MARK_AFTER_MS), state=state) == [("a", "disk"), ("b", "disk")]


def test_a_mark_does_not_flap():
    bad, borderline, sound = links([35, 1, 1]), links([25, 1, 1]), links([1, 1, 1])
    assert judged(*[(bad, 3000), (sound, 1000)] * 3) == []
    assert judged(*[(bad, MARK_AFTER_MS), (sound, CLEAR_AFTER_MS // 2)] * 3) == [("a", "link")]
    assert judged((bad, MARK_AFTER_MS), (borderline, CLEAR_AFTER_MS)) == [("a", "link")]
    assert judged((bad, MARK_AFTER_MS), (sound, CLEAR_AFTER_MS)) == [("a", "link"), ("a", None)]


@pytest.mark.parametrize(
    ("isr", "slow", "drained", "leader"),
    [("abc", "ab", "", "c"), ("ab", "ab", "", "a"), ("a", "a", "", "a"), ("ab", "a", "b", "a"), ("ab", "b", "a", "b")],
)
def test_a_slow_node_leads_only_if_no_sound_replica_can(isr, slow, drained, leader):
    state = nodes("abc")
    (partition,) = topic(state, "abc")
    set_isr(state, "a", isr)
    apply(state, [NodeSlowed(node, "link") for node in slow] + [NodeDrained(node, True) for node in drained])
    apply(state, partition_leaders.elect_preferred_leaders(state))
    assert partition.leader == leader
    assert partition_leaders.elect_preferred_leaders(state) == []


def test_a_snapshot_keeps_the_marks():
    state = nodes("abc")
    state.apply(NodeSlowed("a", "disk"))
    assert snapshot_file.decode(snapshot_file.encode(state, 1, 0), "snapshot").state.slow_nodes == {"a": "disk"}
