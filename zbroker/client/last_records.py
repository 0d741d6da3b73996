"""Chooses the newest N records of a topic from the last records of each of its partitions. Pure.

Offsets cannot be compared across partitions, so the partitions are merged by timestamp. A producer's clock may go back,
so each record is ranked by the highest timestamp up to it: the timestamps 5, 3, 8 rank as 5, 5, 8.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Protocol, TypeVar


class _Timed(Protocol):
    @property
    def timestamp(self) -> int: ...


T = TypeVar("T", bound=_Timed)


def rank_last(partitions: Iterable[Iterable[T]], count: int) -> list[tuple[int, T]]:
    """Returns the last `count` records, each after the time that ranks it. Each partition keeps its order.

    Args:
        partitions: the last `count` records of each partition, in the order of their offsets.
    """
    merged = heapq.merge(*map(_with_latest_time, partitions), key=itemgetter(0))
    return list(deque(merged, maxlen=count))


def _with_latest_time(records: Iterable[T]) -> Iterator[tuple[int, T]]:
    """Yields each record with the highest timestamp up to it, which never goes back as a producer's clock may."""
    latest = -1
    for record in records:
        latest = max(latest, record.timestamp)
        yield latest, record
