"""What new topics get where the nodes' files do not agree."""

from __future__ import annotations

from core.metadata.states import apply, registration

from zbroker.core.metadata.controller import partition_leaders, topic_lifecycle
from zbroker.core.metadata.state import ClusterState
from zbroker.protocol.messages import CreateTopic


def start(state: ClusterState, node: str, incarnation: int, **defaults: str) -> None:
    file = {f"topics.{name}": value for name, value in defaults.items()}
    request = registration(f"disk-{node}", incarnation, cluster_settings=file)
    apply(state, partition_leaders.register_node(state, node, request))


def made(state: ClusterState, name: str) -> int:
    """The number of partitions of a new topic of which nothing is said."""
    records = topic_lifecycle.create_topic(state, CreateTopic(name=name, settings={"replicas": 1}), name)
    apply(state, records)
    return len(state.topics[name].partitions)


def test_the_first_nodes_defaults_count_until_all_files_agree_on_others() -> None:
    state = ClusterState()
    start(state, "a", 1, partitions="2")
    start(state, "b", 1, partitions="4")
    start(state, "c", 1)
    assert made(state, "one") == 2
    apply(state, partition_leaders.fence_node(state, "a", "gone"))
    apply(state, partition_leaders.fence_node(state, "b", "gone"))
    start(state, "b", 2, partitions="6")
    start(state, "c", 2, partitions="6")
    assert made(state, "two") == 2, "the file of a node that is down still says so"
    start(state, "a", 2, partitions="6")
    assert made(state, "three") == 6
