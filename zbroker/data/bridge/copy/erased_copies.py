"""Decides which records of a mirror an erasure of its source reaches. Pure.

A *mirror* is a topic into which a bridge copies another topic. An erasure selects records by key and time, and
*reaches* the offsets at which that selection applies. A mirror may also have other sites' records and corrected
records, with the same keys and times. Only a copy's label, a header that names its original, tells them apart, and the
mirror's own archives, tables and views judge without labels. So the bridge finds the offsets of the erased copies, and
the mirror gets an erasure that reaches no other record.

For example, the key `oven` is erased in the source. The mirror ends at offset 10, and has that key at offsets 2, 5 and
8. The record at 5 is another site's. `Reach.bounds` is then [0, 5, 8, 10]: the mirror's erasure applies to offsets 0 to
4 and 8 to 9.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise

from msgspec.structs import replace

from zbroker.protocol.messages import Erasure


class Reach:
    """The offsets in one partition of a mirror at which an erasure's keys and times select only erased copies.

    Args:
        first: below this offset, only the erased copies that `add` gets are reached. Other records may have gone there.

    Attributes:
        count: how many erased copies the partition has.
        keys: their keys, each with whether its newest record is such a copy.
        is_shared: whether another writer's record has these keys and times.
    """

    def __init__(self, first: int) -> None:
        self._first = first
        self.count = 0
        self.is_shared = False
        self.keys: dict[bytes, bool] = {}
        self._bounds = [first]
        """Where the reached offsets begin, end, begin again, and so on."""

    def add(self, offset: int, key: bytes | None, *, is_erased: bool) -> None:
        """Takes the next record that has one of the erasure's keys and times."""
        if offset < self._first:
            if is_erased and self._bounds[-2:-1] == [offset]:
                self._bounds[-2] += 1
            elif is_erased:
                self._bounds[-1:-1] = offset, offset + 1
        elif is_erased != bool(len(self._bounds) % 2):
            self._bounds.append(offset)
        self.count += is_erased
        if key is not None and (is_erased or key in self.keys):
            self.keys[key] = is_erased

    def bounds(self, end: int) -> list[int]:
        """Returns where the reached offsets begin and end, given the log's end."""
        return [*self._bounds, *([end] if len(self._bounds) % 2 else [])]


def erasure_of_copies(
    erasure: Erasure, bounds: Mapping[int, Sequence[int]], epochs: Sequence[int], *, is_shared: bool
) -> Erasure:
    """Returns an erasure as a mirror takes it.

    Args:
        bounds: from `Reach.bounds`, for the partitions that the source has.
        epochs: the leader epoch of each partition of the mirror.
        is_shared: other writers may have records with these keys and times, which the mirror's final rows count too.
    """
    runs = [bounds.get(number, (0, 0)) for number in range(len(epochs))]
    erasure = replace(erasure, made_in=None, reaches_copies=False, ranges=())
    if not is_shared and all(len(one) == 2 and one[0] == 0 for one in runs):
        return replace(erasure, ends=tuple((one[1], epoch) for one, epoch in zip(runs, epochs, strict=True)))
    ranges = tuple(tuple(after - before for before, after in pairwise((0, *one))) for one in runs)
    # Views of 0.28 take keys without a period for whole keys, and would delete final rows that count other sites.
    ends = tuple((0, epoch) for epoch in epochs)
    return replace(erasure, ends=ends, ranges=ranges, since=erasure.since or 0, reopens=False)
