"""The history that nodes derive from the metadata log."""

from __future__ import annotations

from core.metadata.states import apply, nodes, topic

from zbroker.core.metadata.controller.partition_leaders import fence_node
from zbroker.core.metadata.events import EVENTS_MAX, MERGE_MS, events_after
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import IsrChanged, MetadataRecord, TopicCreated
from zbroker.core.metadata.state import ClusterState
from zbroker.shared.topics import TopicSettings


def commit(state: ClusterState, *batch: MetadataRecord, time: int = 0) -> None:
    state.events = events_after(state, batch, state.records_applied, time)
    apply(state, batch)


def test_a_failure_is_one_event_that_outlasts_many_topics_and_a_snapshot() -> None:
    topic(state := nodes("abc"), "abc", "acb", "bac", "a")
    commit(state, *fence_node(state, "a", "gone", 14), time=77)
    for number in range(EVENTS_MAX + 5):
        commit(state, TopicCreated(f"t{number}", f"t{number}", TopicSettings(), [["b"]]))
    first, *others = snapshot_file.decode(snapshot_file.encode(state, 1, 1), "").state.events
    assert (first.time, first.kind, first.subject) == (77, "node_down", "a")
    assert first.sentence == "a is gone, 2 new leaders chosen after 14 ms, no leader for 1 partition"
    assert (len(others), others[0].subject) == (EVENTS_MAX, "t5")


def test_a_replica_that_comes_and_goes_makes_two_events() -> None:
    topic(state := nodes("ab"), "ab")
    first = state.records_applied
    for time, isr in [*enumerate(["a", "ab"] * 3), (2 * MERGE_MS, "a")]:
        commit(state, IsrChanged("t", 0, list(isr)), time=time)
    assert [(one.sentence, one.replaces) for one in state.events] == [
        ("3 replicas fell out of sync", first),
        ("3 replicas caught up", first + 1),
        ("1 replica fell out of sync", -1),
    ]
