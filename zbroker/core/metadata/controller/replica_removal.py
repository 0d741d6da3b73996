"""The rule that removing a replica begins a new leader epoch.

A removed node deletes its log when it applies the removal. That may be late, and after the node was added again. And a
late leader may apply both changes in one step. Within one epoch, the node's name would then stand for two logs, and
what the first log had acknowledged would count for the second. Acknowledgements never count in a later epoch.

The controller passes every decision through `with_new_epochs`, so no single decision has to know the rule.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.core.metadata.records import LeaderChanged, MetadataRecord, ReplicasChanged
from zbroker.core.metadata.state import ClusterState


def with_new_epochs(state: ClusterState, records: Sequence[MetadataRecord]) -> Sequence[MetadataRecord]:
    """Returns a decision's records, after a new leader epoch for each partition that loses a replica.

    These epochs keep the leader, the ISR and the ELR. They come first, because the decision may change all three. A
    partition without a leader gets its new epoch with its next leader.
    """
    changes = [record for record in records if isinstance(record, ReplicasChanged)]
    if not changes:
        return records
    has_new_epoch = {(record.topic_id, record.partition) for record in records if isinstance(record, LeaderChanged)}
    epochs = []
    for change in changes:
        place = (change.topic_id, change.partition)
        partition = state.topics[change.topic_id].partitions[change.partition]
        loses_replica = not set(partition.replicas) <= set(change.replicas)
        if loses_replica and partition.leader is not None and place not in has_new_epoch:
            has_new_epoch.add(place)
            epochs.append(
                LeaderChanged(*place, partition.leader, partition.epoch + 1, partition.isr, elr=[*partition.elr])
            )
    return [*epochs, *records]
