"""Decides which offsets a reader still has to convert, and which of its parts it merges. Pure.

A reader that follows a partition gets many small parts, and a query pays for each part that it opens. So adjacent parts
are merged. A merge writes its records again, so files are merged only at two sizes.

For example, let a file have at least 4,096 records (`weight_min`). Smaller parts stay in memory, and are merged there
in pairs. Sixteen adjacent files of 4,096 records become one of 65,536. Adjacent files that together reach 100 * 4,096
records become one file that is never merged again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

MERGE_FACTORS = (16, 100)
"""Files are merged at these multiples of the least weight of a file, so a record is written three times at most."""
NEWEST_RECORDS = 256
"""While the last part in memory is smaller than this, it is converted again together with the new records."""


class Link(NamedTuple):
    """The facts about a part that decide on a merge. Only parts in the same place are merged.

    A part lies in memory, in a private file of this reader, or in a file that all readers share.
    """

    offsets: range
    weight: int
    place: Literal["memory", "private", "shared"]


def uncovered(offsets: range, covered: Iterable[range]) -> list[range]:
    """Returns the offsets that none of some ranges has.

    >>> uncovered(range(2, 20), [range(8, 12), range(0, 4), range(10, 15)])
    [range(4, 8), range(15, 20)]
    """
    found = []
    first = offsets.start
    for one in sorted(filter(None, covered), key=lambda one: one.start):
        found.append(range(first, min(one.start, offsets.stop)))
        first = max(first, one.stop)
    return list(filter(None, [*found, range(first, offsets.stop)]))


def find_merge(links: Sequence[Link], weight_min: int) -> slice | None:
    """Returns the slice of `links` that is to be merged next, or None. `links` is in the order of the offsets.

    >>> find_merge([Link(range(n, n + 6), 6, "shared") for n in range(0, 24, 6)], 1)
    slice(0, 3, None)
    """
    for end in range(2, len(links) + 1):
        older, newer = links[end - 2 : end]
        if older.place == "memory" and _continues(older, newer) and older.weight + newer.weight < weight_min:  # noqa: SIM102
            # A small part behind a larger one is still growing, so merging it now would be repeated soon.
            if older.weight < NEWEST_RECORDS or newer.weight >= NEWEST_RECORDS:
                return slice(end - 2, end)
    for factor in MERGE_FACTORS:
        goal = factor * weight_min
        first = weight = 0
        for index, link in enumerate(links):
            if index > first and not _continues(links[index - 1], link):
                first, weight = index, 0
            weight += link.weight
            if link.place == "memory" or link.weight >= goal:
                first, weight = index + 1, 0
            elif weight >= goal:
                return slice(first, index + 1)
    return None


def _continues(older: Link, newer: Link) -> bool:
    return older.place == newer.place and older.offsets.stop == newer.offsets.start
