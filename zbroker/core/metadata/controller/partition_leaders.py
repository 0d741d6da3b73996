"""Decides who leads each partition, and which replicas are in sync, when nodes start, stop or fail.

The aim is that a leader has every committed record, because the other replicas truncate what their leader lacks. A node
is *up* once it has registered its start with the controller. It is *fenced*, and so no longer up, once it has stopped
or is taken for dead. A partition's *preferred* leader is its first replica. A *sound* node is neither drained nor
marked as slow (`slow_nodes`).

Every function is pure: it takes the metadata, and returns the records to append to the metadata log. The rules:

- A leader is up and in the ISR. If no in-sync replica is up, the partition has no leader.
- Every new leader gets a new leader epoch. A node's leaderships end when it restarts; it may be elected again.
- The leaderships of a node that goes are spread: each goes to the preferred leader if that can lead, and otherwise to
  the candidate that leads the fewest partitions.
- A node may take part only if its disk is no older copy (`rollback_protection`).
- A drained node leads only partitions that no other node can lead, and a slow node only those that no sound node can.
- The last replica in the ISR stays there, even if it is dead. A replica that left the ISR before it may lead in its
  place if nothing was committed since (the ELR). So after a stop of all nodes, any of them can start first.
- That also holds for a replica that left for lag or silence. It stays in the ELR while it follows the leader, unless
  the leader reports that it has to copy the log again.
- Neither the ELR nor an in-sync replica that has restarted is chosen here: its disk may have lost records. If no other
  replica is up, the ISR stays as it is, and `log_comparison` elects the leader. Such an in-sync replica is called
  *unverified*. A partition's sole replica never becomes unverified, since there is no other log to compare.
- A node that stopped uncleanly leaves the ISR of topics without `fsync: always`. If no replica is left in the ISR,
  `unclean_recovery` begins.
- A node with a new disk leaves all ISRs. If no other replica is in sync, only the old disk has all committed records.
  The partition then has no leader until that disk is back, or until an operator gives the records up
  (`unclean_recovery.accept_loss`) or deletes the topic. A leader with an empty log would make the other replicas delete
  their records too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Literal

from zbroker.core.metadata import rollback_protection
from zbroker.core.metadata.controller import unclean_recovery
from zbroker.core.metadata.controller.topic_lifecycle import PartitionRef, all_partitions, find_partition
from zbroker.core.metadata.controller.unused_epochs import unused_epoch
from zbroker.core.metadata.records import (
    DiskTokenRenewed,
    IsrChanged,
    IsrConfirmed,
    LeaderChanged,
    MetadataRecord,
    NodeFenced,
    NodeRegistered,
)
from zbroker.core.metadata.state import SOUND, ClusterState, PartitionState, cannot_commit
from zbroker.errors import InvalidRequest, NotLeader, StaleEpoch
from zbroker.protocol.peer_messages import ChangeIsr, RegisterNode, ReplaceLeader

Reason = Literal["gone", "silent", "stopped", "stalled"]


def renew_disk_token(state: ClusterState, node: str, disk_id: str, tokens: Sequence[int]) -> list[MetadataRecord]:
    """Records a disk's new token, the last of `tokens`, unless the metadata have it already.

    The disk of an only voter is not checked, since the metadata are on that same disk.

    Raises:
        InvalidRequest: the disk does not match the metadata: one of the two was restored from an older copy. The
            details have the known `token`.
    """
    known = state.disk_tokens.get(disk_id)
    if known == tokens[-1]:
        return []
    if not rollback_protection.continues(tokens, known) and state.voters != {node: disk_id}:
        raise InvalidRequest(str(rollback_protection.rollback_error(node, tokens, known or 0)), token=known or 0)
    return [DiskTokenRenewed(disk_id, tokens[-1])]


def register_node(state: ClusterState, node: str, request: RegisterNode, *, seconds: int = 0) -> list[MetadataRecord]:
    """Registers a node's start, unless it is registered already.

    Args:
        seconds: the controller's clock, in seconds since 1970.
    """
    disk_id, incarnation = request.disk_id, request.incarnation
    before = state.nodes.get(node)
    same_disk = before is not None and before.disk_id == disk_id
    same_start = same_disk and before is not None and before.incarnation == incarnation
    if same_start and state.is_up(node):
        return []
    records: list[MetadataRecord] = [
        NodeRegistered(
            node=node,
            disk_id=disk_id,
            incarnation=incarnation,
            host=request.host,
            port=request.port,
            rack=request.rack,
            advertised=request.advertised,
            kafka=request.kafka,
            cluster_settings=dict(request.cluster_settings),
        )
    ]
    load = leaderships(state)
    for ref in _replicas_on(state, node):
        topic, _, partition = ref
        if partition.in_unclean_recovery:
            continue
        is_complete = before is None or same_start or request.was_clean_stop or topic.settings.fsync == "always"
        had_disk = before.disk_id if before is not None else disk_id
        if partition.needed_disk is not None and node in partition.isr:
            had_disk = partition.needed_disk
        if had_disk == disk_id:
            is_trusted = node not in partition.unverified and not state.loses_trust(partition, node, incarnation)
            min_epoch = 0 if same_start else unused_epoch(partition.epoch + 1, seconds, request.disk_tokens[-1])
            records += _on_restart(
                state, ref, node, load, is_complete=is_complete, is_trusted=is_trusted, min_epoch=min_epoch
            )
        else:
            records += _on_disk_replaced(state, ref, node, had_disk, load)
    return records


def _on_restart(
    state: ClusterState,
    ref: PartitionRef,
    node: str,
    load: Counter[str],
    *,
    is_complete: bool,
    is_trusted: bool,
    min_epoch: int,
) -> list[MetadataRecord]:
    """Updates one partition of a node that has restarted on the same disk.

    Args:
        is_complete: the node had flushed every record that it acknowledged.
        is_trusted: it may lead without a comparison of the logs.
        min_epoch: the least leader epoch if no other replica takes over.
    """
    topic, _, partition = ref
    isr = partition.isr
    if isr == [node] and not is_complete and unclean_recovery.may_lose_committed(topic):
        return unclean_recovery.start_recovery(ref, min_epoch)
    if node in isr and len(isr) > 1 and not is_complete:
        isr = _without(isr, node)
    if partition.leader not in (node, None):
        return _change_isr(ref, isr)
    up = [each for each in isr if each != node and _can_lead(state, partition, each)]
    if node in isr and is_trusted:
        up.append(node)
    elr = _new_elr(ref, isr)
    if not up and isr == partition.isr and partition.leader is None:
        return []
    avoid = node if partition.leader == node else None
    leader = choose_leader(state, partition, up, load, avoid=avoid)
    return [_change_leader(ref, leader, isr, elr=elr, min_epoch=min_epoch if leader == node else 0)]


def _on_disk_replaced(
    state: ClusterState, ref: PartitionRef, node: str, had_disk: str, load: Counter[str]
) -> list[MetadataRecord]:
    """Updates one partition of a node that has started on another disk than before (`had_disk`)."""
    topic, _, partition = ref
    if node not in partition.isr or partition.needed_disk is not None:
        return []
    if partition.isr == [node] and unclean_recovery.may_lose_committed(topic) and len(partition.last_known_isr) > 1:
        return unclean_recovery.start_recovery(ref)
    if partition.isr == [node]:
        return [_change_leader(ref, None, [node], elr=_new_elr(ref, [node]), disk=had_disk)]
    isr = _without(partition.isr, node)
    elr = _lasting_elr(ref, isr, ineligible=[node])
    if partition.leader not in (node, None):
        return _change_isr(ref, isr, elr=elr)
    up = [each for each in isr if _can_lead(state, partition, each)]
    return [_change_leader(ref, choose_leader(state, partition, up, load), isr, elr=elr)]


def fence_node(state: ClusterState, node: str, reason: Reason, after_ms: int = -1) -> list[MetadataRecord]:
    """Fences a node: it loses its leaderships and leaves all ISRs, except where it is the last in-sync replica."""
    if not state.is_up(node):
        return []
    records: list[MetadataRecord] = [NodeFenced(node, state.nodes[node].incarnation, reason, after_ms)]
    load = leaderships(state)
    for ref in _replicas_on(state, node):
        _, _, partition = ref
        isr = _without(partition.isr, node) or partition.isr
        elr = _new_elr(ref, isr, leaving=[node])
        if partition.leader == node:
            up = [each for each in isr if each != node and _can_lead(state, partition, each)]
            if up:
                leader = choose_leader(state, partition, up, load)
                records.append(_change_leader(ref, leader, isr, elr=elr))
            else:
                records.append(_change_leader(ref, None, partition.isr, elr=list(partition.elr)))
        elif partition.leader is not None:
            records += _change_isr(ref, isr, elr=elr)
    return records


def _new_elr(ref: PartitionRef, isr: Sequence[str], *, leaving: Collection[str] = ()) -> list[str]:
    """Returns the eligible leader replicas (ELR) for a new ISR. `leaving` nodes are added if they were in sync."""
    topic, _, partition = ref
    if not cannot_commit(topic, isr):
        return []
    added = [node for node in leaving if node in partition.isr and partition.needed_disk is None]
    return [node for node in partition.replicas if node not in isr and (node in partition.elr or node in added)]


def _lasting_elr(ref: PartitionRef, isr: Sequence[str], *, ineligible: Collection[str] = ()) -> list[str]:
    """Returns the ELR after a change that fences no node."""
    return [node for node in _new_elr(ref, isr, leaving=ref[2].isr) if node not in ineligible]


def change_isr(state: ClusterState, leader: str, request: ChangeIsr) -> list[MetadataRecord]:
    """Changes a partition's ISR, as its leader has proposed. A repeated proposal is accepted again.

    Raises:
        NotLeader: the sender does not lead the partition, or the partition does not exist.
        StaleEpoch: the sender does not know the newest state of the partition or of a member.
        InvalidRequest: a member has no replica, or the leader is not a member.
    """
    epoch, version = request.epoch, request.version
    ref = find_partition(state, request.topic_id, request.partition)
    if ref is None:
        raise NotLeader(f"there is no partition {request.partition} of topic {request.topic_id} any more")
    topic, number, partition = ref
    if partition.leader != leader or partition.epoch != epoch:
        raise NotLeader(
            f"{partition.leader} leads partition {number} of {topic.name!r} under epoch {partition.epoch}, "
            f"not {leader} under {epoch}"
        )
    wanted = sorted(request.isr)
    elr = _lasting_elr(ref, wanted, ineligible=request.ineligible)
    # A leader may lose its power, and its unflushed records, before it learns that the ISR has shrunk. So a replica
    # stays in the last known ISR until the leader confirms the version without it.
    may_lose = unclean_recovery.may_lose_committed(topic)
    if version in (partition.version, partition.version - 1) and wanted == sorted(partition.isr):
        if may_lose and version != partition.version:
            return []
        if not partition.elr.keys().isdisjoint(request.ineligible):
            return [IsrChanged(topic.topic_id, number, wanted, elr)]
        verified = [
            node
            for node in partition.unverified
            if node in request.verified and request.isr[node] == state.nodes[node].incarnation
        ]
        return _confirm_isr(state, ref, wanted, verified)
    if version != partition.version:
        raise StaleEpoch(f"partition {number} of {topic.name!r} is at version {partition.version}, not {version}")
    if leader not in wanted or not set(wanted) <= set(partition.replicas):
        raise InvalidRequest(f"{wanted} cannot be in sync: replicas are {partition.replicas}")
    for node in wanted:
        if not state.is_up(node) or state.nodes[node].incarnation != request.isr[node]:
            raise StaleEpoch(f"{node} is not up, or not in the start that {leader} knows")
    if may_lose and not set(partition.isr) <= set(wanted):
        return _change_isr(ref, wanted)
    return [*_change_isr(ref, wanted, elr=elr), *_confirm_isr(state, ref, wanted)]


def _confirm_isr(
    state: ClusterState, ref: PartitionRef, isr: Sequence[str], verified: Sequence[str] = ()
) -> list[MetadataRecord]:
    """Returns the record which says that the leader is alive with this ISR; none if it would change nothing.

    An unclean recovery then need not wait for former members. `verified` are members that have caught up since their
    restart.
    """
    topic, number, partition = ref
    now = {node: state.nodes[node].disk_id for node in isr}
    lacking = unclean_recovery.may_lose_committed(topic) and now | partition.last_known_isr != now
    if not (lacking or verified):
        return []
    return [IsrConfirmed(topic.topic_id, number, list(verified))]


def move_leaders_off(state: ClusterState, node: str) -> list[MetadataRecord]:
    """Moves a node's leaderships to other in-sync replicas, if there are any, before the node stops."""
    load = leaderships(state)
    return [record for ref in _replicas_on(state, node) for record in move_leader_off(state, ref, node, load)]


def move_leader_off(
    state: ClusterState, ref: PartitionRef, node: str, load: Counter[str], *, below_rank: int | None = None
) -> list[LeaderChanged]:
    """Moves one leadership to another in-sync replica, whose `leader_rank` must be below `below_rank` if given."""
    _, _, partition = ref
    others = [
        each
        for each in partition.isr
        if each != node and _can_lead(state, partition, each)
        if below_rank is None or state.leader_rank(each) < below_rank
    ]
    if partition.leader != node or not others:
        return []
    return [_hand_over(ref, choose_leader(state, partition, others, load))]


def replace_leader(state: ClusterState, node: str, request: ReplaceLeader) -> list[MetadataRecord]:
    """Elects another leader for a partition, because its leader has reported that it cannot continue in its epoch."""
    ref = find_partition(state, request.topic_id, request.partition)
    if ref is None:
        return []
    _, _, partition = ref
    if partition.epoch != request.epoch or partition.leader != node:
        return []
    up = [node for node in partition.isr if _can_lead(state, partition, node)]
    if up == [node] and any(map(state.is_up, partition.unverified)):
        # The leader may have found damage that its report did not show. `log_comparison` decides again.
        return [_change_leader(ref, None, partition.isr, elr=list(partition.elr))]
    if request.successor in up:
        return [_hand_over(ref, request.successor)]
    leader = choose_leader(state, partition, up, avoid=partition.leader)
    return [_hand_over(ref, leader)]


def elect_preferred_leaders(state: ClusterState) -> list[LeaderChanged]:
    """Moves leaderships back to the preferred leaders, if these can lead, and away from drained and slow nodes."""
    records: list[LeaderChanged] = []
    load = leaderships(state) if state.drained or state.slow_nodes else Counter[str]()
    for ref in all_partitions(state):
        _, _, partition = ref
        leader, first = partition.leader, partition.replicas[0]
        if leader is None:
            continue
        in_sync = first in partition.isr and _can_lead(state, partition, first)
        if leader != first and in_sync and state.leader_rank(first) == SOUND:
            records.append(_hand_over(ref, first))
        elif state.leader_rank(leader) != SOUND:
            records += move_leader_off(state, ref, leader, load, below_rank=state.leader_rank(leader))
    return records


def leaderships(state: ClusterState) -> Counter[str]:
    """How many partitions each node leads."""
    leaders = (partition.leader for topic in state.topics.values() for partition in topic.partitions)
    return Counter(filter(None, leaders))


def _replicas_on(state: ClusterState, node: str) -> Iterator[PartitionRef]:
    return (ref for ref in all_partitions(state) if node in ref[2].replicas)


def _without(isr: Sequence[str], node: str) -> list[str]:
    return [each for each in isr if each != node]


def _can_lead(state: ClusterState, partition: PartitionState, node: str) -> bool:
    """Whether an in-sync replica can lead: it is up, on the disk that is in sync, and verified."""
    if node in partition.unverified:
        return False
    return state.is_up(node) and partition.needed_disk in (None, state.nodes[node].disk_id)


def choose_leader(
    state: ClusterState,
    partition: PartitionState,
    up: Sequence[str],
    load: Counter[str] | None = None,
    *,
    avoid: str | None = None,
) -> str | None:
    """The preferred replica if it can lead, else the one that leads the fewest partitions, else the first.

    The node `avoid`, drained nodes and slow nodes are chosen only if no other can lead.

    Args:
        load: the `leaderships`, where many leaders are chosen at once. The choice is added to it.
    """
    counts = Counter[str]() if load is None else load

    def rank(node: str) -> tuple[bool, int, bool, int]:
        return node == avoid, state.leader_rank(node), node != partition.replicas[0], counts[node]

    leader = min((node for node in partition.replicas if node in up), key=rank, default=None)
    if leader is not None:
        counts[leader] += 1
    return leader


def _hand_over(ref: PartitionRef, leader: str | None) -> LeaderChanged:
    """Changes the leader, and keeps the ISR."""
    isr = ref[2].isr
    return _change_leader(ref, leader, isr, elr=_lasting_elr(ref, isr))


def _change_leader(
    ref: PartitionRef,
    leader: str | None,
    isr: Sequence[str],
    *,
    unclean: bool = False,
    disk: str | None = None,
    elr: Sequence[str] = (),
    min_epoch: int = 0,
) -> LeaderChanged:
    topic, number, partition = ref
    return LeaderChanged(
        topic_id=topic.topic_id,
        partition=number,
        leader=leader,
        epoch=max(partition.epoch + 1, min_epoch),
        isr=list(isr),
        unclean=unclean,
        needed_disk=disk,
        elr=list(elr),
    )


def _change_isr(ref: PartitionRef, isr: Sequence[str], *, elr: Sequence[str] = ()) -> list[MetadataRecord]:
    topic, number, partition = ref
    if sorted(isr) == sorted(partition.isr):
        return []
    return [IsrChanged(topic.topic_id, number, sorted(isr), list(elr))]
