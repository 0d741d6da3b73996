"""Tells a coordinator whether its state may come from a disk image, and so may lack what clients have been told.

A start from images of running machines looks exactly like a start after a power cut. zbroker's clients can tell the
difference by what they have read and written. Kafka's clients cannot, so the coordinators distrust them after both.

When all replicas of a partition have restarted, the controller skips at least `SKIPPED_MIN` leader epochs, while an
ordinary election adds one. So a large gap between the last record's epoch and the present one shows such a restart.
"""

from __future__ import annotations

from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.metadata.controller.unused_epochs import SKIPPED_MIN


def follows_crash_of_all(partition: Partition, *, had_clean_shutdown: bool) -> bool:
    """Returns whether all replicas have restarted since a partition's last record, and its leader has crashed."""
    log = partition.log
    skipped = partition.replica.epoch - log.epoch_at(log.end_offset - 1)
    return skipped > SKIPPED_MIN and not had_clean_shutdown
