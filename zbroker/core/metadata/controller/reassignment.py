"""The controller's decisions to move partitions to other nodes, and to drain nodes.

A reassignment has two steps. First the partition gets its new replicas in addition to the old ones. Once all new
replicas are in sync, the old ones are removed, and if necessary the leadership moves. So the partition never has fewer
replicas than before, and a move that cannot finish does no harm. Every function is pure, as in `topic_lifecycle`.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.core.metadata.controller.partition_leaders import leaderships, move_leader_off
from zbroker.core.metadata.controller.placement import place_again
from zbroker.core.metadata.controller.topic_lifecycle import PartitionRef, all_partitions, find_topic
from zbroker.core.metadata.records import IsrChanged, LeaderChanged, MetadataRecord, NodeDrained, ReplicasChanged
from zbroker.core.metadata.state import DRAINED, ClusterState, PartitionState, TopicState
from zbroker.errors import InvalidRequest, UnknownPartition
from zbroker.protocol.messages import ReassignPartitions


def reassign_partitions(state: ClusterState, request: ReassignPartitions) -> list[MetadataRecord]:
    """Moves one partition, or spreads all partitions of a topic evenly with as few moves as possible.

    Returns no records if the replicas are in place already, or on their way.

    Raises:
        UnknownTopic, TopicChanged, UnknownPartition: the topic or partition does not exist.
        InvalidRequest: a node is unknown, named twice or cannot get a replica, the number of nodes is wrong, or a
            replica fits on no disk.
        NotEnoughReplicas: no node is up.
    """
    partition, to = request.partition, request.nodes
    topic = find_topic(state, request.name, request.topic_id)
    moving = topic.partitions
    if partition is not None:
        if not 0 <= partition < len(topic.partitions):
            raise UnknownPartition(
                f"topic {topic.name!r} has partitions 0 to {len(topic.partitions) - 1}, found {partition}"
            )
        moving = [topic.partitions[partition]]
    _check_nodes(state, topic, moving, to)
    replicas = topic.settings.replicas
    if 0 < len(to) < replicas or (partition is not None and len(to) > replicas):
        raise InvalidRequest(
            f"topic {topic.name!r} keeps {replicas} replicas of each partition, and {len(to)} nodes are named"
        )
    placed = place_again(state, topic, topic.settings, among=to, only=partition, usage=request.disk_usage)
    if partition is not None:
        # Named nodes leave the planner only the check of their disks, and keep their order.
        return start_reassignment(topic, partition, moving[0], list(to) or placed[partition])
    return [
        record
        for number, (each, target) in enumerate(zip(moving, placed, strict=True))
        for record in start_reassignment(topic, number, each, target)
    ]


def _check_nodes(state: ClusterState, topic: TopicState, moving: Sequence[PartitionState], to: Sequence[str]) -> None:
    """Checks that the target nodes exist, and that those without a replica yet are up."""
    if len(set(to)) != len(to):
        raise InvalidRequest(f"a node is named twice: {', '.join(to)}")
    for node in to:
        if node not in state.nodes:
            raise InvalidRequest(f"there is no node {node!r}; the cluster has {', '.join(sorted(state.nodes))}")
        why = state.why_unusable(node)
        keeps_all = node not in state.leaving and all(node in partition.replicas for partition in moving)
        if why is not None and not keeps_all:
            raise InvalidRequest(f"{node} {why}, and cannot take a copy of topic {topic.name!r}")


def start_reassignment(
    topic: TopicState, number: int, partition: PartitionState, target: list[str]
) -> list[MetadataRecord]:
    """Adds the new replicas after the old replicas, which is the first step of a move."""
    if target == (partition.target or partition.replicas):
        return []
    needed = {*target, *needed_replicas(topic, partition)}
    staying = [node for node in partition.replicas if node in needed]
    replicas = staying + [node for node in target if node not in staying]
    return [ReplicasChanged(topic.topic_id, number, replicas, target)]


def former_replicas(topic: TopicState, partition: PartitionState) -> list[str]:
    """Returns the replicas that a moving partition had before its move."""
    return partition.replicas[: topic.settings.replicas]


def needed_replicas(topic: TopicState, partition: PartitionState) -> list[str]:
    """Returns the replicas that a change of a move's target must not delete.

    These are all replicas, except a move's unfinished copies while the partition has a leader.
    """
    if partition.target is None or partition.leader is None:
        return partition.replicas
    needed = {*former_replicas(topic, partition), *partition.isr, *partition.elr, *partition.last_known_isr}
    return [node for node in partition.replicas if node in needed]


def finish_reassignments(state: ClusterState) -> list[MetadataRecord]:
    """The second step, for all partitions whose new replicas are in sync and include one that can lead."""
    return [
        record
        for ref in all_partitions(state)
        if (target := ref[2].target) is not None and set(target) <= set(ref[2].isr) - set(ref[2].unverified)
        for record in _finish_reassignment(state, ref, target)
    ]


def _finish_reassignment(state: ClusterState, ref: PartitionRef, target: list[str]) -> list[MetadataRecord]:
    topic, number, partition = ref
    records: list[MetadataRecord] = []
    isr = [node for node in partition.isr if node in target]
    if partition.leader not in target:
        up = sorted(filter(state.is_up, target), key=state.leader_rank)
        if partition.leader is None or not up:
            return []
        records.append(LeaderChanged(topic.topic_id, number, up[0], partition.epoch + 1, isr))
    elif isr != partition.isr:
        records.append(IsrChanged(topic.topic_id, number, isr))
    return [*records, ReplicasChanged(topic.topic_id, number, list(target))]


def drain_node(state: ClusterState, node: str, *, undo: bool) -> list[MetadataRecord]:
    """Drains a node: other nodes take over its leaderships if they can. This lasts until `undo`, even over a restart.

    Raises:
        InvalidRequest: the node does not exist.
    """
    if node not in state.nodes:
        raise InvalidRequest(f"there is no node {node!r}; the cluster has {', '.join(sorted(state.nodes))}")
    if undo:
        return [NodeDrained(node, False)] if node in state.drained else []
    records: list[MetadataRecord] = [] if node in state.drained else [NodeDrained(node, True)]
    load = leaderships(state)
    for ref in all_partitions(state):
        records += move_leader_off(state, ref, node, load, below_rank=DRAINED)
    return records


def count_leaderships(state: ClusterState, node: str) -> int:
    """How many partitions a node leads."""
    return leaderships(state)[node]
