"""Decides which offsets of an SQL table's rows an erasure reaches. Pure.

A row shows only its partition and offset. Other topics may have written rows with the same numbers: those of other
bridges, and those that the topic has replaced or continues after a restore. The table's positions say how far each
topic got. An offset is surely reached if it is erased in every topic that has written it. If it is erased in only some
of them, the row may be another topic's, and must not be deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple


class WrittenRange(NamedTuple):
    """A topic that has written rows for some offsets of a partition, and the offset below which these are erased."""

    offsets: range
    erased_below: int


class Reached(NamedTuple):
    """The offsets at which an erased key and time mean an erased row, and those at which the row may be another's."""

    surely: list[range]
    perhaps: list[range]


def find_reached(origins: Sequence[WrittenRange]) -> Reached:
    """Returns the offsets that an erasure reaches.

    >>> find_reached([WrittenRange(range(10), erased_below=8), WrittenRange(range(3), erased_below=0)])
    Reached(surely=[range(3, 8)], perhaps=[range(0, 3)])
    """
    reached = Reached([], [])
    edges = {edge for one in origins for edge in (one.offsets.start, one.offsets.stop, one.erased_below)}
    for first, end in pairwise(sorted(edges)):
        verdicts = {first < one.erased_below for one in origins if first in one.offsets}
        if True in verdicts:
            (reached.perhaps if False in verdicts else reached.surely).append(range(first, end))
    return reached
