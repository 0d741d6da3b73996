"""The jobs of one partition that were discarded before the cursor reached them.

Such a job has no entry in a page, so a mark tells the cursor to skip it. The mark is removed after that.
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
        offsets: the offsets of the marks, sorted.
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
        """Marks the record that a leader of this epoch has at an offset. Returns whether the mark is new."""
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
