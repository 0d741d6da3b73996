"""The controller's decisions to remove nodes from the cluster.

A node is forgotten once nothing depends on it: it has no replicas and is not a voter. `zbroker cluster remove` marks a
node as leaving and starts its moves (`planned_moves`). Any controller then finds the next step in the metadata. A
living node's vote goes last, so that a cancelled removal leaves the voters as they were.

If an operator removes a node by command, the cluster refuses its data folder from then on. So a machine that was taken
out does not join again when somebody switches it on. Every function is pure, as in `topic_lifecycle`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping

from zbroker.base.text import command_line
from zbroker.core.metadata.cluster_settings import NODES
from zbroker.core.metadata.controller import internal_topics, voters
from zbroker.core.metadata.controller.automatic_replicas import can_shrink
from zbroker.core.metadata.controller.topic_lifecycle import all_partitions
from zbroker.core.metadata.records import (
    DiskTokenRenewed,
    MetadataRecord,
    NodeForgotten,
)
from zbroker.core.metadata.rollback_protection import ABANDONED, FORGOTTEN
from zbroker.core.metadata.state import ClusterState
from zbroker.core.replication.high_watermark import is_majority
from zbroker.errors import InvalidRequest, NotEnoughReplicas
from zbroker.shared.topics import is_internal

MAX_NAMES_SHOWN = 20


def check_known(state: ClusterState, node: str) -> None:
    """Raises `InvalidRequest` unless the cluster has this node."""
    if node not in state.nodes:
        raise InvalidRequest(f"there is no node {node[:100]!r}; the cluster has {', '.join(sorted(state.nodes))}")


def check_removal(state: ClusterState, node: str) -> None:
    """Checks that the cluster can do without a node, and without the nodes that are leaving already.

    Raises:
        InvalidRequest: it cannot; the sentence says what to change.
    """
    check_known(state, node)
    for obstacle in _obstacles(state, node):
        raise InvalidRequest(f"{node} cannot be removed: {obstacle}")


def _obstacles(state: ClusterState, node: str) -> Iterator[str]:
    leaving = [*state.leaving, node]
    remaining = len(state.nodes.keys() - leaving)
    if not remaining:
        yield "no node would remain. Add a node first"
    for topic, number, partition in all_partitions(state):
        if partition.leader is None and node in partition.replicas:
            yield (
                f"{topic.name}/{number} has no leader, so {node} may have the only copy of committed records. Start "
                f"the nodes that `{command_line('topic describe', topic.name)}` waits for. If their disks are lost, "
                "start them on empty data folders and run `zbroker topic accept-loss`, or delete the topic"
            )
    too_wide = [topic for topic in state.topics.values() if topic.settings.replicas > remaining]
    if names := sorted(topic.name for topic in too_wide if not can_shrink(topic, remaining)):
        command = command_line("topic alter", *names[:MAX_NAMES_SHOWN], replicas=remaining)
        more = f", and so for {len(names) - MAX_NAMES_SHOWN:,} more topics" if len(names) > MAX_NAMES_SHOWN else ""
        yield f"topics would have more replicas than there are nodes. Add a node, or run `{command}`{more}"
    if node in state.voters and state.replacing_voter is not None:
        yield f"the voter {state.replacing_voter} is being replaced. Start it on its new disk, or remove it first"
    after = voters.voters_without(state, leaving)
    if not is_majority(list(filter(state.is_up, after)), after):
        down = [each for each in after or sorted(state.nodes) if not state.is_up(each)]
        yield f"too few voters would be up to elect a controller. First start or remove {', '.join(down)}"


def continue_removals(
    state: ClusterState, disks: Mapping[str, str], caught_up: Collection[str]
) -> list[MetadataRecord]:
    """Does the next step of one removal, if it is possible. The controller calls this regularly.

    Args:
        disks, caught_up: as for `voters.change_voters`.
    """
    if not caught_up:
        return []  # until a change of the voters is committed, the former voter may be needed again
    for node in state.leaving:
        is_empty = not any(node in placement.present for placement in state.placements)
        if node not in state.voters and node != state.replacing_voter:
            if is_empty:
                return _forget_with_disk(state, node)
            continue
        is_due = is_empty or _weakens_quorum(state, node)
        if is_due and (records := voters.hand_over_vote(state, node, disks, caught_up)):
            return records
    return []


def _weakens_quorum(state: ClusterState, voter: str) -> bool:
    """Returns whether a leaving voter should give up its vote before its replicas have moved.

    That is so if it is down, and at least three voters remain afterwards, which can survive a failure during the moves.
    """
    return not state.is_up(voter) and len(voters.voters_without(state, state.leaving)) > 2


def forget_node(state: ClusterState, node: str) -> list[MetadataRecord]:
    """Removes a node by command.

    Raises:
        InvalidRequest: the cluster still needs the node, or does not know it; the sentence says what to do first.
    """
    check_known(state, node)
    if state.is_up(node):
        raise InvalidRequest(f"{node} is up: stop it first")
    if state.staying_nodes == [node]:
        raise InvalidRequest(f"all nodes but {node} are being removed: cancel a removal first")
    if node in state.voters or state.replacing_voter == node:
        raise InvalidRequest(f"{node} votes for the controller: `zbroker cluster remove-voter {node}` first")
    topics = [name for name in topics_on(state, node) if not is_internal(name)]
    if topics:
        commands = " and ".join(f"`{_move_command(state, name, node)}`" for name in topics[:3])
        more = f", and so for {len(topics) - 3} more topics" if len(topics) > 3 else ""
        raise InvalidRequest(f"{node} keeps replicas of topics: {commands}{more} first")
    return [*internal_topics.remove_node(state, node), *_forget_with_disk(state, node)]


def _forget_with_disk(state: ClusterState, node: str) -> list[MetadataRecord]:
    disk_id = state.nodes[node].disk_id
    # The metadata's version counts abandoned disks. If it fell, running clients would take no metadata any more.
    token = ABANDONED if state.disk_tokens.get(disk_id) == ABANDONED else FORGOTTEN
    return [DiskTokenRenewed(disk_id, token), NodeForgotten(node)]


def _move_command(state: ClusterState, name: str, node: str) -> str:
    """The command that moves a topic off a node. It lowers the number of replicas if the other nodes are too few."""
    others = [other for other in sorted(state.nodes) if other != node]
    topic = state.topic_by_name(name)
    if topic is not None and topic.settings.replicas > len(others):
        return command_line("topic alter", name, replicas=len(others))
    return command_line("topic move", name, to=",".join(others))


def forget_unconfigured_nodes(state: ClusterState) -> list[MetadataRecord]:
    """Removes the next node that no running node's file names any more, if `forget_node` would remove it.

    The controller calls this regularly. Such a node can join again, since its own file still names it.
    """
    files = [known.cluster_settings for node, known in state.nodes.items() if state.is_up(node)]
    for node in state.fenced:
        if node not in state.leaving and all(file and f"{NODES}{node}" not in file for file in files):
            with contextlib.suppress(InvalidRequest, NotEnoughReplicas):
                return [record for record in forget_node(state, node) if not isinstance(record, DiskTokenRenewed)]
    return []


def topics_on(state: ClusterState, node: str) -> list[str]:
    """The topics with a replica on a node, or with one that is to move there."""
    return sorted(
        topic.name
        for topic in state.topics.values()
        if any(node in partition.replicas or node in (partition.target or ()) for partition in topic.partitions)
    )
