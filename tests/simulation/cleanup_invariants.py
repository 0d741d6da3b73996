"""The rule `settings-hold`: no replica removes a record by a setting that had ended when the record was committed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.testing.simulator.errors import InvariantViolated

if TYPE_CHECKING:
    from simulation.invariants import Invariants

    from zbroker.testing.simulator.cluster import Process


class CleanupObserver:
    """Watches the first partition of a topic whose present settings remove no record.

    Attributes:
        removals: how often a replica had removed further records.
    """

    def __init__(self, invariants: Invariants, name: str) -> None:
        topic = invariants.metadata.topic_by_name(name)
        self.removals = 0
        self._invariants = invariants
        self._topic_id = topic.topic_id
        self._keeps_all = topic.settings
        self._removable_below = 0
        self._removed_below = 0

    def on_broker_call(self, process: Process) -> None:
        """See `Observer`."""
        settings = self._invariants.metadata.topics[self._topic_id].settings
        kept = self._keeps_all
        if (settings.retention, settings.retention_size, settings.cleanup) != (
            kept.retention, kept.retention_size, kept.cleanup,
        ):  # fmt: skip
            self._removable_below = self._invariants.committed_log(partition_folder(self._topic_id, 0)).end
        partition = process.broker.replica_manager.find(self._topic_id, 0)
        if partition is None or partition.log.cleaner.state.is_assumed:
            return
        removed_below = max(partition.log.start_offset, partition.log.cleaner.state.compacted_below)
        if removed_below > self._removable_below:
            raise InvariantViolated(
                f"settings-hold: {process.name} removes records below {removed_below} of {partition.name}, whose "
                f"settings have kept all records since it ended at {self._removable_below}"
            )
        if removed_below > self._removed_below:
            self._removed_below = removed_below
            self.removals += 1
