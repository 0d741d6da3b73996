"""Aggregation by key: what all kinds share, and the one without a window, whose `k` keys have the accumulators."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise, repeat
from typing import Any

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, EventsFailed, Origin
from zbroker.streams.operators.base import Context, KeyedOperator
from zbroker.streams.operators.columns import Accumulators, Aggregates, Column
from zbroker.streams.operators.distinct_sets import DistinctSets
from zbroker.streams.operators.lifetimes import Lifetimes
from zbroker.streams.operators.members import Members, split_by_names
from zbroker.streams.operators.waiting_room import WaitingRoom
from zbroker.streams.state_store import LocalStore, StateStore, time_bytes


class Aggregation(KeyedOperator):
    """What all kinds share."""

    def __init__(self, aggregates: dict[str, Aggregate]) -> None:
        self._aggregates = Aggregates(aggregates)
        self._set_slots = [slot for slot, aggregate in enumerate(aggregates.values()) if aggregate.is_set]
        self._unsettled: dict[int, Accumulators] = {}
        """By their ids, the accumulators with sets that this transaction has changed."""
        self._added = 0

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self._sets = DistinctSets(self.store, prefix)
        self._members = Members(self.store, prefix, self._aggregates)

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or self._sets.has_garbage

    @property
    def _has_expired_state(self) -> bool:
        return super()._has_expired_state or self._members.expiry.earliest + self.lateness <= self.watermark

    def _add(self, keys: list[bytes], columns: list[Column], origins: list[Origin]) -> None:
        """Adds each event to the accumulators under its key of the store, which is loaded."""
        values = self.store.values
        targets = [values[key] or self._begin(key) for key in keys]
        self._aggregates.add(targets, columns, origins)
        self._touch(targets)

    def _begin(self, key: bytes) -> Accumulators:
        kept = self.store.values[key] = self._aggregates.initial()
        return kept

    def _split(self, events: Events) -> tuple[Events, Events]:
        """Returns the events that are final, and the events that are to be members."""
        return split_by_names(events)

    def _touch(self, targets: list[Accumulators]) -> None:
        if self._set_slots:
            self._unsettled.update(zip(map(id, targets), targets, strict=True))
            self._added += len(targets) * len(self._set_slots)

    def _settle(self, targets: Iterable[Accumulators] | None = None) -> None:
        """Makes accumulators ready for their results; all of them if none are given."""
        sets = [kept[slot] for kept in targets or self._unsettled.values() for slot in self._set_slots]
        self._sets.settle(sets, self._added)
        if targets is None:
            self._unsettled, self._added = {}, 0

    def _forget(self, kept: Accumulators) -> None:
        self._unsettled.pop(id(kept), None)
        for slot in self._set_slots:
            self._sets.drop(kept[slot])

    def _append_result(
        self, results: Events, origin: Origin, kept: Accumulators | Exception, window: dict[str, int]
    ) -> None:
        if self.context.admit(origin, None if isinstance(kept, Exception) else kept):
            try:
                if isinstance(kept, Exception):
                    raise kept
                results.append(origin.key, self._aggregates.result(kept) | window, origin.timestamp, origin)
            except Exception as error:
                raise EventsFailed({origin: error}) from error


class RunningAggregation(Aggregation):
    """Aggregates all records of a key, and emits the result once for each commit that changes it.

    A result that may be corrected for `lateness` is a member for so long, and is then added to the accumulators.
    """

    def __init__(self, aggregates: dict[str, Aggregate], ttl: int | None, lateness: int) -> None:
        super().__init__(aggregates)
        self._ttl = ttl
        self.can_follow_keys = ttl is None
        self.lateness = lateness
        self._changed: dict[bytes, int] = {}
        """The time of each key's last record in this transaction."""
        self._origins: dict[bytes, Origin] = {}
        """The origins of the same records, if they may be results of windows."""
        self._results = Events(isolated=True)

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self._lifetimes = Lifetimes(self.store, prefix, self._ttl)
        self._waiting = WaitingRoom(self, self._lifetimes)

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or self._lifetimes.is_behind(self.watermark) or self._waiting.is_behind(until)

    @property
    def _takes_corrections(self) -> bool:
        return self.lateness > 0

    def process(self, events: Events, _side: int) -> None:
        if self._takes_corrections:
            events, named = self._split(events)
            self._take_members(named)
        self._take(*self._waiting.enter(events))

    def _take_members(self, events: Events) -> None:
        if not events.values:
            return
        for stored in self._load(events):
            self.store.values[stored] = self.store.values[stored] or self._aggregates.initial()
        self._members.add(events, [time + 1 for time in events.times])
        self._note_changes(events)

    def withdraw(self, events: Events, _side: int) -> None:
        names = [origin.result for origin in events.origins]
        removed = map(self._members.remove, events.keys, events.times, names)
        events = events.take([index for index, was_member in enumerate(removed) if was_member])
        self._load(events)
        self._note_changes(events)

    def _note_changes(self, events: Events) -> None:
        self._changed.update(zip(events.keys, events.times, strict=True))
        if self.follows_window:
            self._origins.update(zip(events.keys, events.origins, strict=True))

    def _take(self, events: Events, moments: list[int]) -> None:
        if not events.values:
            return
        keys = self._load(events)
        expired = self._lifetimes.renew(events.keys, moments)
        for number, (first, end) in enumerate(pairwise([0, *expired, len(events)])):
            if number:
                self._start_anew(events.keys[first], keys[first])
            part = events.slice(first, end)
            self._add(keys[first:end], self._aggregates.columns(part), part.origins)
            self._note_changes(part)

    def _start_anew(self, key: bytes, stored: bytes) -> None:
        if (kept := self.store.values[stored]) is None:
            return
        if key in self._changed:
            self._settle([kept])
            self._append_result(self._results, self._origin(key, self._changed.pop(key)), kept, {})
        self._forget(kept)
        self.store.values[stored] = None

    def _origin(self, key: bytes, time: int) -> Origin:
        if self.follows_window:
            last = self._origins[key]
            return Origin("aggregate", -1, -1, time, key, ends_window=last.ends_window, stamp=last.stamp)
        return Origin("aggregate", -1, -1, time, key)

    def _add_final_members(self, limit: int) -> int:
        """Moves up to so many members that can no longer be corrected into the accumulators. Returns how many."""
        expired = self._members.expire(self.watermark - self.lateness, limit)
        for key, time, members in expired:
            origin = Origin("aggregate", -1, -1, time, key, number=-1)
            kept = self.store.get(self.prefix + b"k" + key)
            if kept is not None and self.context.admit(origin, None):
                try:
                    self._members.add_to(kept, members)
                except Exception as error:
                    raise EventsFailed({origin: error}) from error
                self._touch([kept])
        return len(expired)

    def advance(self, until: int, limit: int) -> int:
        events, moments, done = self._waiting.release(until, limit)
        self._take(events, moments)
        done += self._add_final_members(limit - done)
        self._settle()
        results, self._results = self._results, Events(isolated=True)
        has_members = self._members.exist
        for key, time in self._changed.items():
            kept = self.store.values[self.prefix + b"k" + key]
            if has_members:
                kept = self._members.on_top_of(kept, key, NO_TIME, END_OF_TIME)
            self._append_result(results, self._origin(key, time), kept, {})
        self._changed.clear()
        self._origins.clear()
        self.emit(results)
        if not self._waiting.is_behind(until):  # records that still wait may renew their keys
            done += self._lifetimes.clean_up(self.watermark, limit - done, self._forget)
        return done + self._sets.clean_up(limit - done)

    def entries(self, local: LocalStore, prefix: bytes, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        members = Members(StateStore(local, 0), prefix, self._aggregates)
        for owner, kept in super().entries(local, prefix, key):
            whole = members.on_top_of(kept, owner, NO_TIME, END_OF_TIME) if members.exist else kept
            if isinstance(whole, Exception):
                raise whole
            yield owner, self._aggregates.result(whole)


Window = tuple[bytes, int, int, Accumulators | Exception]
"""Key, start, end and accumulators; or the error with which its parts could not be merged."""


class WindowAggregation(Aggregation):
    """What time windows and sessions share. With `changes`, every change is emitted in place of the final result.

    The store has the key `r` while windows are open with `changes`. Its value is the first key of the index whose
    window is from before the program had `changes` and is still to be emitted, or b"" if there is none.
    """

    def __init__(
        self, aggregates: dict[str, Aggregate], grace: int, late: str | None, changes: bool, stamps_start: bool
    ) -> None:
        super().__init__(aggregates)
        self._stamps_start = stamps_start
        self.grace = grace
        self._late = late
        self._changes = changes
        self._changed: dict[bytes, None] = {}
        """The windows that this transaction has changed, by their keys in the index."""

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self._unreported = b""
        if self._reports_open_windows:
            stored = self.store.get(prefix + b"r")
            self._unreported = prefix + b"t" if stored is None else stored

    @property
    def _reports_open_windows(self) -> bool:
        return self._changes and self.index.earliest < END_OF_TIME

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or bool(self._unreported)

    def _report_former(self, limit: int) -> int:
        """Takes up to `limit` windows from before `changes` for changed, as they may get no further record."""
        if not self._unreported:
            return 0
        found = self.store.scan(self._unreported, self.prefix + b"u", limit + 1)
        self._changed.update(dict.fromkeys(found[:limit]))
        self._unreported = found[limit] if len(found) > limit else b""
        return len(found[:limit])

    def advance(self, until: int, limit: int) -> int:
        self._settle()
        reported = self._report_former(limit)
        due = self._take_due(until, limit - reported)
        closing = self._windows_at(due)
        ready = self._to_emit(closing)
        results = self._results_of(self._windows_at(list(self._changed)) if self._changes else ready)
        self._changed.clear()
        self.store.values.update(dict.fromkeys(due))
        self._close(closing)
        self.store.put(self.prefix + b"r", self._unreported if self._reports_open_windows else None)
        self.emit(results)
        done = reported + len(due)
        done += self._clean_up(limit - done)
        return done + self._sets.clean_up(limit - done)

    def _take_due(self, until: int, limit: int) -> list[bytes]:
        """Returns the keys in the index of up to `limit` windows that close now, in order."""
        return self.index.take_due(until, limit)

    def _to_emit(self, windows: list[Window]) -> list[Window]:
        """Returns those of the closing windows that give their results now."""
        return windows

    def _results_of(self, windows: list[Window]) -> Events:
        results = Events(isolated=True)
        lead = self._lead
        ends_window = not lead
        names = self._names(windows)
        for (key, start, end, kept), name in zip(windows, names, strict=False):
            stamp = max(0, start) if self._stamps_start else None  # no record can be from before 1970
            origin = Origin("aggregate", -1, -1, end - lead, key, ends_window=ends_window, result=name, stamp=stamp)
            self._append_result(results, origin, kept, {"start": start, "end": end})
        return results

    @property
    def _lead(self) -> int:
        """The ms by which a result's time is before its window's end. The joins of older state have such times."""
        return 1 if self.feeds_window and self._began_before_corrections else 0

    @property
    def _may_correct(self) -> bool:
        """Whether a later step may get a second version of a result."""
        return self.lateness > 0

    def _names(self, windows: list[Window]) -> Iterable[bytes]:
        """`Origin.result` for each window's result."""
        if self._changes or not self._may_correct:
            return repeat(b"")
        return [key + time_bytes(start) + self.place for key, start, _, _ in windows]

    def _windows_at(self, scheduled: list[bytes]) -> list[Window]:
        """The windows of loaded keys of the index."""
        raise NotImplementedError

    def _close(self, windows: list[Window]) -> None:
        """Deletes what windows have besides their keys in the index."""
        raise NotImplementedError
