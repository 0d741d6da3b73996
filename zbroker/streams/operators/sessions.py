"""Aggregates each key's records in sessions, which are periods of activity without a pause of `gap` or longer.

Each record opens a session from its time until `gap` later, which *absorbs* the key's sessions that it overlaps. With a
gap of 30 minutes, records of 10:00 and 10:50 make the sessions 10:00-10:30 and 10:50-11:20. A record of 10:25 overlaps
both, and they become one session, 10:00-11:20. A session closes and gives its result when the watermark has passed its
end by the grace.

A key's newest open sessions are stored as one value, since nearly every record belongs to one of them. Older sessions
that are still open have a value each, so that a record costs the same however many there are.

With a history (`row_history`), a closed session stays in the store, and a delayed record can absorb it too. The new
session may have other bounds, so its result must say which earlier results it replaces. For that, a session
`[start, end, accumulators]` gets a fourth item: the bounds of the results that have been given for its records. An open
session has that item too if its changes are emitted as rows. A delayed record is late if it might belong to a session
that has been deleted.

What always holds: the sessions of a key never overlap, and each is at least as long as the gap. So a record overlaps at
most two, and a key and an end identify a session. Each open session has one `t` row.

============================ ==========================================================================
key in the store             value
============================ ==========================================================================
`k` key                      [start, end, accumulators] of the newest open sessions
`s` length of key, key, end  the same of an open session before all of those
`d` length of key, key, end  the same of a closed session
`t` closing time, key        True
`e` key                      a record before this time may belong to a session that has gone
`x` time, key                no record that is on time can reach a closed session now (`row_history`)
============================ ==========================================================================
"""

from __future__ import annotations

import contextlib
from bisect import insort
from collections.abc import Iterator
from operator import itemgetter
from typing import Any

from zbroker.errors import SerializationError
from zbroker.streams.aggregates import Aggregate
from zbroker.streams.codec import new_packer
from zbroker.streams.events import END_OF_TIME, NO_TIME, Bounds, Events, EventsFailed, Origin
from zbroker.streams.operators.aggregation import Window, WindowAggregation
from zbroker.streams.operators.base import Context, KeyedOperator, Links, StepPlan
from zbroker.streams.operators.blocks import ROW_BYTES
from zbroker.streams.operators.columns import Accumulators
from zbroker.streams.operators.future import BEYOND_FUTURE, FUTURE_ROWS
from zbroker.streams.operators.key_clocks import is_unset
from zbroker.streams.operators.key_rows import SHARED, KeyRows, key_after, key_with_length
from zbroker.streams.operators.row_history import Entry, RowHistoryOperator, uncount_entry
from zbroker.streams.state_store import LocalStore, Series, StateStore
from zbroker.streams.windows import SessionWindows

NEWEST_MAX = 4
"""So many open sessions stay in a key's `k` row. More would save lookups, but each record writes the whole row."""
Session = list[Any]
GIVEN = 3
"""The index of a session's fourth item."""
_end = itemgetter(1)


class SessionAggregation(RowHistoryOperator, WindowAggregation):
    """The session windows of one step in one task."""

    def __init__(
        self,
        aggregates: dict[str, Aggregate],
        windows: SessionWindows,
        late: str | None,
        changes: bool,
        stamps_start: bool,
        plan: StepPlan,
    ) -> None:
        super().__init__(aggregates, late, changes, stamps_start, plan)
        self._gap = windows.gap

    def key_rows(self) -> KeyRows:
        def drop_all(store: StateStore, prefix: bytes, sessions: list[Session]) -> None:
            for session in sessions:
                self._drop_sets(store, prefix, session[2])

        single = key_with_length(lambda store, prefix, session: drop_all(store, prefix, [session]))
        own = {b"k": key_after(0, drop_all), b"s": single, b"d": single, b"t": key_after(8), b"e": key_after(0)}
        history = {b"x": key_after(8, uncount_entry("size")), b"w": key_after(8, uncount_entry("edges_size"))}
        return self._common_rows() | FUTURE_ROWS | own | history | {b"h": SHARED, b"W": SHARED}

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self._older = Series(self.store, prefix + b"s")
        self._closed = Series(self.store, prefix + b"d")
        self._pack = new_packer()
        self._lifetime = self.grace + self._gap
        """The ms from a session's end until no record that is on time can overlap it."""
        self._given: dict[tuple[bytes, int], list[Bounds]] = {}
        """The fourth items of the sessions that give results in this transaction, by key and end."""

    @property
    def takes_any_since(self) -> int | None:
        return max(NO_TIME, self._totals.horizon - self._lifetime) if self.has_history else None

    def process(self, events: Events, _side: int) -> None:
        self._load(events)
        late, too_many = [], []
        columns = [column.items for column in self.aggregates.columns(events, self.context.warn_for_pipeline)]
        rows = zip(events.keys, events.times, self._watermarks(events), *columns, strict=True)
        last_closed = self._totals.latest - self._lifetime if self.has_history else NO_TIME
        for index, (key, time, watermark, *items) in enumerate(rows):
            newest = near = self._newest(key)
            if newest and time < newest[0][0]:  # a record overlaps at most two sessions
                near = [session for _, session in self._older.between(key, time + 1, END_OF_TIME, 2)] + newest
            passed, end = watermark - self.grace, time + self._gap
            open_after = time if self.has_history or time > passed else passed
            absorbed = still_open = [session for session in near if session[1] > open_after and session[0] < end]
            closed = self._closed_between(key, time, end) if time < last_closed else None
            if closed:
                absorbed = sorted(still_open + closed, key=_end)
            if time < passed and self._is_late(key, time, watermark, absorbed, near):
                late.append(index)
                continue
            is_new_ahead = not absorbed and events.is_future(index)
            if is_new_ahead and not self._future.admit(key, [time], events.origins[index].append_time):
                too_many.append(index)
                continue
            kept = self._combine([session[2] for session in absorbed], items, events.origins[index])
            session = [min(time, absorbed[0][0]), max(end, absorbed[-1][1]), kept] if absorbed else [time, end, kept]
            for former in absorbed:
                if len(former) > GIVEN:
                    _inherit(session, former[GIVEN])
            if closed:
                self._reopen(key, closed)
            self._replace(key, newest, still_open, session)
        self.context.report_late(events.take(late), self._late, self._why_late)
        self.context.report_late(events.take(too_many), self._late, BEYOND_FUTURE)

    def _closed_between(self, key: bytes, start: int, end: int) -> list[Session]:
        """Returns a key's closed sessions that overlap the time of one gap."""
        return [session for _, session in self._closed.between(key, start + 1, END_OF_TIME, 2) if session[0] < end]

    def _reopen(self, key: bytes, closed: list[Session]) -> None:
        for session in closed:
            self._closed.put(key, session[1], None)
        self._remove_entries([(session[1] + self._lifetime, key) for session in closed])

    def _is_late(self, key: bytes, time: int, watermark: int, absorbed: list[Session], near: list[Session]) -> bool:
        """Returns whether to refuse a record that the watermark has passed. `near` has the open sessions around it."""
        if is_unset(time, watermark):
            return True
        if absorbed and absorbed[0][0] <= time:
            return False
        if time < (self.store.get(self.prefix + b"e" + key) or 0):
            return True
        if self.has_history:
            return time + self._lifetime < self._gone_until
        passed, end = watermark - self.grace, time + self._gap
        if end <= passed or any(time < session[1] <= passed for session in near):
            return True
        return bool(self._totals.size and self._closed_between(key, time, end))  # from an earlier program's history

    def _newest(self, key: bytes) -> list[Session]:
        """A key's newest sessions, in order. Earlier versions kept all of them in this list, in any order."""
        sessions: list[Session] = self.store.get(self.prefix + b"k" + key) or []
        if len(sessions) > 1:
            sessions.sort(key=_end)
            for session in sessions[:-NEWEST_MAX]:
                self._older.put(key, session[1], session)
            del sessions[:-NEWEST_MAX]
        return sessions

    def _combine(self, sessions: list[Accumulators], items: list[Any], origin: Origin) -> Accumulators:
        kept, *others = sessions or [self.aggregates.initial()]
        for slot, (aggregate, item) in enumerate(zip(self.aggregates.all, items, strict=True)):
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
        for end in map(_end, absorbed):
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
            session = found[0] if found else self.store.get(self._older.key(key, end))
            if self.plan.replaces_updates and len(session) == GIVEN:
                session.append([])
            start, _, kept, *given = session
            self._given[key, end] = given[0] if given else []
            windows.append((key, start, end, kept))
        return windows

    def _results_of(self, windows: list[Window]) -> Events:
        """Returns the results of sessions. A later aggregate first gets the withdrawals of their predecessors."""
        if self._changes and not self.plan.replaces_updates:
            return super()._results_of(windows)
        if not self.plan.is_shown:
            self._withdraw_predecessors(windows)
            return super()._results_of(windows)
        results = super()._results_of(windows)
        rows = zip(results.keys, results.values, strict=True)
        results.replaces = [self._given[key, value["end"]] for key, value in rows]
        return results

    @property
    def _may_correct(self) -> bool:
        return self.has_history and not self.plan.is_shown

    def _withdraw_predecessors(self, windows: list[Window]) -> None:
        withdrawals = Events()
        for key, start, end, _ in windows:
            given = self._given[key, end]
            for former_start, former_end in given:
                self._append_withdrawal(withdrawals, key, former_start, former_end)
                self._withdrawn.add(self._name(key, start))
            given[:] = [[start, end]]
        self.emit(withdrawals)

    def _close(self, windows: list[Window]) -> None:
        if self.has_history:
            self.store.load(self._closed.key(key, end) for key, _, end, _ in windows)
            # The end of the input may have closed a session with the same end, before the step had a history.
            self._remove_entries([(end + self._lifetime, key) for key, _, end, _ in windows])
        for key, start, end, kept in windows:
            newest = self._newest(key)
            self._remove(key, newest, end)
            self.store.values[self.prefix + b"k" + key] = newest or None
            assert not isinstance(kept, Exception)
            if self.has_history:
                session = [start, end, kept, self._given[key, end]]
                self._closed.put(key, end, session)
                self._add_entry(end + self._lifetime, key, self._size_of(session))
                continue
            self._forget(kept)
            if end + self._lifetime > self.watermark:
                self.store.put(self.prefix + b"e" + key, end)
                if not self.store.get(self.expiry.key(end + self._lifetime, key)):
                    self._add_entry(end + self._lifetime, key, 0)
        self._given.clear()

    def _size_of(self, session: Session) -> int:
        """Returns the bytes of a session, with the rows of its large sets."""
        kept = session[2]
        size = sum(ROW_BYTES * kept[slot][1] for slot in self._set_slots if type(kept[slot]) is list)
        with contextlib.suppress(SerializationError, ValueError):  # the commit fails too, and finds the record to blame
            size += len(self._pack(session))
        return size

    def _move_edges(self, leaving: list[Entry], limit: int) -> list[Entry]:
        """Moves the edges. A key's edge is the newest of its sessions that have left the budget."""
        ends = {key: time - self._lifetime for time, key in leaving}
        passed: list[Entry] = []
        for key, end in ends.items():
            if len(passed) < limit and (earlier := self._closed.between(key, NO_TIME, end, limit - len(passed))):
                passed += [(earlier_end + self._lifetime, key) for earlier_end, _ in earlier]
                edge = self.prefix + b"e" + key
                self.store.put(edge, max(self.store.get(edge) or 0, earlier[-1][0]))
        return passed

    def _expire(self, entries: list[Entry]) -> None:
        self.store.load(self.prefix + b"e" + key for _, key in entries)
        reached = self._gone_until - self._lifetime
        for _, key in entries:
            if (self.store.values[self.prefix + b"e" + key] or 0) <= reached:
                self.store.values[self.prefix + b"e" + key] = None
        if self._totals.size or self._totals.edges_size:
            self._delete_closed([(key, time - self._lifetime) for time, key in entries])

    def _delete_closed(self, ends: list[tuple[bytes, int]]) -> None:
        self.store.load(self._closed.key(key, end) for key, end in ends)
        for key, end in ends:
            if session := self.store.values[self._closed.key(key, end)]:
                self._forget(session[2])
                self._closed.put(key, end, None)

    def entries(self, local: LocalStore, prefix: bytes, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        older = Series(StateStore(local, 0), prefix + b"s")
        for owner, newest in KeyedOperator.entries(self, local, prefix, key):
            sessions = [session for _, session in older.between(owner, NO_TIME, END_OF_TIME)] + sorted(newest, key=_end)
            yield owner, [self.aggregates.result(one[2]) | {"start": one[0], "end": one[1]} for one in sessions]


def _inherit(session: Session, given: list[Bounds]) -> None:
    """Adds the results of an absorbed session to those that a session has to replace."""
    if len(session) == GIVEN:
        session.append(given)
        return
    shorter, longer = sorted((session[GIVEN], given), key=len)  # a backlog may merge thousands of sessions
    longer.extend(shorter)
    session[GIVEN] = longer
