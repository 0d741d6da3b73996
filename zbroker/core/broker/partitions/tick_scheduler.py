"""Chooses which of a node's partitions get a *tick*, the regular call in which a partition looks at its timers.

A node may keep thousands of partitions, of which few are busy. Ticking only those keeps the cost low.

======== ================================================= =======================================================
state    a partition gets a tick                           while
======== ================================================= =======================================================
awake    about every 100 ms, and every second              something is under way in it
settling when it is due, and every second                  it is idle, but still has something to report or count
idle     when it is due; and each second, the next         nothing happens in it, except that records grow old
         `IDLE_CHECKED_MAX` of all partitions get one
======== ================================================= =======================================================

Records alone do not wake a follower or an only replica that has just had some (`Partition.is_flowing`).

Owns each partition's state, and the order of what is due. The partition itself decides whether it is idle.
"""

from __future__ import annotations

from collections.abc import Mapping
from heapq import heappop, heappush

from zbroker.core.broker.partitions.partition import Partition

IDLE_CHECKED_MAX = 256
"""Idle partitions that are looked at every second."""


class TickScheduler:
    """Chooses the partitions that get the next tick."""

    def __init__(self, partitions: Mapping[str, Partition]) -> None:
        """
        Args:
            partitions: all that there are, by their folders; changed by its owner.
        """
        self._partitions = partitions
        self.awake: dict[Partition, None] = {}
        self._settling: dict[Partition, None] = {}
        self._idle_round: list[Partition] = []
        self._due: list[tuple[int, str]] = []
        """A heap of times, each with the folder of a partition that is or was due then."""
        self._next: dict[str, int] = {}
        """The earliest of those times by folder: each partition stands in the heap once, as a rule."""

    def wake(self, partition: Partition) -> None:
        """Gives a partition regular ticks from now on."""
        self.awake[partition] = None

    def suspend(self, partition: Partition) -> None:
        """Ends the regular ticks of an idle partition. It gets its next tick when it is due, or is woken."""
        self.awake.pop(partition, None)
        self._settling[partition] = None
        if partition.due is not None:
            self._schedule(partition)

    def _schedule(self, partition: Partition) -> None:
        folder, due = partition.log.folder, partition.due
        if due is not None and due < self._next.get(folder, due + 1):
            self._next[folder] = due
            heappush(self._due, (due, folder))

    def settle(self, partition: Partition) -> None:
        """Ends an idle partition's ticks of each second, since it has nothing left to report or count."""
        self._settling.pop(partition, None)

    def forget(self, partition: Partition) -> None:
        """A partition is gone."""
        self.awake.pop(partition, None)
        self._settling.pop(partition, None)

    def due_for_tick(self, now: int) -> list[Partition]:
        """The partitions that get a tick now."""
        while self._due and self._due[0][0] <= now:
            at, folder = heappop(self._due)
            if self._next.get(folder) == at:
                del self._next[folder]
            partition = self._partitions.get(folder)
            if partition is None or not partition.is_idle or partition.due is None:
                continue
            if partition.due <= now:
                partition.resume_ticks()
            else:
                self._schedule(partition)
        return list(self.awake)

    def due_for_second(self) -> list[Partition]:
        """The partitions that get the tick of each second."""
        if not self._idle_round:
            self._idle_round = list(self._partitions.values())[::-1]
        some = [self._idle_round.pop() for _ in range(min(IDLE_CHECKED_MAX, len(self._idle_round)))]
        kept = [each for each in some if self._partitions.get(each.log.folder) is each]
        return list(self.awake | self._settling | dict.fromkeys(kept))
