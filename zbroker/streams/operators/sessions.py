"""Aggregation in sessions. Each record opens a session, which absorbs the open sessions that it overlaps.

A key's newest sessions are one value, since nearly every record belongs to one of them. Older ones that are still
open have a value each, so that a record costs the same however many there are.

============================ ================================================
key in the store             value
============================ ================================================
`k` key                      [start, end, accumulators] of the newest sessions
`s` length of key, key, end  the same of a session before all of those
`t` closing time, key        True
`e` key                      the end of the last closed session
`x` time, key                True: that end is not needed any more
============================ ================================================
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, EventsFailed, Origin
from zbroker.streams.operators.aggregation import Window, WindowAggregation
from zbroker.streams.operators.base import Context, KeyedOperator
from zbroker.streams.operators.columns import Accumulators
from zbroker.streams.state_store import LocalStore, Series, StateStore
from zbroker.streams.windows import SessionWindows

NEWEST_MAX = 4
Session = list[Any]
_end = itemgetter(1)


class SessionAggregation(WindowAggregation):
    """The sessions of a key never overlap, and each is at least as long as the gap."""

    def __init__(
        self,
        aggregates: dict[str, Aggregate],
        windows: SessionWindows,
        late: str | None,
        changes: bool,
        stamps_start: bool,
    ) -> None:
        super().__init__(aggregates, windows.grace, late, changes, stamps_start)
        self._gap = windows.gap

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self._older = Series(self.store, prefix + b"s")

    def process(self, events: Events, _side: int) -> None:
        self._load(events)
        late = []
        columns = [column.items for column in self._aggregates.columns(events)]
        rows = zip(events.keys, events.times, self._watermarks(events), *columns, strict=True)
        for index, (key, time, watermark, *items) in enumerate(rows):
            newest = near = self._newest(key)
            if newest and time < newest[0][0]:  # a record overlaps at most two sessions
                near = [session for _, session in self._older.between(key, time + 1, END_OF_TIME, 2)] + newest
            open_after, end = max(time, watermark - self.grace), time + self._gap
            absorbed = [session for session in near if session[1] > open_after and session[0] < end]
            is_inside = bool(absorbed) and absorbed[0][0] <= time
            if (
                time < open_after
                and not is_inside
                and (end <= open_after or time < self._closed_until(key, near, open_after))
            ):
                late.append(index)
                continue
            kept = self._combine([session[2] for session in absorbed], items, events.origins[index])
            session = [min(time, absorbed[0][0]), max(end, absorbed[-1][1]), kept] if absorbed else [time, end, kept]
            self._replace(key, newest, absorbed, session)
        self.context.report_late(events.take(late), self._late)

    def _newest(self, key: bytes) -> list[Session]:
        """A key's newest sessions, in order. Earlier versions kept all of them in this list, in any order."""
        sessions: list[Session] = self.store.get(self.prefix + b"k" + key) or []
        if len(sessions) > 1:
            sessions.sort(key=_end)
            for session in sessions[:-NEWEST_MAX]:
                self._older.put(key, session[1], session)
            del sessions[:-NEWEST_MAX]
        return sessions

    def _closed_until(self, key: bytes, sessions: list[Session], open_after: int) -> int:
        """The end of a key's last closed session. An earlier record would make a session that overlaps it."""
        ends = [session[1] for session in sessions if session[1] <= open_after]
        return max([self.store.get(self.prefix + b"e" + key) or 0, *ends])

    def _combine(self, sessions: list[Accumulators], items: list[Any], origin: Origin) -> Accumulators:
        kept, *others = sessions or [self._aggregates.initial()]
        for slot, (aggregate, item) in enumerate(zip(self._aggregates.all, items, strict=True)):
            merge = self._sets.merge if aggregate.is_set else aggregate.merge
            try:
                if item is not None:
                    kept[slot] = aggregate.add(kept[slot], item)
                for other in others:
                    assert merge is not None
                    kept[slot] = merge(kept[slot], other[slot])
            except Exception as error:
                raise EventsFailed({origin: aggregate.explain(item, error)}) from error
        for other in others:
            self._unsettled.pop(id(other), None)
        self._touch([kept])
        return kept

    def _replace(self, key: bytes, newest: list[Session], absorbed: list[Session], session: Session) -> None:
        is_older = bool(newest) and session[1] <= newest[0][0]
        for _, end, _ in absorbed:
            self._remove(key, newest, end)
            scheduled = self.index.key(end + self.grace, key)
            self.store.put(scheduled, None)
            self._changed.pop(scheduled, None)
        if is_older:
            self._older.put(key, session[1], session)
        else:
            insort(newest, session, key=_end)
            self.store.values[self.prefix + b"k" + key] = newest
        scheduled = self.index.key(session[1] + self.grace, key)
        self.store.insert(scheduled, True)
        self._changed[scheduled] = None

    def _remove(self, key: bytes, newest: list[Session], end: int) -> None:
        if newest and end >= newest[0][1]:
            newest[:] = [session for session in newest if session[1] != end]
        else:
            self._older.put(key, end, None)

    def _windows_at(self, scheduled: list[bytes]) -> list[Window]:
        windows: list[Window] = []
        entries = list(map(self.index.split, scheduled))
        self.store.load(self.prefix + b"k" + key for _, key in entries)
        for closes, key in entries:
            end = closes - self.grace
            found = [session for session in self._newest(key) if session[1] == end]
            start, _, kept = found[0] if found else self.store.get(self._older.key(key, end))
            windows.append((key, start, end, kept))
        return windows

    def _close(self, windows: list[Window]) -> None:
        for key, _, end, kept in windows:
            newest = self._newest(key)
            self._remove(key, newest, end)
            self.store.values[self.prefix + b"k" + key] = newest or None
            assert not isinstance(kept, Exception)
            self._forget(kept)
            if end + self.grace + self._gap > self.watermark:
                self.store.put(self.prefix + b"e" + key, end)
                self.store.put(self.expiry.key(end + self.grace + self._gap, key), True)

    def _expire(self, entries: list[tuple[int, bytes]]) -> None:
        for time, key in entries:
            if self.store.get(self.prefix + b"e" + key) == time - self._gap - self.grace:
                self.store.put(self.prefix + b"e" + key, None)

    def entries(self, local: LocalStore, prefix: bytes, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        older = Series(StateStore(local, 0), prefix + b"s")
        for owner, newest in KeyedOperator.entries(self, local, prefix, key):
            sessions = [session for _, session in older.between(owner, NO_TIME, END_OF_TIME)] + sorted(newest, key=_end)
            yield owner, [self._aggregates.result(kept) | {"start": start, "end": end} for start, end, kept in sessions]
