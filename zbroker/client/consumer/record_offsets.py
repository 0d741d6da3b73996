"""Stores the offsets of the records that a consumer has returned from a partition and not committed, in little memory.

A transaction names its input records, and commits the offset behind them. That would lose any earlier record that the
application has left out, so the consumer checks for such records. Offsets have gaps, after compaction and transactions,
so a first and a last offset are not enough for that check. The offsets 3, 4, 5 and 9 are stored as `range(3, 6)` and
`range(9, 10)`. Such a range is called a run here.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import chain

from zbroker.client.records import Record

RUNS_MAX = 100_000
"""Beyond this many gaps, the oldest gaps count as records. That limits the memory of a consumer that never commits."""


class RecordOffsets:
    """Ascending offsets, stored as runs of consecutive offsets."""

    def __init__(self) -> None:
        self._runs: deque[range] = deque()

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self._runs)

    @property
    def end(self) -> int:
        """The offset after the last offset; 0 if there is none."""
        return self._runs[-1].stop if self._runs else 0

    def count_below(self, end: float) -> int:
        """Returns how many offsets are lower than `end`."""
        return sum(int(min(run.stop, end)) - run.start for run in self._runs if run.start < end)

    def add(self, records: Sequence[Record]) -> None:
        """Adds the offsets of a batch. They replace all offsets from the batch's first offset on."""
        whole = range(records[0].offset, records[-1].offset + 1)
        self.drop_from(whole.start)
        if len(whole) == len(records):
            self._append(whole)
        else:
            for record in records:
                self._append(range(record.offset, record.offset + 1))

    def _append(self, run: range) -> None:
        runs = self._runs
        if runs and runs[-1].stop == run.start:
            runs[-1] = range(runs[-1].start, run.stop)
            return
        runs.append(run)
        if len(runs) > RUNS_MAX:
            runs[1] = range(runs[0].start, runs[1].stop)
            runs.popleft()

    def drop_from(self, offset: int) -> None:
        """Removes an offset and all higher offsets."""
        runs = self._runs
        while runs and runs[-1].start >= offset:
            runs.pop()
        if runs and runs[-1].stop > offset:
            runs[-1] = range(runs[-1].start, offset)

    def drop_below(self, offset: int) -> None:
        """Removes all offsets that are lower than an offset."""
        runs = self._runs
        while runs and runs[0].stop <= offset:
            runs.popleft()
        if runs and runs[0].start < offset:
            runs[0] = range(offset, runs[0].stop)
