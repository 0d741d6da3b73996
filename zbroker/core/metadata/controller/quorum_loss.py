"""Recovery from a quorum loss: a majority of the voters is gone for good, and the remaining voters continue alone.

Without a majority there is no controller, so nothing can be changed, and no partition gets a new leader. An operator
ends that with `zbroker cluster accept-loss`. Whatever only the lost voters knew is lost: the latest changes of topics
and settings, and records without another replica. The new controller begins with records that have these effects:

- Only the remaining voters vote. Others can be added again by command.
- If a lost voter's disk comes back, it is refused, and its data stay as they are. A node is admitted only if its disk
  has the *token* that the metadata have for it (`rollback_protection`), and the lost disks get one that no disk has.
- The other disks may have newer tokens than the remaining metadata, and are accepted all the same.
- New producer ids are far above those that the lost voters may have given out. If two producers had the same id, the
  records of one could pass for duplicates of the other's.
- Every partition begins a new leader epoch, far above those that the lost voters may have begun.
- The ISRs may have changed unnoticed. So every partition waits for its remaining replicas, and the one with the longest
  log leads (`unclean_recovery`). Consumers that had read further get a `Diverged` error.

Every function is pure, as in `topic_lifecycle`.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from zbroker.core.metadata.controller.topic_lifecycle import all_partitions, allocate_producer_ids
from zbroker.core.metadata.records import (
    DiskTokenRenewed,
    MetadataRecord,
    UncleanRecoveryStarted,
    VoterReplacementChanged,
    VotersChanged,
)
from zbroker.core.metadata.rollback_protection import ABANDONED, earliest_like
from zbroker.core.metadata.state import ClusterState

EPOCHS_SKIPPED = 500
"""How many leader epochs are skipped, because the lost voters may have begun some of them."""

PRODUCER_IDS_SKIPPED = 100_000_000
"""How many producer ids are skipped, for the same reason."""

VERSIONS_SKIPPED = 1_000_000
"""How many metadata versions are skipped, for the same reason."""


def recover_from_quorum_loss(
    state: ClusterState, voters: Mapping[str, str], remaining: Mapping[str, str]
) -> list[MetadataRecord]:
    """The first records of a controller that only the remaining voters have elected.

    Args:
        voters: the voters before the loss, as disk ids by node name.
        remaining: the voters that remain.
    """
    records: list[MetadataRecord] = [VotersChanged(dict(remaining))]
    if state.replacing_voter is not None:
        records.append(VoterReplacementChanged(None))
    next_ids = allocate_producer_ids(state, min(remaining))
    records.append(msgspec.structs.replace(next_ids, count=PRODUCER_IDS_SKIPPED))
    lost = {node: disk for node, disk in voters.items() if node not in remaining}
    records += [DiskTokenRenewed(disk, ABANDONED) for disk in lost.values()]
    records += [
        DiskTokenRenewed(disk, earliest_like(token))
        for disk, token in state.disk_tokens.items()
        if disk not in lost.values() and token < ABANDONED
    ]
    gone = {node for node, disk in lost.items() if node in state.nodes and state.nodes[node].disk_id == disk}
    for topic, number, partition in all_partitions(state):
        replicas = [node for node in partition.replicas if node not in gone]
        if replicas:
            epoch = partition.epoch + EPOCHS_SKIPPED
            records.append(UncleanRecoveryStarted(topic.topic_id, number, epoch, replicas))
    return records
