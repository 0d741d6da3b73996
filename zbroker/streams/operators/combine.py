"""Aggregates records before they move to the task of their key, as a combiner does in MapReduce.

In `.key(…).window(…).aggregate(…)`, every record would have to go through a repartition topic. This operator runs in
front of that topic, and sends one `Partial` for each key, pane and transaction instead. If a transaction has 1,000
readings of one sensor within one minute, a single record with their count and their sum is sent. The window's operator
merges it into its accumulators, and gives the same result as for the single records.

Nothing is stored: all that a transaction has collected is sent by the end of that transaction.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from functools import partial, reduce
from itertools import count
from typing import Any

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.codec import IMMUTABLE, as_partials, pack
from zbroker.streams.events import Events, Origin
from zbroker.streams.operators.base import Operator, StepPlan
from zbroker.streams.operators.columns import NUMBERS, Aggregates, Column, are_moderate
from zbroker.streams.windows import CalendarWindows, FixedWindows

PARTIALS_MAX = 25_000
"""So many are passed on at once. The task ends a transaction by the size of the output that it sees."""


class Combine(Operator):
    """Collects the fields of a transaction's records, and aggregates each key's at once in `advance`. Has no state.

    Records that are late for any window pass as they are. So do all records of a call to `process` if one has no key,
    or has a field that might not be added or encoded, such as a `Decimal` or an array. The key's task then judges each
    of them. A text in a sum is no such field: `Aggregates.columns` has already made it a number or None.
    """

    def __init__(
        self, aggregates: dict[str, Aggregate], windows: FixedWindows | CalendarWindows, plan: StepPlan
    ) -> None:
        super().__init__(plan)
        self._aggregates = Aggregates(aggregates)
        self._windows = windows
        self._clear()

    def _clear(self) -> None:
        self._rows: dict[int, dict[bytes, list[int]]] = defaultdict(lambda: defaultdict(list))
        """By the pane's start and the key: the indexes of the records in the lists below."""
        self._items: list[list[Any]] = [[] for _ in self._aggregates.all]
        self._times: list[int] = []
        self._origins: list[Origin] = []
        self._late: list[Events] = []

    def process(self, events: Events, _side: int) -> None:
        columns = None if None in events.keys else self._aggregates.columns(events, self.context.warn_for_pipeline)
        if columns is None or not all(map(_is_plain, self._aggregates.all, columns)):
            self._flush()
            self.emit(events)
            return
        self._group(events)
        self._times += events.times
        self._origins += events.origins
        for aggregate, items, column in zip(self._aggregates.all, self._items, columns, strict=True):
            if aggregate.get is not None:
                items += column.items
        if sum(map(len, self._rows.values())) >= PARTIALS_MAX:
            self._flush()

    def _group(self, events: Events) -> None:
        first, grace, times = len(self._times), self._windows.grace, sorted(events.times)
        start, end, _, ends = self._windows.pane(times[0])
        closes, by_key = ends[0] + grace, self._rows[start]
        if times[-1] < end and max(events.watermarks or [0]) < closes:  # the usual case, without a loop in Python
            deque(map(list.append, map(by_key.__getitem__, events.keys), count(first)), maxlen=0)
            return
        late = []
        for row, key, time, watermark in zip(
            count(first), events.keys, events.times, events.watermarks or events.times
        ):
            if not start <= time < end:
                start, end, _, ends = self._windows.pane(time)
                closes, by_key = ends[0] + grace, self._rows[start]
            if watermark < closes:
                by_key[key].append(row)
            else:
                late.append(row - first)
        if late:  # they came after those of their pane that were on time, and `last` can tell
            self._late.append(events.take(late))

    def advance(self, _until: int, _limit: int) -> int:
        self._flush()
        return 0

    def _flush(self) -> None:
        keys = [key for by_key in self._rows.values() for key in by_key]
        groups = [rows for by_key in self._rows.values() for rows in by_key.values()]
        slots = map(partial(_accumulators, groups), self._aggregates.all, self._items)
        values = as_partials(zip(map(len, groups), *slots, strict=True))
        times, origins = [self._times[rows[0]] for rows in groups], [self._origins[rows[0]] for rows in groups]
        late = self._late
        self._clear()
        for events in (Events(keys, values, times, origins), *late):
            self.emit(events)


def _is_plain(aggregate: Aggregate, column: Column) -> bool:
    """Returns whether a column's items can surely be aggregated and encoded, so that no record has to be blamed."""
    if aggregate.get is None:
        return True
    try:
        if not aggregate.timed:
            return column.kinds <= NUMBERS and are_moderate(column.items)
        return column.kinds <= IMMUTABLE and (str not in column.kinds or bool(pack(column.items)))
    except ValueError:  # text that is no Unicode
        return False


def _accumulators(groups: list[list[int]], aggregate: Aggregate, items: list[Any]) -> Sequence[Any]:
    """One aggregate's accumulator for each group of rows."""
    if aggregate.get is None:
        return list(map(len, groups))
    parts = [[items[row] for row in rows] for rows in groups]
    if None in items:
        parts = [[item for item in part if item is not None] for part in parts]
    if aggregate.of_all is not None:
        return list(map(aggregate.of_all, parts))
    return [reduce(aggregate.add, part, aggregate.initial()) for part in parts]
