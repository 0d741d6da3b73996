"""Unclean recovery: elects a leader when no replica is known to have all committed records.

With `fsync: interval` or `never`, a node that stops uncleanly may lose acknowledged records, so it leaves the ISR. If
all in-sync replicas stop uncleanly, any of them may have the longest log. So the partition waits until the replicas of
the last known ISR have reported their log ends. Then the replica whose log has the highest epoch and is the longest
leads. An operator can end the wait with `accept_loss`. Every function is pure, as in `topic_lifecycle`.

The *last known ISR* (`PartitionState.last_known_isr`) is the ISR when a leader was last known to be alive. The present
ISR is not enough: nodes leave it as soon as they are fenced or restart, so all may leave one after the other without a
live leader in between. Every new leader confirms at once that it is alive (`IsrConfirmed`), which resets the last known
ISR to the present one.

In a recovery, a replica *counts* if it is in the last known ISR, and its node is still on the disk that it had then. If
only one of several replicas counts, there is no second log to check it against, and `log_comparison` finishes the
recovery. In the table, a partition is `led` if it has a leader, `recovering` during an unclean recovery, and
`leaderless` if it has no leader for another reason.

========== ============================================== ========== ===================================================
partition  on                                             next       effect
========== ============================================== ========== ===================================================
led        the last in-sync replica is back after an      recovering begins an epoch without a leader; `isr` becomes the
           unclean stop                                              last known ISR, so that operators see it
led        the same, on an empty disk, and the last known recovering the same
           ISR has other nodes
leaderless a replica reports its log end                  leaderless notes it, in case an operator accepts a loss
recovering a replica reports its log end                  recovering notes it
recovering all replicas that count have                   led        elects the one with the longest log
           reported, and the longest log's node is up                (`UncleanLeaderElected`); it alone is in sync
recovering the same, and only one replica counts          recovering `log_comparison` asks the other replicas too
recovering a node restarts                                recovering ignores its earlier report
recovering a node is back on another disk                 recovering does not wait for it: its records are gone, unless
                                                                     the old disk comes back
either     an operator accepts a loss                     led        elects the replica with the longest log
========== ============================================== ========== ===================================================

A report stays valid until the node restarts: without a leader nothing is appended, and the node flushes its log before
it reports. All of this is in the metadata log, so a new controller can continue the recovery.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from zbroker.core.metadata.controller.quorum_loss import EPOCHS_SKIPPED
from zbroker.core.metadata.controller.topic_lifecycle import PartitionRef, all_partitions, find_partition, find_topic
from zbroker.core.metadata.records import (
    LeaderChanged,
    LogEndReported,
    MetadataRecord,
    UncleanLeaderElected,
    UncleanRecoveryStarted,
)
from zbroker.core.metadata.state import ClusterState, PartitionState, ReplicaLogEnd, TopicState
from zbroker.errors import InvalidRequest, NotReady
from zbroker.protocol.messages import AcceptLoss
from zbroker.protocol.peer_messages import ReportLogEnds


def may_lose_committed(topic: TopicState) -> bool:
    """Whether a replica of the topic may lose committed records in an unclean stop."""
    return topic.settings.fsync != "always"


def start_recovery(ref: PartitionRef, min_epoch: int = 0) -> list[MetadataRecord]:
    """Begins to wait for the last known ISR, because all in-sync replicas have stopped uncleanly."""
    topic, number, partition = ref
    return [UncleanRecoveryStarted(topic.topic_id, number, max(partition.epoch + 1, min_epoch))]


def needs_isr_confirmation(state: ClusterState, topic: TopicState, partition: PartitionState) -> bool:
    """Whether the leader should confirm that it is alive, so that a recovery need not wait for replicas out of sync."""
    if partition.leader is None:
        return False
    if partition.unverified:
        return True
    return may_lose_committed(topic) and not _is_last_known_isr(state, partition)


def _is_last_known_isr(state: ClusterState, partition: PartitionState) -> bool:
    return partition.last_known_isr == {node: state.nodes[node].disk_id for node in partition.isr}


# Reports ---


def report_log_ends(state: ClusterState, node: str, request: ReportLogEnds) -> list[MetadataRecord]:
    """Notes the log ends that a node has reported. Known and outdated reports are skipped.

    Raises:
        InvalidRequest: a log has an epoch that cannot have existed.
    """
    records: list[MetadataRecord] = []
    if not state.is_up(node) or state.nodes[node].incarnation != request.incarnation:
        return records
    for log, condition in zip(request.logs, request.conditions, strict=False):
        ref = find_partition(state, log.topic_id, log.partition)
        if ref is None:
            continue
        topic, _, partition = ref
        if partition.epoch != log.epoch or partition.leader is not None or node not in partition.replicas:
            continue
        newest = max(log.last_epoch, condition.newest_epoch)
        if partition.epoch < newest <= partition.epoch + EPOCHS_SKIPPED:
            records.append(_skip_to_epoch(ref, newest + 1))
            continue
        if log.last_epoch > partition.epoch:
            raise InvalidRequest(
                f"{node} says that partition {log.partition} of {topic.name!r} ends at {log.log_end} there, in "
                f"epoch {log.last_epoch}; it is in epoch {partition.epoch}"
            )
        if reported_log_end(state, partition, node) is None:
            records.append(
                LogEndReported(
                    log.topic_id, log.partition, node, request.incarnation, log.log_end, log.last_epoch, *condition
                )
            )
    return records


def _skip_to_epoch(ref: PartitionRef, epoch: int) -> MetadataRecord:
    """Continues the wait in a later epoch, because a log has epochs that the metadata have lost. All report again."""
    topic, number, partition = ref
    if partition.in_unclean_recovery:
        return UncleanRecoveryStarted(topic.topic_id, number, epoch)
    return LeaderChanged(
        topic.topic_id, number, None, epoch, partition.isr, needed_disk=partition.needed_disk, elr=list(partition.elr)
    )


def reported_log_end(state: ClusterState, partition: PartitionState, node: str) -> ReplicaLogEnd | None:
    """The log end that a replica has reported in its present start; None if it has not reported yet."""
    log_end = partition.log_ends.get(node)
    registered = state.nodes.get(node)
    if log_end is None or registered is None or registered.incarnation != log_end.incarnation:
        return None
    return log_end


def _has_known_disk(state: ClusterState, partition: PartitionState, node: str) -> bool:
    """Whether a member of the last known ISR still has the disk that it had then, as far as the metadata know."""
    registered = state.nodes.get(node)
    return registered is not None and registered.disk_id == partition.last_known_isr.get(node)


def counting_replicas(state: ClusterState, partition: PartitionState) -> list[str]:
    """Returns the replicas whose logs count in a recovery: the last known ISR, without nodes that have another disk."""
    return [node for node in partition.isr if _has_known_disk(state, partition, node)]


def has_lone_replica(state: ClusterState, partition: PartitionState) -> bool:
    """Whether only one of several replicas counts in a recovery, so that `log_comparison` has to finish it."""
    if not partition.in_unclean_recovery:
        return False
    return len(counting_replicas(state, partition)) == 1 < len(partition.replicas)


def waiting_for(state: ClusterState, partition: PartitionState) -> list[str]:
    """The nodes that must report or come back before the partition can have a leader."""
    if partition.leader is not None:
        return []
    if not partition.in_unclean_recovery:
        return list(partition.isr)
    counting = counting_replicas(state, partition)
    silent = [node for node in counting if reported_log_end(state, partition, node) is None]
    if silent or not counting:
        return silent or list(partition.isr)
    return _with_longest_log(state, partition, counting)


def lost_disks(state: ClusterState, partition: PartitionState) -> list[str]:
    """While there is no leader: the nodes that are back, but not on the disks that had the records."""
    if partition.leader is not None:
        return []
    return [node for node in partition.replicas if _has_other_disk(state, partition, node)]


def waits_only_for(state: ClusterState, partition: PartitionState, node: str) -> bool:
    """Whether the partition will have a leader as soon as this node's report has arrived."""
    return (
        partition.in_unclean_recovery
        and not has_lone_replica(state, partition)
        and _has_known_disk(state, partition, node)
        and waiting_for(state, partition) == [node]
    )


def _with_longest_log(state: ClusterState, partition: PartitionState, nodes: Sequence[str]) -> list[str]:
    """The nodes whose logs have the highest epoch and are the longest. All given nodes must have reported.

    A damaged log loses to a whole log that has records, because no follower could copy beyond the damage.
    """
    log_ends = {node: reported_log_end(state, partition, node) for node in nodes}
    sizes = {
        node: (end.log_end > 0 and not end.is_damaged, end.last_epoch, end.log_end)
        for node, end in log_ends.items()
        if end is not None
    }
    most = max(sizes.values(), default=None)
    return [node for node in partition.replicas if node in sizes and sizes[node] == most]


def outreaches(reports: Iterable[ReplicaLogEnd], elected: ReplicaLogEnd) -> bool:
    """Returns whether any reported log is damaged and ends later than the `elected` log.

    Such a log was passed over because of its damage, but may have the only copy of its last records.
    """
    extent = (elected.last_epoch, elected.log_end)
    return any(each.is_damaged and (each.last_epoch, each.log_end) > extent for each in reports)


# Decisions ---


def finish_recoveries(state: ClusterState) -> list[MetadataRecord]:
    """Elects leaders for all partitions whose recovery can finish."""
    return [
        record for ref in all_partitions(state) if ref[2].in_unclean_recovery for record in finish_recovery(state, ref)
    ]


def finish_recovery(state: ClusterState, ref: PartitionRef) -> list[MetadataRecord]:
    """Elects a leader for one partition, if its recovery can finish."""
    _, _, partition = ref
    if has_lone_replica(state, partition):
        return []
    counting = counting_replicas(state, partition)
    if any(reported_log_end(state, partition, node) is None for node in counting):
        return []
    leader = _first_up(state, _with_longest_log(state, partition, counting))
    if leader is None:
        return []
    return [elect_unclean(state, ref, leader, counting)]


def _first_up(state: ClusterState, nodes: Iterable[str]) -> str | None:
    up = [node for node in nodes if state.is_up(node)]
    return min(up, key=state.leader_rank, default=None)


def elect_unclean(state: ClusterState, ref: PartitionRef, leader: str, known: Iterable[str]) -> UncleanLeaderElected:
    """Elects a leader. Records that all nodes in `known` have are certainly not lost.

    Records that only some of them have may be lost or wrong: a log may have records that were never committed, in place
    of committed ones that are gone.
    """
    topic, number, partition = ref
    log_ends = {node: reported_log_end(state, partition, node) for node in known}
    log_end = log_ends[leader]
    assert log_end is not None
    lost_from = min(each.log_end for each in log_ends.values() if each is not None)
    is_unverified = has_lone_replica(state, partition) or outreaches(partition.log_ends.values(), log_end)
    return UncleanLeaderElected(
        topic.topic_id, number, leader, partition.epoch + 1, log_end.log_end, lost_from, is_unverified
    )


def accept_loss(state: ClusterState, request: AcceptLoss) -> list[UncleanLeaderElected]:
    """Elects a replica with the records that it has, because an operator accepts the loss of all others.

    If the request names no node, the replica with the longest log leads. Only nodes count that are up and do not have
    an empty disk in place of a lost one. The request has the leader epoch that the operator saw. So a repeated request
    is accepted again, and a late one does not affect a newer epoch.

    Raises:
        UnknownTopic, TopicChanged: the topic does not exist.
        InvalidRequest: the partition has a leader, the node has no replica or is down, or no replica is up.
        NotReady: a replica that could lead has not reported its log end yet; ask again.
    """
    number, node, epoch = request.partition, request.node, request.leader_epoch
    topic = find_topic(state, request.topic, request.topic_id)
    topic_id = topic.topic_id
    if not 0 <= number < len(topic.partitions):
        raise InvalidRequest(f"there is no partition {number} of topic {topic_id}")
    partition = topic.partitions[number]
    name = f"partition {number} of {topic.name!r}"
    if 0 <= epoch == partition.epoch - 1 and partition.unclean and partition.leader is not None:
        return []
    if partition.leader is not None:
        raise InvalidRequest(f"{name} has a leader, {partition.leader}: nothing has to be given up")
    if epoch not in (-1, partition.epoch):
        raise InvalidRequest(
            f"{name} is in epoch {partition.epoch}, and was in {epoch} when it was decided to give it up: look again"
        )
    if node is None:
        candidates = _candidates(state, partition, name)
    elif node in partition.replicas and state.is_up(node):
        candidates = [node]
    else:
        raise InvalidRequest(f"{node} cannot lead {name}: it has to be up, and one of {', '.join(partition.replicas)}")
    silent = [each for each in candidates if reported_log_end(state, partition, each) is None]
    if silent:
        raise NotReady(
            f"{', '.join(silent)} {'has' if len(silent) == 1 else 'have'} not said yet how much of {name} there is"
        )
    leader = _first_up(state, _with_longest_log(state, partition, candidates))
    assert leader is not None
    elected = elect_unclean(state, (topic, number, partition), leader, [leader])
    # A disk that comes back after all has the only copy of the records that are given up.
    return [msgspec.structs.replace(elected, unverified=True)]


def _candidates(state: ClusterState, partition: PartitionState, name: str) -> list[str]:
    """The nodes that may lead after a loss. Empty disks are excluded: they would make all other replicas empty too."""
    emptied = [node for node in partition.replicas if _has_other_disk(state, partition, node)]
    others = [node for node in partition.replicas if node not in emptied]
    up = [node for node in others or emptied if state.is_up(node)]
    if not up:
        waiting = f"start {' or '.join(others or emptied)}"
        raise InvalidRequest(f"no replica of {name} is up that could lead in the place of the lost one: {waiting}")
    return sorted(up, key=state.leader_rank)


def _has_other_disk(state: ClusterState, partition: PartitionState, node: str) -> bool:
    """Whether a node that had the records is back on another disk."""
    registered = state.nodes.get(node)
    had = partition.last_known_isr.get(node)
    return registered is not None and had is not None and registered.disk_id != had
