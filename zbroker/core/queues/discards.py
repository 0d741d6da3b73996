"""Remembers the jobs of one partition that an operator has discarded before the queue's cursor reached them.

A queue stores nothing about the jobs at or after its cursor: each record there is a waiting job. So such a job has no
entry that could be removed. A stored *mark* makes the cursor skip the job instead, and is removed once the cursor has
passed it.

A mark has the partition's leader epoch at the time of the discard. If the log loses its end, a later leader may give
the same offset to a new job, which must not be skipped. For example, a mark for offset 50 with epoch 3 skips a record
that was written in epoch 2 or 3, but not a record of epoch 4.
"""

from __future__ import annotations

from bisect import bisect_left, insort

from zbroker.core.queues.ledger import Ledger
from zbroker.core.queues.records import DiscardValue
from zbroker.protocol.batch import EncodedRecord

DISCARDS_MAX = 50_000
"""The most marks in one queue."""


class Discards:
    """The discard marks of one partition.

    Attributes:
        offsets: the offsets of all marks, sorted. `Ledger.discards` always includes their number.
    """

    def __init__(self, ledger: Ledger) -> None:
        self.offsets: list[int] = []
        self._ledger = ledger
        self._marks: dict[int, DiscardValue] = {}
        self._changed: dict[int, None] = {}

    def load(self, marks: dict[int, DiscardValue]) -> None:
        """Loads the stored marks."""
        self._marks = marks
        self.offsets = sorted(marks)
        self._ledger.discards += len(marks)

    def add(self, offset: int, epoch: int) -> bool:
        """Marks the job at an offset as discarded in a leader epoch. Returns whether the mark is new."""
        before = self._marks.get(offset)
        if before is None:
            insort(self.offsets, offset)
            self._ledger.discards += 1
        self._marks[offset] = DiscardValue(epoch)
        self._changed[offset] = None
        return before is None

    def has(self, offset: int, epoch: int) -> bool:
        """Returns whether the record with this offset and leader epoch was discarded."""
        mark = self._marks.get(offset)
        return mark is not None and epoch <= mark.epoch

    def count_before(self, offset: int) -> int:
        """Returns how many marks have a lower offset."""
        return bisect_left(self.offsets, offset)

    def remove(self, first: int, stop: int) -> None:
        """Removes the marks from the offset `first` up to `stop`."""
        span = slice(self.count_before(first), self.count_before(stop))
        for offset in self.offsets[span]:
            del self._marks[offset]
            self._changed[offset] = None
            self._ledger.discards -= 1
        del self.offsets[span]

    def write(self, place: tuple[str, int], records: list[EncodedRecord]) -> None:
        """Adds the records of the marks that have changed. `place` is the partition, as in their keys."""
        for offset in self._changed:
            records.append(self._ledger.record("discard", (*place, offset), self._marks.get(offset)))
        self._changed.clear()
