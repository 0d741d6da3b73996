"""Aggregation by key: without a window, in time windows, and in sessions.

========== ============================== ===========================================
operator   key in the store               value
========== ============================== ===========================================
running    `k` key                        the accumulators
windowed   `t` closing time, start, key   the accumulators
session    `k` key                        [start, end, accumulators] of each session
           `t` closing time, key          True
           `e` key                        the end of the last closed session
           `x` time, key                  True: that end is not needed any more
========== ============================== ===========================================
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.codec import unpack
from zbroker.streams.events import Events, EventsFailed, Origin, apply
from zbroker.streams.functions import Function
from zbroker.streams.operators.base import KeyedOperator, require_keys
from zbroker.streams.state_store import LocalStore, time_at, time_bytes
from zbroker.streams.windows import CalendarWindows, FixedWindows, SessionWindows

Accumulators = list[Any]
"""One accumulator for each aggregate."""


class Aggregation(KeyedOperator):
    """What the three kinds share."""

    def __init__(self, aggregates: dict[str, Aggregate]) -> None:
        self._names = list(aggregates)
        self._aggregates = list(aggregates.values())
        self._getters = [aggregate.get and Function(aggregate.get) for aggregate in self._aggregates]

    def _initial(self) -> Accumulators:
        return [aggregate.initial() for aggregate in self._aggregates]

    def _items(self, events: Events) -> list[list[Any]]:
        """For each aggregate, the item of each event."""
        columns = []
        for aggregate, get in zip(self._aggregates, self._getters, strict=True):
            items = (
                get.read_field(events) or apply(get.call, get.arguments(events), events.origins)
                if get
                else [1] * len(events)
            )
            if aggregate.timed:
                items = [None if item is None else [time, item] for time, item in zip(events.times, items, strict=True)]
            columns.append(items)
        return columns

    def _add(self, keys: list[bytes], events: Events) -> None:
        """Adds each event to the accumulators under its key of the store, which is loaded."""
        values = self.store.values
        targets = []
        for key in keys:
            kept = values[key]
            if kept is None:
                kept = values[key] = self._initial()
            targets.append(kept)
        for slot, items in enumerate(self._items(events)):
            add = self._aggregates[slot].add
            for kept, item, origin in zip(targets, items, events.origins, strict=True):
                if item is not None:
                    try:
                        kept[slot] = add(kept[slot], item)
                    except Exception as error:
                        raise EventsFailed({origin: error}) from error

    def _result(self, kept: Accumulators) -> dict[str, Any]:
        return {
            name: aggregate.result(item)
            for name, aggregate, item in zip(self._names, self._aggregates, kept, strict=True)
        }

    def _append_result(self, results: Events, key: bytes, kept: Accumulators, time: int, **window: int) -> None:
        origin = Origin("aggregate", -1, -1, time, key)
        if self.context.admit(origin, kept):
            try:
                results.append(key, self._result(kept) | window, time, origin)
            except Exception as error:
                raise EventsFailed({origin: error}) from error


class RunningAggregation(Aggregation):
    """Aggregates all records of a key, and emits the result once for each commit that changes it."""

    def __init__(self, aggregates: dict[str, Aggregate]) -> None:
        super().__init__(aggregates)
        self._changed: dict[bytes, int] = {}
        """The time of each key's last record in this transaction."""

    def process(self, events: Events, _side: int) -> None:
        self._add(self._load(events), events)
        self._changed.update(zip(events.keys, events.times, strict=True))

    def advance(self, _until: int, _limit: int) -> int:
        results = Events(isolated=True)
        for key, time in self._changed.items():
            self._append_result(results, key, self.store.values[self.prefix + b"k" + key], time)
        self._changed.clear()
        self.emit(results)
        return 0

    def _show(self, value: Any) -> Any:
        return self._result(value)


class WindowAggregation(Aggregation):
    """What time windows and sessions share. With `changes`, every change is emitted in place of the final result."""

    def __init__(self, aggregates: dict[str, Aggregate], grace: int, late: str | None, changes: bool) -> None:
        super().__init__(aggregates)
        self.delay = self._grace = grace
        self._late = late
        self._changes = changes
        self._changed: dict[bytes, None] = {}
        """The windows that this transaction has changed, by their keys in the index."""

    def advance(self, until: int, limit: int) -> int:
        due = self.index.take_due(until, limit)
        results = Events(isolated=True)
        for stored in self._changed if self._changes else due:
            key, start, end, kept = self._window(stored)
            # The last minute of an hour ends at the full hour, and still belongs to that hour.
            time = end - 1 if self.feeds_window else end
            self._append_result(results, key, kept, time, start=start, end=end)
        self._changed.clear()
        self._close(due)
        self.emit(results)
        return len(due) + self._clean_up(limit - len(due))

    def _window(self, stored: bytes) -> tuple[bytes, int, int, Accumulators]:
        """Key, start, end and accumulators of a window in the index."""
        raise NotImplementedError

    def _close(self, due: list[bytes]) -> None:
        self.store.values.update(dict.fromkeys(due))


class TimeWindowAggregation(WindowAggregation):
    """Aggregates in tumbling, hopping or calendar windows."""

    def __init__(
        self, aggregates: dict[str, Aggregate], windows: FixedWindows | CalendarWindows, late: str | None, changes: bool
    ) -> None:
        super().__init__(aggregates, windows.grace, late, changes)
        self._windows = windows

    def process(self, events: Events, _side: int) -> None:
        require_keys(events)
        keys, indexes = [], []
        late: dict[int, None] = {}
        pane_start = pane_end = 0
        windows: list[tuple[int, bytes]] = []
        for index, (key, time, watermark) in enumerate(
            zip(events.keys, events.times, self._watermarks(events), strict=True)
        ):
            if not pane_start <= time < pane_end:
                pane_start, pane_end, bounds = self._windows.pane(time)
                windows = [
                    (end + self._grace, self.index.key(end + self._grace, time_bytes(start))) for start, end in bounds
                ]
            for closes, window in windows:
                if closes > watermark:
                    keys.append(window + key)
                    indexes.append(index)
                else:
                    late[index] = None
        self.context.report_late(events.take(list(late)), self._late)
        self.store.load(keys)
        self._add(keys, events.take(indexes) if late or len(keys) > len(events) else events)
        if self._changes:
            self._changed.update(dict.fromkeys(keys))

    def _window(self, stored: bytes) -> tuple[bytes, int, int, Accumulators]:
        closes, rest = self.index.split(stored)
        return rest[8:], time_at(rest, 0), closes - self._grace, self.store.values[stored]

    def _close(self, due: list[bytes]) -> None:
        super()._close(due)
        if due:  # a window that the end of the input has closed stays closed in the next run
            self.watermark = max(self.watermark, self.index.split(due[-1])[0])

    def entries(self, local: LocalStore, prefix: bytes, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        at = len(prefix) + 1
        found: dict[bytes, list[Any]] = {}
        for stored, value in local.scan(prefix + b"t", prefix + b"u").items():
            if key in (None, stored[at + 16 :]):
                window = {"start": time_at(stored, at + 8), "end": time_at(stored, at) - self._grace}
                found.setdefault(stored[at + 16 :], []).append(self._result(unpack(value)) | window)
        yield from found.items()


class SessionAggregation(WindowAggregation):
    """Aggregates in sessions. Each record opens a session, which absorbs the open sessions that it overlaps."""

    def __init__(
        self, aggregates: dict[str, Aggregate], windows: SessionWindows, late: str | None, changes: bool
    ) -> None:
        super().__init__(aggregates, windows.grace, late, changes)
        self._gap = windows.gap

    def process(self, events: Events, _side: int) -> None:
        values, late = self.store.values, []
        rows = zip(self._load(events), events.times, self._watermarks(events), *self._items(events), strict=True)
        for index, (stored, time, watermark, *items) in enumerate(rows):
            sessions = values[stored] or []
            open_after, end = max(time, watermark - self._grace), time + self._gap
            absorbed = sorted(session for session in sessions if session[1] > open_after and session[0] < end)
            is_inside = bool(absorbed) and absorbed[0][0] <= time
            if (
                time < open_after
                and not is_inside
                and (end <= open_after or time < self._closed_until(events.keys[index], sessions, open_after))
            ):
                late.append(index)
                continue
            try:
                kept = self._combine([session[2] for session in absorbed], items)
            except Exception as error:
                raise EventsFailed({events.origins[index]: error}) from error
            ends = [session[1] for session in absorbed]
            session: list[Any] = [min([time, *(session[0] for session in absorbed)]), max([end, *ends]), kept]
            values[stored] = [*(session for session in sessions if session[1] not in ends), session]
            self._reschedule(events.keys[index], ends, session[1])
        self.context.report_late(events.take(late), self._late)

    def _closed_until(self, key: bytes, sessions: list[Any], open_after: int) -> int:
        """The end of a key's last closed session. An earlier record would make a session that overlaps it."""
        return max(
            [
                self.store.get(self.prefix + b"e" + key) or 0,
                *(session[1] for session in sessions if session[1] <= open_after),
            ]
        )

    def _combine(self, sessions: list[Accumulators], items: list[Any]) -> Accumulators:
        kept, *others = sessions or [self._initial()]
        for slot, (aggregate, item) in enumerate(zip(self._aggregates, items, strict=True)):
            if item is not None:
                kept[slot] = aggregate.add(kept[slot], item)
            for other in others:
                assert aggregate.merge is not None
                kept[slot] = aggregate.merge(kept[slot], other[slot])
        return kept

    def _reschedule(self, key: bytes, old_ends: list[int], end: int) -> None:
        for old_end in old_ends:
            stored = self.index.key(old_end + self._grace, key)
            self.store.put(stored, None)
            self._changed.pop(stored, None)
        stored = self.index.key(end + self._grace, key)
        self.store.insert(stored, True)
        self._changed[stored] = None

    def _window(self, stored: bytes) -> tuple[bytes, int, int, Accumulators]:
        closes, key = self.index.split(stored)
        start, end, kept = next(
            session for session in self.store.get(self.prefix + b"k" + key) if session[1] + self._grace == closes
        )
        return key, start, end, kept

    def _close(self, due: list[bytes]) -> None:
        super()._close(due)
        for closes, key in map(self.index.split, due):
            stored = self.prefix + b"k" + key
            self.store.put(
                stored, [session for session in self.store.get(stored) if session[1] + self._grace != closes] or None
            )
            if closes + self._gap > self.watermark:
                self.store.put(self.prefix + b"e" + key, closes - self._grace)
                self.store.put(self.expiry.key(closes + self._gap, key), True)

    def _expire(self, entries: list[tuple[int, bytes]]) -> None:
        for time, key in entries:
            if self.store.get(self.prefix + b"e" + key) == time - self._gap - self._grace:
                self.store.put(self.prefix + b"e" + key, None)

    def _show(self, value: Any) -> Any:
        return [self._result(kept) | {"start": start, "end": end} for start, end, kept in sorted(value)]
