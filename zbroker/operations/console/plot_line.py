"""Stores one line of the console's plot as buckets of time, each with only its lowest and its highest point. Pure.

A bucket's index is its time divided by the plot's bucket width. A point cannot be taken out of a bucket again, but a
correction may replace a window's result. So once a line has such points, it also keeps them singly in `rows`, and all
other points in a second line, `final`. `redraw` rebuilds the buckets from these two.
"""

from __future__ import annotations


class Line:
    """A bucket is the time and the value of its lowest record, and those of its highest.

    For the mean, `totals` has the sum and the number of each bucket's values.

    Attributes:
        rows: by their ids, the time and the value of the windows' results that a correction can still replace.
        final: a line of all other points. None before the first of those results.
        is_stale: whether the buckets still have a result that was replaced.
    """

    __slots__ = (
        "buckets", "changed", "final", "is_stale", "label", "last_time", "last_value", "number", "rows", "totals",
    )  # fmt: skip

    def __init__(self, number: int, label: str | None) -> None:
        self.number, self.label = number, label
        self.buckets: dict[int, list[float]] = {}
        self.totals: dict[int, list[float]] = {}
        self.changed: set[int] = set()
        self.last_time = self.last_value = -1.0
        self.rows: dict[bytes, tuple[float, float]] = {}
        self.final: Line | None = None
        self.is_stale = False

    @property
    def mean(self) -> float:
        return sum(total for total, _ in self.totals.values()) / sum(count for _, count in self.totals.values())

    def count(self, index: int, total: float, count: float = 1) -> None:
        if (totals := self.totals.get(index)) is None:
            self.totals[index] = [total, count]
        else:
            totals[0] += total
            totals[1] += count

    def add(self, index: int, time: float, value: float) -> None:
        if time >= self.last_time:
            self.last_time, self.last_value = time, value
        if (bucket := self.buckets.get(index)) is None:
            self.buckets[index] = [time, value, time, value]
        elif value < bucket[1]:
            bucket[:2] = time, value
        elif value > bucket[3]:
            bucket[2:] = time, value
        else:
            return
        self.changed.add(index)

    def add_final(self, index: int, time: float, value: float) -> None:
        """Notes that a point of the line can no longer be replaced."""
        assert self.final is not None
        self.final.add(index, time, value)
        self.final.count(index, value)

    def allow_rows(self, width: int) -> None:
        """Prepares the line for points that can be replaced. Its present points cannot."""
        if self.final is None:
            self.final = Line(self.number, self.label)
            self.final.fill_from(self, width)

    def fill_from(self, source: Line, width: int) -> None:
        """Replaces the buckets by those of a line whose buckets are not wider. That may be this line."""
        buckets, totals, last = source.buckets, source.totals, (source.last_time, source.last_value)
        self.buckets, self.totals, self.changed = {}, {}, set()
        for index, (low_time, low, high_time, high) in buckets.items():
            self.count(int(low_time // width), *totals[index])
            self.add(int(low_time // width), low_time, low)
            self.add(int(low_time // width), high_time, high)
        self.last_time, self.last_value = last

    def widen(self, width: int) -> None:
        """Merges the buckets into wider buckets."""
        self.fill_from(self, width)
        if self.final is not None:
            self.final.widen(width)

    def keep(self, first: float, last: float) -> None:
        """Forgets the buckets before one index and after another."""
        self.buckets = {index: bucket for index, bucket in self.buckets.items() if first <= index <= last}
        self.totals = {index: self.totals[index] for index in self.buckets}
        self.changed &= self.buckets.keys()
        if self.final is not None:
            self.final.keep(first, last)

    def redraw(self, width: int) -> bool:
        """Fills the buckets again after rows were removed. Returns whether a bucket has become empty."""
        assert self.final is not None
        before, unsent = self.buckets, self.changed
        self.fill_from(self.final, width)
        for time, value in self.rows.values():
            if (index := int(time // width)) in before:  # or it has left the period
                self.add(index, time, value)
                self.count(index, value)
        self.changed = {index for index in self.buckets if index in unsent or self.buckets[index] != before.get(index)}
        self.is_stale = False
        return not before.keys() <= self.buckets.keys()
