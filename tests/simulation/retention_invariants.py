"""Whether retention deletes records at their time, in a simulated cluster: the rule `timely-retention`.

Owns when each record was appended, in the simulation's own time, and compares what has gone from any node with that.
Looks only at topics that keep their records for seconds. Never changes anything.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zbroker.testing.simulator.cluster import Observer
from zbroker.testing.simulator.errors import InvariantViolated
from zbroker.testing.simulator.timeline import MS

if TYPE_CHECKING:
    from zbroker.core.broker.partitions.partition import Partition
    from zbroker.testing.simulator.cluster import Process, SimulatedCluster

RETENTION_MAX = 60_000
"""Milliseconds. Longer than any run, so topics that keep records for so long are not checked."""


class _PartitionAges:
    """One partition's records.

    Attributes:
        epoch: the newest leader epoch in which something was seen.
        appended: (base, next offset, microseconds): what was appended, and when.
        start: all below it has gone from some node.
    """

    def __init__(self) -> None:
        self.epoch = -1
        self.appended: list[tuple[int, int, int]] = []
        self.start = 0

    def end_at(self, end: int, now: int) -> None:
        """Remembers when the leader's log reached an offset."""
        while self.appended and self.appended[-1][1] > end:
            self.appended.pop()
        known = self.appended[-1][1] if self.appended else self.start
        if end > known:
            self.appended.append((known, end, now))


class RetentionObserver(Observer):
    """Checks where logs begin.

    Attributes:
        checks: how many comparisons were made.
    """

    def __init__(self) -> None:
        self.checks = {"timely-retention deletions": 0}
        self._logs: dict[str, _PartitionAges] = {}

    def on_broker_call(self, process: Process) -> None:
        """See `Observer`."""
        for partition in process.broker.replica_manager:
            retention = partition.settings.retention
            if retention is None or retention > RETENTION_MAX:
                continue
            log = self._logs.setdefault(partition.log.folder, _PartitionAges())
            leader = partition.leader
            if leader is not None and leader.epoch >= log.epoch:
                log.epoch = leader.epoch
                log.end_at(partition.log.end_offset, process.cluster.timeline.now)
            if partition.log.start_offset > log.start:
                self._check(process, partition, log, retention)

    def _check(self, process: Process, partition: Partition, log: _PartitionAges, retention: int) -> None:
        """Deleted records were kept for their time, by the fastest of the machines' monotonic clocks."""
        start = partition.log.start_offset
        self.checks["timely-retention deletions"] += 1
        for base, following, appended in log.appended:
            age = _age(process.cluster, appended)
            if base < start and age < retention:
                raise InvariantViolated(
                    f"timely-retention: {process.name} has deleted {partition.name} up to {start}, and offsets {base} "
                    f"to {following - 1} were {age} ms old, of {retention}"
                )
        log.appended = [each for each in log.appended if each[1] > start]
        log.start = start


def _age(cluster: SimulatedCluster, since: int) -> int:
    """The longest time that the cluster can have been running since a moment, milliseconds."""
    return round(max(machine.elapsed(since) for machine in cluster.machines.values()) / MS)
