"""The controller's decisions to start and cancel the moves of `zbroker cluster rebalance` and `remove`.

The client makes the plan, so no heartbeat waits for it. The controller checks the plan against the newest metadata, and
stores it as the partitions' targets, which `reassignment` finishes. A cancelled move is a move back to the former
replicas. Every function is pure, as in `topic_lifecycle`.
"""

from __future__ import annotations

from collections.abc import Collection

from zbroker.core.metadata.controller import automatic_replicas, node_removal
from zbroker.core.metadata.controller.reassignment import former_replicas, needed_replicas, start_reassignment
from zbroker.core.metadata.controller.topic_lifecycle import all_partitions, find_partition
from zbroker.core.metadata.records import MetadataRecord, NodeLeaving, ReplicasChanged
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidRequest
from zbroker.protocol.messages import CancelMoves, Move, StartMoves


def start_moves(state: ClusterState, request: StartMoves) -> list[MetadataRecord]:
    """Starts a plan's moves, and marks the node that it removes. A repeated request changes nothing.

    Raises:
        InvalidRequest: the plan does not fit the metadata, or the node cannot be removed.
    """
    node = request.remove
    if node is not None and node not in state.nodes:
        return []  # the removal has ended before its request was repeated
    moved = {(move.topic_id, move.partition) for move in request.moves}
    if len(moved) < len(request.moves):
        raise InvalidRequest("the plan names a partition twice")
    remaining = state.nodes.keys() - {*state.leaving, node}
    records = [] if node is None else _start_removal(state, node, moved, len(remaining))
    for move in request.moves:
        records += _start_move(state, move, remaining)
    return records


def _start_removal(
    state: ClusterState, node: str, moved: Collection[tuple[str, int]], remaining: int
) -> list[MetadataRecord]:
    node_removal.check_removal(state, node)
    for topic, number, partition in all_partitions(state):
        if node in partition.placement.final and (topic.topic_id, number) not in moved:
            raise _outdated(f"{topic.name}/{number} would stay on {node}")
    if node in state.leaving:
        return []
    return [NodeLeaving(node, True), *automatic_replicas.shrink_topics(state, remaining)]


def _start_move(state: ClusterState, move: Move, remaining: Collection[str]) -> list[MetadataRecord]:
    ref = find_partition(state, move.topic_id, move.partition)
    if ref is None:
        return []  # the topic was deleted
    topic, number, partition = ref
    if (partition.target or partition.replicas) not in (move.source, move.target):
        raise _outdated(f"{topic.name}/{number} has other replicas")
    replicas = min(topic.settings.replicas, len(remaining))
    if not len(move.target) == len(set(move.target)) == replicas:
        raise _outdated(f"{topic.name}/{number} needs {replicas} different nodes")
    for node in move.target:
        if node not in remaining:
            raise _outdated(f"{node[:100]} is not among the remaining nodes")
        if node not in partition.replicas and (why := state.why_unusable(node)):
            raise _outdated(f"{node} {why}")
    return start_reassignment(topic, number, partition, move.target)


def _outdated(reason: str) -> InvalidRequest:
    return InvalidRequest(f"the plan no longer fits the cluster: {reason}. Run the command again")


def cancel_moves(state: ClusterState, request: CancelMoves) -> list[MetadataRecord]:
    """Cancels a node's removal, or else all moves. Moves off other leaving nodes go on.

    Raises:
        InvalidRequest: the node does not exist, or has been removed already.
    """
    node = request.node
    records: list[MetadataRecord] = []
    if node is not None:
        node_removal.check_known(state, node)
        if node not in state.leaving:
            return []
        records.append(NodeLeaving(node, False))
    leaving = set(state.leaving) - {node}
    for topic, number, partition in all_partitions(state):
        former = former_replicas(topic, partition)
        if partition.target in (None, former) or not leaving.isdisjoint(former):
            continue
        if node is None or node in former:  # a leaving node is in no target
            replicas = needed_replicas(topic, partition)
            records.append(ReplicasChanged(topic.topic_id, number, replicas, None if replicas == former else former))
    return records
