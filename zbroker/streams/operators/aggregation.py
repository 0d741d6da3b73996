"""Aggregation by key: what all kinds share, and the one without a window, whose `k` keys have the accumulators."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise, repeat
from typing import Any

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.codec import unpack
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, EventsFailed, Origin
from zbroker.streams.operators.base import Context, KeyedOperator, require_keys
from zbroker.streams.operators.blocks import ROW_BYTES
from zbroker.streams.operators.columns import Accumulators, Aggregates, Column
from zbroker.streams.operators.distinct_sets import DistinctSets
from zbroker.streams.operators.former_members import FormerMembers
from zbroker.streams.operators.history import NO_BUDGET, Budget, Entry, key_of
from zbroker.streams.operators.lifetimes import Lifetimes
from zbroker.streams.operators.members import BASE, Members, split_by_names
from zbroker.streams.operators.result_log import ResultLog, log_names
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

    def _open_members(self, budget: Budget, late: str | None = None) -> Members:
        log = ResultLog(self.context, self.prefix + b"M", budget, late)
        return Members(self.context, log, self._aggregates, self._sets, self._touch)

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or self._sets.has_garbage

    def _add(self, keys: list[bytes], columns: list[Column], origins: list[Origin]) -> list[Accumulators]:
        """Adds each event to the accumulators under its key of the store, which is loaded. Returns these."""
        values = self.store.values
        targets = [values[key] or self._begin(key) for key in keys]
        self._aggregates.add(targets, columns, origins)
        self._touch(targets)
        return targets

    def _begin(self, key: bytes) -> Accumulators:
        kept = self.store.values[key] = self._aggregates.initial()
        return kept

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
        if len(kept) > len(self._aggregates.all) and kept[-1][BASE]:
            self._forget(kept[-1][BASE])

    def _weigh_sets(self, packed: bytes) -> int:
        """Returns the bytes of the rows that the large sets of packed accumulators have."""
        kept = unpack(packed) if packed else []
        return sum(ROW_BYTES * kept[slot][1] for slot in self._set_slots if kept and type(kept[slot]) is list)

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

    Without a `ttl`, a window's corrected result takes the place of the earlier result (`members`).
    """

    def __init__(
        self, aggregates: dict[str, Aggregate], ttl: int | None, lateness: int, budget: Budget = NO_BUDGET
    ) -> None:
        super().__init__(aggregates)
        self._ttl = ttl
        self._budget = budget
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
        self.members = self._open_members(self._budget)

    def is_behind(self, until: int) -> bool:
        return (
            super().is_behind(until)
            or self._lifetimes.is_behind(self.watermark)
            or self._waiting.is_behind(until)
            or self.members.log.history.is_full(self.final_until)
        )

    @property
    def takes_any_since(self) -> int | None:
        horizon = self.members.log.history.horizon
        return horizon if horizon > NO_TIME and self._ttl is None else None

    def process(self, events: Events, _side: int) -> None:
        if self.follows_window and self._ttl is None:
            events, named = split_by_names(events)
            self._take_members(named)
        elif self.follows_window and any(origin.result for origin in events.origins):
            history = self.members.log.history  # if the program loses its `ttl`, these results cannot be withdrawn
            history.begin_after(max(history.horizon, *events.times))
        self._take(*self._waiting.enter(events))

    def _take_members(self, events: Events) -> None:
        if not events.values:
            return
        require_keys(events)
        events, names = self.members.log.admit(events, log_names(events, events.keys))
        if names:
            self.members.add(events, names, self._load(events), range(len(names)))
            self._note_changes(events)

    def withdraw(self, events: Events, _side: int) -> None:
        names = log_names(events, events.keys)
        keys = self._load(events)
        changed = []
        for index, members in self.members.log.withdraw(events, names).items():
            if self._ttl is None and self.members.withdraw(keys[index], names[index], members):
                changed.append(index)
        self._note_changes(events.take(changed))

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
            columns = self._aggregates.columns(part)
            targets = self._add(keys[first:end], columns, part.origins)
            if self.follows_window:
                self.members.add_to_bases(targets, columns, part.origins)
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

    def edit_groups(self, entries: list[Entry], edit: Callable[[Accumulators, list[Entry]], None]) -> None:
        """Calls a function with each key's accumulators and its entries of the members' log. No result gets due."""
        groups: dict[bytes, list[Entry]] = {}
        for entry in entries:
            groups.setdefault(self.prefix + b"k" + key_of(entry[0]), []).append(entry)
        self.store.load(groups)
        for stored, own in groups.items():
            if (kept := self.store.values[stored]) is not None:
                edit(kept, own)
        self._settle()

    def advance(self, until: int, limit: int) -> int:
        events, moments, done = self._waiting.release(until, limit)
        self._take(events, moments)
        self.members.settle(lambda stored: (stored[len(self.prefix) + 1 :], NO_TIME, END_OF_TIME))
        done += self.members.discard(self.final_until, limit - done, self.edit_groups)
        self._settle()
        results, self._results = self._results, Events(isolated=True)
        for key, time in self._changed.items():
            kept = self.store.values[self.prefix + b"k" + key]
            self._append_result(results, self._origin(key, time), kept, {})
        self._changed.clear()
        self._origins.clear()
        self.emit(results)
        if not self._waiting.is_behind(until):  # records that still wait may renew their keys
            done += self._lifetimes.clean_up(self.watermark, limit - done, self._forget)
        return done + self._sets.clean_up(limit - done)

    def entries(self, local: LocalStore, prefix: bytes, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        former = FormerMembers(StateStore(local, 0), prefix, self._aggregates)
        for owner, kept in super().entries(local, prefix, key):
            yield owner, self._aggregates.result(former.on_top_of(kept, owner, NO_TIME, END_OF_TIME))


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
        self._withdrawn: set[bytes] = set()
        """The names of the results that this transaction has withdrawn."""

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
        results = self._results_of(self._windows_at(list(self._changed)) if self._changes else closing)
        self._changed.clear()
        self._withdrawn.clear()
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

    def _results_of(self, windows: list[Window]) -> Events:
        results = Events(isolated=True)
        lead = self._lead
        ends_window = not lead
        names = self._names(windows)
        corrected = self._withdrawn
        for (key, start, end, kept), name in zip(windows, names, strict=False):
            stamp = max(0, start) if self._stamps_start else None  # no record can be from before 1970
            origin = Origin(
                "aggregate",
                -1,
                -1,
                end - lead,
                key,
                ends_window=ends_window,
                result=name,
                stamp=stamp,
                corrects=name in corrected,
            )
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
