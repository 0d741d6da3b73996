"""Extends a topic's copy backwards from its log, and knows for that which records the copy has.

Times and offsets are not in the same order: a late record has an old time at a late offset. So the offsets are divided
into stretches, each with the time from which the copy has its records. An extension asks the leader only for the
period that a stretch lacks. It never reads behind a partition's last stretch, where the feed copies every record.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from zbroker.client.periods import EARLIEST, LATEST, Period
from zbroker.data.archive.log_reader import FETCH_BYTES, LogReader
from zbroker.data.views.topic_copy import TopicCopy
from zbroker.errors import NotReady, OffsetOutOfRange


class _Stretch(NamedTuple):
    """Of these offsets, the copy has the records from a time on, and no others."""

    start: int
    stop: int
    since: int


class LogBackfill:
    """The older records of a topic without an archive.

    Args:
        find_first: gets a partition and a time, and returns the offset before which all records are older.
        open_log: gets a partition, an offset and a period.
        on_progress: is called after each piece.
    """

    def __init__(
        self,
        copy: TopicCopy,
        find_first: Callable[[int, int], int],
        open_log: Callable[[int, int, Period], LogReader],
        on_progress: Callable[[], None],
    ) -> None:
        self._copy = copy
        self._find_first = find_first
        self._open_log = open_log
        self._on_progress = on_progress
        self._stretches: dict[int, list[_Stretch]] = {}
        self._ends: dict[int, int] = {}
        self._firsts: dict[tuple[int, int], int] = {}
        """The answers of `find_first` since the last `trim`."""

    @property
    def since(self) -> int:
        """The time from which no stretch lacks a record."""
        return max((one.since for found in self._stretches.values() for one in found), default=EARLIEST)

    def add_partition(self, number: int, older: range, since: int, position: int) -> None:
        """Notes a partition that the feed copies from a position on, and its first offsets, which are before a time."""
        self._ends[number] = position
        self._set(number, [_Stretch(older.start, older.stop, since), _Stretch(older.stop, position, LATEST)])

    def progress(self, since: int, offsets: Mapping[int, range]) -> tuple[int, int]:
        """Returns how many of each partition's offsets are copied from a time on, and of how many."""
        missing = total = 0
        for number, found in offsets.items():
            lacking = sum(map(len, self.lacking(number, since)))
            first = max(found.start, self._firsts.get((number, since), 0))
            missing += lacking
            total += max(lacking, found.stop - first)
        return total - missing, total

    def lacking(self, number: int, since: int) -> list[range]:
        """Returns the offsets of a partition that may have records which the copy lacks from a time on."""
        return [range(one.start, one.stop) for one in self._stretches[number] if one.since > since]

    def skip_older(self, number: int, since: int) -> None:
        """Takes the offsets before a partition's first record from a time on out of `lacking`."""
        if self.lacking(number, since) and (number, since) not in self._firsts:
            first = self._firsts[number, since] = self._find_first(number, since)
            self._lower(number, range(first), since)

    def forget_before(self, number: int, start: int) -> None:
        """Forgets the offsets that the topic has deleted."""
        self._set(number, [one._replace(start=max(one.start, start)) for one in self._stretches[number]])

    def trim(self, since: int, positions: Mapping[int, int]) -> None:
        """Notes that the copy, which ends at some offsets, has lost its records before a time."""
        self._firsts.clear()
        for number, position in positions.items():
            stretches = [*self._stretches[number], _Stretch(self._ends[number], position, since)]
            self._set(number, [one._replace(since=max(one.since, since)) for one in stretches])
            self._ends[number] = position

    def extend(self, since: int, deadline: float) -> None:
        """Copies records from a time on, until a monotonic time has passed. It always copies a piece."""
        for number in self._stretches:
            self.skip_older(number, since)
            while stretch := next((one for one in self._stretches[number] if one.since > since), None):
                try:
                    self._copy_piece(number, stretch, since, deadline)
                except OffsetOutOfRange:
                    return  # the feed's next look at the log's ends shows why
                if time.monotonic() > deadline:
                    return

    def _copy_piece(self, number: int, stretch: _Stretch, since: int, deadline: float) -> None:
        period = Period(since, stretch.since)
        log = self._open_log(number, stretch.start, period)
        pieces = list(log.pieces(stretch.stop, FETCH_BYTES, deadline))  # so that an error leaves the copy as it is
        if log.offset == stretch.start:  # a new leader does not know the end yet
            raise NotReady(f"{self._copy.table.layout.topic}/{number} cannot be read from offset {log.offset} yet")
        for records in pieces:
            if selected := period.select(records):
                self._copy.add(selected, generation=1)
        self._lower(number, range(stretch.start, min(log.offset, stretch.stop)), since)
        self._on_progress()

    def _lower(self, number: int, offsets: range, since: int) -> None:
        """Notes that the copy has all records of some offsets from a time on."""
        stretches = []
        for one in self._stretches[number]:
            before = one._replace(stop=min(one.stop, offsets.start))
            within = _Stretch(max(one.start, offsets.start), min(one.stop, offsets.stop), min(one.since, since))
            behind = one._replace(start=max(one.start, offsets.stop))
            stretches += [before, within, behind]
        self._set(number, stretches)

    def _set(self, number: int, stretches: list[_Stretch]) -> None:
        """Stores a partition's stretches without the empty ones, and joins neighbours with the same time."""
        joined: list[_Stretch] = []
        for one in stretches:
            if one.start >= one.stop:
                continue
            if joined and joined[-1].since == one.since:
                joined[-1] = joined[-1]._replace(stop=one.stop)
            else:
                joined.append(one)
        self._stretches[number] = joined
