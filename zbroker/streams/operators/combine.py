"""Partial aggregates in front of a repartition topic: one record for each key, pane and commit."""

from __future__ import annotations

from functools import partial

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.codec import IMMUTABLE, as_partial, new_packer
from zbroker.streams.events import Events, apply
from zbroker.streams.operators.aggregation import NUMBERS, Accumulators, Aggregates, Column
from zbroker.streams.operators.base import Operator
from zbroker.streams.windows import CalendarWindows, FixedWindows

PARTIALS_MAX = 25_000
"""So many are passed on at once. The task ends a transaction by the size of the output that it sees."""


class Combine(Operator):
    """Has no state: all that a transaction has brought is passed on in its `advance`.

    Records that are late for any window, and fields that might not compare with those at the key's task, pass as they
    are. That task then judges each of them.
    """

    def __init__(self, aggregates: dict[str, Aggregate], windows: FixedWindows | CalendarWindows) -> None:
        self._aggregates = Aggregates(aggregates)
        self._windows = windows
        self._panes: dict[int, dict[bytes, Accumulators]] = {}
        """By start and key: the accumulators, the number of records, and time and origin of the first one."""
        self._late: list[Events] = []
        self._size = 0

    def process(self, events: Events, _side: int) -> None:
        columns = None if None in events.keys else self._aggregates.columns(events)
        if columns is None or not all(map(_is_plain, self._aggregates.all, columns)):
            self._flush()
            self.emit(events)
            return
        targets = self._known_targets(events) or self._targets(events)
        self._aggregates.add(targets, columns, events.origins)
        for kept in targets:
            kept[-3] += 1
        if self._size >= PARTIALS_MAX:
            self._flush()

    def _known_targets(self, events: Events) -> list[Accumulators] | None:
        """The usual case, without a loop in Python: one pane, nothing late, and no new key."""
        pane = self._windows.pane(min(events.times))
        closes = pane.starts[0] + pane.size + self._windows.grace
        if max(events.times) >= pane.end or (events.watermarks and max(events.watermarks) >= closes):
            return None
        try:
            return list(map(self._panes[pane.start].__getitem__, events.keys))
        except KeyError:
            return None

    def _targets(self, events: Events) -> list[Accumulators]:
        targets: list[Accumulators] = []
        late = []
        start = end = closes = 0
        by_key: dict[bytes, Accumulators] = {}
        initial = self._aggregates.initial
        for key, time, watermark in zip(events.keys, events.times, events.watermarks or events.times, strict=True):
            if not start <= time < end:
                start, end, starts, size = self._windows.pane(time)
                closes, by_key = starts[0] + size + self._windows.grace, self._panes.setdefault(start, {})
            if closes <= watermark:
                late.append(len(targets))
                kept = [*initial(), 0, time, None]  # is thrown away
            elif key in by_key:
                kept = by_key[key]
            else:
                kept = by_key[key] = [*initial(), 0, time, events.origins[len(targets)]]
                self._size += 1
            targets.append(kept)
        if late:  # they came after those of their pane that were on time, and `last` can tell
            self._late.append(events.take(late))
        return targets

    def advance(self, _until: int, _limit: int) -> int:
        self._flush()
        return 0

    def _flush(self) -> None:
        keys = [key for by_key in self._panes.values() for key in by_key]
        rows = [kept for by_key in self._panes.values() for kept in by_key.values()]
        origins, encode = [kept[-1] for kept in rows], partial(as_partial, new_packer())
        values = apply(lambda kept: encode(kept[-3], kept[:-3]), rows, origins)
        late, self._late, self._panes, self._size = self._late, [], {}, 0
        for events in (Events(keys, values, [kept[-2] for kept in rows], origins), *late):
            self.emit(events)


def _is_plain(aggregate: Aggregate, column: Column) -> bool:
    return column.kinds <= (IMMUTABLE if aggregate.timed else NUMBERS)
