"""Tracks the search for those jobs of one partition whose records were erased.

An erasure removes records from a topic for good. Their jobs must leave the queue's counts and lists, and must not block
their keys. The erasure does not list its offsets: it only says below which offset it applies. So the `reader` fetches
the records of all unfinished jobs below that offset, and sees which are missing.

A job that is set aside in a page is finished at once. A leased job is still with its worker, and a job at or after the
cursor has no entry to remove. Their offsets are kept here, so that the leased job is not retried and the waiting job is
not counted.

For example, an erasure ends at offset 100, and has removed the records 20 and 70. The cursor is at 50, and job 20 is
delayed. The search finishes job 20, and adds 70 here, which lowers the number of waiting jobs by one.

Nothing of this is stored: a new coordinator searches again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from zbroker.protocol.erasures import erasures_after, last_erasure_id
from zbroker.protocol.messages import Erasure

BLOCK = 4096
"""How many consecutive offsets share one bit mask."""


def erased_below(erasures: Iterable[Erasure], partition: int) -> int:
    """Returns the offset below which all erased records of a partition lie, including those from before a restore."""
    ends = [0]
    for erasure in erasures:
        if not erasure.is_compaction:
            ends += erasure.end_offsets[partition : partition + 1] if erasure.ends else ()
            ends += erasure.made_in.end_offsets[partition : partition + 1] if erasure.made_in else ()
    return max(ends)


class ErasedJobs:
    """The search for one partition's erased jobs, and its results.

    Attributes:
        below: where the search ends.
        searched_to: all jobs below this offset were looked at.
        began_at: when the search began, in monotonic ms.
        is_busy: whether a chunk is being looked at.
    """

    def __init__(self, below: int = 0, began_at: int = 0, erasure_id: str = "") -> None:
        self._erasure_id = erasure_id
        self.below = below
        self.searched_to = 0
        self.began_at = began_at
        self.is_busy = False
        self._masks: dict[int, int] = {}

    def renewed(self, erasures: Sequence[Erasure], partition: int, now: int) -> ErasedJobs:
        """Returns a new search, for all of a topic's erasures."""
        new = erasures_after(erasures, self._erasure_id)
        below = erased_below(erasures, partition) if new is None else max(self.below, erased_below(new, partition))
        return ErasedJobs(below, now, last_erasure_id(erasures))

    def __contains__(self, offset: int) -> bool:
        return bool(self._masks) and bool(self._masks.get(offset // BLOCK, 0) >> offset % BLOCK & 1)

    def add(self, offset: int) -> None:
        """Remembers that a waiting or leased job has no record."""
        self._masks[offset // BLOCK] = self._masks.get(offset // BLOCK, 0) | 1 << offset % BLOCK

    def count_from(self, first: int) -> int:
        """Returns how many of the remembered offsets are at or after `first`."""
        if first >= self.below:
            return 0
        return sum((mask >> max(0, first - number * BLOCK)).bit_count() for number, mask in self._masks.items())
