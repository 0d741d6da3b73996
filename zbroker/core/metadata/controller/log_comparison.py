"""Elects a partition's leader by comparing logs, when all in-sync replicas that are up have restarted.

This happens after a power cut of all nodes, for example. A disk can lose writes that it has confirmed, so after a
restart, being in the ISR does not prove that a log is whole. A leader with a shortened log would make the other
replicas truncate committed records. So a replica that has restarted is *unverified* until it has caught up with a
leader, and `partition_leaders` does not choose it. If no verified replica is up, the partition has no leader. Its
replicas then *report* the offset and the leader epoch at which their logs end, and the metadata store these reports.

In this module, a *holder* is a replica that should have every committed record: a member of the ISR or the ELR that is
still on the same disk. Of two holders, at least one really has them all, unless both disks have failed. Any other
replica may have missed records, but may also have records that a holder has lost.

**When.** Nothing is decided before a holder has reported. The waits below count from when the controller first saw one
of the reporting holders up.

- With the reports of two holders, the election takes place at once. But if a further holder is up and has not reported,
  it gets `WAIT_MS` to do so, since disks of one model may fail together.
- With the report of one holder, it takes place once all other replicas have reported. Otherwise it takes place after
  `WAIT_MS` if the missing replicas are all down, and after `OPENING_WAIT_MS` if one of them is up.

**Who.** Logs are compared by the epoch of their last record, and then by their end offset. The holder with the best log
leads, unless another replica has more and certainly has that holder's committed records too. Logs with damage are left
out if a holder without damage has reported.

**What may be missing.** The new epoch is recorded as unverified if there is only one holder, if a holder has not
reported, or if a damaged log goes further than the new leader's. A replica that later has to truncate records from
before that epoch keeps a copy of them for the operator (`zbroker.core.log.set_aside`).

For example, a, b and c were in sync in a topic with `fsync: always` when the power failed, and their logs end in the
same epoch. a reports the end 100, b reports 120, and c stays down. b is elected at once, in an unverified epoch. If c
comes back with the end 130, it sets its last 10 records aside.

`unclean_recovery` handles the case in which the topic's `fsync` setting has allowed all in-sync replicas to lose
records. If only one of the replicas that it waits for still has its disk, that recovery ends here too, with this
replica as the only holder. Every function is pure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from zbroker.core.metadata.controller import unclean_recovery
from zbroker.core.metadata.controller.partition_leaders import choose_leader, leaderships
from zbroker.core.metadata.controller.quorum_loss import EPOCHS_SKIPPED
from zbroker.core.metadata.controller.topic_lifecycle import PartitionRef, all_partitions
from zbroker.core.metadata.controller.unused_epochs import unused_epoch
from zbroker.core.metadata.records import LeaderChanged, MetadataRecord
from zbroker.core.metadata.rollback_protection import ABANDONED
from zbroker.core.metadata.state import ClusterState, PartitionState, ReplicaLogEnd, cannot_commit

WAIT_MS = 10_000
"""How long an election waits for replicas that are down, or for a third holder that is up and has not reported."""
OPENING_WAIT_MS = 60_000
"""How long an election with one holder's report waits for a replica that is up, but has not opened its log yet."""


def elect_leaders(
    state: ClusterState, up_for: Mapping[str, int], *, lacks_voter: bool = False, seconds: int = 0
) -> list[MetadataRecord]:
    """Elects a leader for each partition whose logs can be compared now.

    Args:
        up_for: for how many milliseconds each node has been up.
        lacks_voter: a voter is not heard. It may have the only copy of the latest metadata, with later leader epochs.
            These are skipped, because two leaders of one epoch would make different records look equal.
        seconds: the controller's clock, in seconds since 1970.
    """
    waiting = [ref for ref in all_partitions(state) if _is_comparing(state, ref[2])]
    load = leaderships(state) if waiting else Counter[str]()
    skipped = EPOCHS_SKIPPED if lacks_voter else 0
    return [_elect(state, ref, load, skipped, seconds) for ref in waiting if _is_due(state, ref[2], up_for)]


def waiting_for(state: ClusterState, partition: PartitionState) -> list[str]:
    """Returns the nodes that must report or come back before the partition has a leader."""
    if not _is_comparing(state, partition):
        return unclean_recovery.waiting_for(state, partition)
    reports = _reports(state, partition)
    return [node for node in partition.replicas if node not in reports and not _is_given_up(state, node)]


def _is_given_up(state: ClusterState, node: str) -> bool:
    """Whether an operator has given up the node's disk (`quorum_loss`), so that it can never report."""
    return state.disk_tokens.get(state.nodes[node].disk_id) == ABANDONED


def _is_comparing(state: ClusterState, partition: PartitionState) -> bool:
    """Whether the partition has no leader, and a holder has reported its log."""
    if partition.leader is not None:
        return False
    if partition.in_unclean_recovery and not unclean_recovery.has_lone_replica(state, partition):
        return False
    return not _reports(state, partition).keys().isdisjoint(_holders(state, partition))


def _is_due(state: ClusterState, partition: PartitionState, up_for: Mapping[str, int]) -> bool:
    """Returns whether enough replicas have reported, or the wait is over. One holder must have reported."""
    reports = _reports(state, partition)
    holders = [node for node in _holders(state, partition) if node in reports]
    missing = waiting_for(state, partition)
    waited = max(up_for.get(node, 0) for node in holders)
    if len(holders) > 1:
        return waited >= WAIT_MS or not any(state.is_up(node) for node in _holders(state, partition) if node in missing)
    wait = OPENING_WAIT_MS if any(map(state.is_up, missing)) else WAIT_MS
    return waited >= wait or not missing


def _elect(
    state: ClusterState, ref: PartitionRef, load: Counter[str], skipped_epochs: int, seconds: int
) -> MetadataRecord:
    """Returns the record that makes the replica with the best log the leader."""
    topic, number, partition = ref
    reports = _reports(state, partition)
    holders = _holders(state, partition)
    leader = choose_leader(state, partition, _with_best_log(reports, holders), load)
    assert leader is not None
    if partition.in_unclean_recovery:
        return unclean_recovery.elect_unclean(state, ref, leader, [leader, *holders])
    # A holder that is down stays eligible for as long as nothing is committed without it.
    isr = sorted({leader, *(node for node in partition.isr if node in holders and state.is_up(node))})
    elr = [node for node in holders if node not in isr] if cannot_commit(topic, isr) else []
    lacks_holder = len(holders) < 2 or any(node not in reports for node in holders)
    is_unverified = lacks_holder or unclean_recovery.outreaches(reports.values(), reports[leader])
    token = state.disk_tokens.get(state.nodes[leader].disk_id, 0)
    epoch = unused_epoch(partition.epoch + 1 + skipped_epochs, seconds, token)
    return LeaderChanged(topic.topic_id, number, leader, epoch, isr, elr=elr, unverified=is_unverified)


def _with_best_log(reports: Mapping[str, ReplicaLogEnd], holders: list[str]) -> list[str]:
    """Returns the nodes that may lead: the holders with the best log, unless another replica has more."""
    # The end of a damaged log says nothing about the records that it can still read.
    if any(node in holders and not report.is_damaged for node, report in reports.items()):
        reports = {node: report for node, report in reports.items() if not report.is_damaged}
    best = max((report for node, report in reports.items() if node in holders), key=_extent)
    longer = {node: report for node, report in reports.items() if _continues(report, best)}
    if longer:
        most = max(map(_extent, longer.values()))
        return [node for node, report in longer.items() if _extent(report) == most]
    return [node for node, report in reports.items() if node in holders and _extent(report) == _extent(best)]


def _continues(other: ReplicaLogEnd, holder: ReplicaLogEnd) -> bool:
    """Whether a replica has more than a holder, and certainly has all of the holder's committed records.

    A higher epoch alone does not prove that. A still later leader may have committed the holder's last records without
    writing any of its own (Raft, figure 8).
    """
    if _extent(other) <= _extent(holder):
        return False
    return other.last_epoch == holder.last_epoch or other.last_epoch >= holder.newest_epoch


def _extent(report: ReplicaLogEnd) -> tuple[int, int]:
    return report.last_epoch, report.log_end


def _holders(state: ClusterState, partition: PartitionState) -> list[str]:
    """Returns the members of the ISR and the ELR that are still on the disks with the records."""
    if partition.in_unclean_recovery:
        return unclean_recovery.counting_replicas(state, partition)
    disks = {node: partition.needed_disk or state.nodes[node].disk_id for node in partition.isr} | partition.elr
    return [node for node in partition.replicas if node in disks and state.nodes[node].disk_id == disks[node]]


def _reports(state: ClusterState, partition: PartitionState) -> dict[str, ReplicaLogEnd]:
    """Returns the log ends of the replicas that are up and have reported."""
    found = {node: unclean_recovery.reported_log_end(state, partition, node) for node in partition.replicas}
    return {node: report for node, report in found.items() if report is not None and state.is_up(node)}
