"""The controller's decisions to remove nodes from the cluster.

A node can be removed once nothing depends on it: it is down, has no replicas and is not a voter. If an operator removes
it by command, the cluster refuses its data folder from then on. So a machine that was taken out does not join again
when somebody switches it on. Every function is pure, as in `topic_lifecycle`.
"""

from __future__ import annotations

from zbroker._util.text import command_line
from zbroker.errors import InvalidRequest
from zbroker.metadata.cluster_settings import NODES
from zbroker.metadata.controller import internal_topics
from zbroker.metadata.records import DiskTokenRenewed, MetadataRecord, NodeForgotten
from zbroker.metadata.rollback_protection import ABANDONED, FORGOTTEN
from zbroker.metadata.state import ClusterState
from zbroker.topics import is_internal


def forget_node(state: ClusterState, node: str) -> list[MetadataRecord]:
    """Removes a node by command.

    Raises:
        InvalidRequest: the cluster still needs the node, or does not know it; the sentence says what to do first.
    """
    known = state.nodes.get(node)
    if known is None:
        raise InvalidRequest(f"there is no node {node!r}; the cluster has {', '.join(sorted(state.nodes))}")
    if state.is_up(node):
        raise InvalidRequest(f"{node} is up: stop it first")
    if node in state.voters or state.replacing_voter == node:
        raise InvalidRequest(f"{node} votes for the controller: `zbroker cluster remove-voter {node}` first")
    topics = [name for name in topics_on(state, node) if not is_internal(name)]
    if topics:
        commands = " and ".join(f"`{_move_command(state, name, node)}`" for name in topics[:3])
        more = f", and so for {len(topics) - 3} more topics" if len(topics) > 3 else ""
        raise InvalidRequest(f"{node} keeps replicas of topics: {commands}{more} first")
    # The metadata's version counts abandoned disks. If it fell, running clients would take no metadata any more.
    token = ABANDONED if state.disk_tokens.get(known.disk_id) == ABANDONED else FORGOTTEN
    return [*internal_topics.remove_node(state, node), DiskTokenRenewed(known.disk_id, token), NodeForgotten(node)]


def _move_command(state: ClusterState, name: str, node: str) -> str:
    """The command that moves a topic off a node. It lowers the number of replicas if the other nodes are too few."""
    others = [other for other in sorted(state.nodes) if other != node]
    topic = state.topic_by_name(name)
    if topic is not None and topic.settings.replicas > len(others):
        return command_line("topic alter", name, replicas=len(others))
    return command_line("topic move", name, to=",".join(others))


def forget_unconfigured_nodes(state: ClusterState) -> list[NodeForgotten]:
    """Removes nodes that no other node's file names any more, if nothing depends on them.

    The controller calls this regularly. Such a node can join again, since its own file still names it.
    """
    down = [node for node in state.nodes if not state.is_up(node)]
    if not down:
        return []
    files = [known.cluster_settings for node, known in state.nodes.items() if node not in down]
    return [
        NodeForgotten(node)
        for node in down
        if all(file and f"{NODES}{node}" not in file for file in files)
        if node not in state.voters and node != state.replacing_voter and not topics_on(state, node)
    ]


def topics_on(state: ClusterState, node: str) -> list[str]:
    """The topics with a replica on a node, or with one that is to move there."""
    return sorted(
        topic.name
        for topic in state.topics.values()
        if any(node in partition.replicas or node in (partition.target or ()) for partition in topic.partitions)
    )
