"""Aggregates each key's records in tumbling, hopping and calendar windows.

`process` finds the windows that contain each record, and adds the record to their accumulators. `advance` emits the
results of the windows that are due, and closes them. A closed window usually stays in the history, so that a delayed
record can open it again and correct its result.

Example, with windows of one minute and a grace of one second: records of 10:00:10 and 10:00:40 open the window
10:00-10:01. When the watermark reaches 10:01:01, it gives the count 2 and closes. A delayed record of 10:00:50 opens it
again. Later steps then get the withdrawal of the 2, and the count 3. Had the full history dropped the window by then,
the record would be late, so that a count of 1 never replaces the 2.

Separate modules make the decisions. A *gate* may refuse a record even though its window exists (`gates`). `pace` may
let a window emit earlier or later than the watermark says, which does not change what the window counts. Overlapping
windows share their work through `panes`. Results of earlier steps that may be corrected are added as `members`.

A window's *name* is its closing time, its start and its key. So the open windows are sorted by when they are due.

A key *is filling* a window if its records arrive after the window was due, as when a device uploads old readings. To
give a result after each transaction would cause many corrections. So the window waits until that key has moved on to
later times, or has fallen silent. It does not wait with `.changes()`, or if its rule for late records is "shared".

============================== ==================================================================================
key in the store               value
============================== ==================================================================================
`t` window                     an *open* window: its own accumulators, or [] if it has none
`w` window                     the same of a window that is *waiting* for its key to move on
`R` window                     True: that window has given a result before, and its accumulators have its panes
`p` length of key, key, start  the accumulators of a pane (`panes`)
`H` …                          the `History` with the *closed* windows
`K`                            True: closed windows are kept
`M` …                          the log of the `members`
`G` …                          the clocks of a `KeyGate`
`F` …                          the `FutureWindows`
============================== ==================================================================================

A window is always in exactly one of the states below, and may go through several in one transaction. Closed windows are
kept unless the rule for late records is "shared" and there is no lateness.

======== ============================================ ======== =====================================
state    on                                           next     effect
======== ============================================ ======== =====================================
absent   a record                                     open
open     being due, while its key is filling it       waiting
open     being due                                    closed   its result replaces an earlier result
open     being due, if closed windows are not kept    gone     it gives its result
waiting  a record of its key, or a silence of `idle`  open
closed   a record, or a withdrawal                    open
closed   leaving the history                          gone
gone     a record                                     same     the record is late
======== ============================================ ======== =====================================
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, repeat
from operator import itemgetter
from typing import Any, NamedTuple

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.codec import Partial, unpack
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events
from zbroker.streams.operators.aggregation import Window, WindowAggregation
from zbroker.streams.operators.base import FLUSH, Context, Links, StepPlan, require_keys
from zbroker.streams.operators.closed_windows import ClosedWindows
from zbroker.streams.operators.columns import Accumulators
from zbroker.streams.operators.former_members import FormerMembers
from zbroker.streams.operators.future import BEYOND_FUTURE, FUTURE_ROWS, FutureWindows
from zbroker.streams.operators.gates import GATE_ROWS, Gate, KeyGate, SharedGate
from zbroker.streams.operators.history import BEYOND_HISTORY, Entry, history_rows, key_of
from zbroker.streams.operators.key_rows import SHARED, KeyRows, key_after, key_with_length
from zbroker.streams.operators.members import Group, is_empty, split_by_names
from zbroker.streams.operators.pace import KEY_AT, WaitingWindows
from zbroker.streams.operators.panes import Panes
from zbroker.streams.operators.result_log import log_names
from zbroker.streams.state_store import LocalStore, StateStore, TimeIndex, time_at, time_bytes
from zbroker.streams.windows import CalendarWindows, FixedWindows, Pane, interval_of, reach_of


class Routed(NamedTuple):
    """Where events are added.

    Attributes:
        keys, indexes: loaded keys of the store, each with the index of an event.
        panes: those of the keys that are panes.
        refused, gone: the events that the gate keeps from a window, and the other events of a window that is gone.
    """

    keys: list[bytes]
    indexes: Sequence[int]
    panes: dict[bytes, Pane]
    refused: list[int]
    gone: list[int]


class TimeWindowAggregation(WindowAggregation):
    """Runs one time window with its aggregates in one task.

    Args:
        late: the topic for late records, if any.
        changes: whether open windows give a result at each commit that changes them, as with `.changes()`.
        stamps_start: whether a result's timestamp is its window's start, and not its end.
    """

    def __init__(
        self,
        aggregates: dict[str, Aggregate],
        windows: FixedWindows | CalendarWindows,
        late: str | None,
        changes: bool,
        stamps_start: bool,
        plan: StepPlan,
    ) -> None:
        super().__init__(aggregates, late, changes, stamps_start, plan)
        self._windows = windows
        # Overlapping windows share panes. With `changes` that would not pay, since each record would have all its
        # windows merged from their panes.
        self._fills_panes = windows.overlap and not changes and all(one.splits for one in aggregates.values())
        self._filled: list[bytes] = []
        """The windows that this transaction has opened although they were due."""
        self._closing: list[bytes] = []
        self._given: set[int] = set()
        """The indexes of those windows of the last `_windows_at` that have given a result before."""

    def key_rows(self) -> KeyRows:
        window = key_after(KEY_AT, self._drop_sets)
        own = {b"t": window, b"w": window, b"R": key_after(KEY_AT), b"p": key_with_length(), b"K": SHARED, b"W": SHARED}
        closed = history_rows(b"H", self._weigh_sets if self._set_slots else None, self._drop_sets)
        return self._common_rows() | GATE_ROWS | FUTURE_ROWS | closed | own

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self._panes = Panes(self.store, prefix, self._windows, self.aggregates)
        # An alarm cannot take back what a part of a window has raised, so a slow clock gets the time to fill it.
        patience = reach_of(self._windows) if self.plan.feeds_alarm else 0
        self._waiting = WaitingWindows(context, prefix, patience)
        self.members = self._open_members(self._late)
        self.closed = ClosedWindows(self.store, prefix, self.plan.budget, self._weigh_sets if self._set_slots else None)
        self._future = FutureWindows(context, prefix)
        self.closed.history.extra = self._future.size
        self._has_shared_clock = self.plan.rule == "shared"
        self._pace = None if self._has_shared_clock else links.pace
        self.gate = SharedGate(self.lateness) if self._has_shared_clock else Gate()
        if self.plan.rule == "key" and not self.plan.follows_window:
            interval = interval_of(self._windows)
            self.gate = KeyGate(context, prefix + b"G", self.lateness, interval, is_merged=self.plan.is_merged)
        if not self.closed.are_kept and (self.lateness or not self._has_shared_clock):
            self.closed.keep_after(self.watermark)
        self._fills_panes &= not (self.plan.gets_results and self.closed.are_kept)

    @property
    def takes_any_since(self) -> int | None:
        if self.plan.rule != "history":
            return None
        return max(self.closed.history.horizon - self.grace, self.members.log.history.horizon + 1)

    # Records ---

    def process(self, events: Events, _side: int) -> None:
        require_keys(events)
        if self.plan.gets_results:
            events, named = split_by_names(events)
            if named.values:
                self._take_members(named)
            if not events.values:
                return
        if END_OF_TIME in (events.watermarks or ()) and not (events := self._admit_future(events)):
            return
        kinds = set(map(type, events.values))
        if Partial not in kinds or len(kinds) == 1:
            self._process(events, are_partial=Partial in kinds)
            return
        for are_partial, indexes in groupby(range(len(events)), lambda index: type(events.values[index]) is Partial):
            self._process(events.take(list(indexes)), are_partial=are_partial)

    def _admit_future(self, events: Events) -> Events:
        """Returns the events without those from the future whose windows exceed their budget, which are late."""
        admitted, late = [], []
        counted: set[tuple[bytes, int]] = set()
        for index, (key, time, origin) in enumerate(zip(events.keys, events.times, events.origins, strict=True)):
            if events.is_future(index) and (key, (pane := self._windows.pane(time)).start) not in counted:
                if not self._future.admit(key, pane.starts, origin.append_time):
                    late.append(index)
                    continue
                counted.add((key, pane.start))
            admitted.append(index)
        self._report_late(events, late, BEYOND_FUTURE)
        return events.take(admitted) if late else events

    def _process(self, events: Events, *, are_partial: bool) -> None:
        times = sorted(events.times)  # faster than `min` and `max`, since most times are in order
        self._watch(events, times)
        limits = self.gate.limits(events, times[0], self.watermark, self.plan.lag)
        keys, indexes, panes, refused, gone = self._route(events, times, limits, fills_panes=self._fills_panes)
        self._report_late(events, refused, self.gate.why)
        self._report_late(events, gone, None if self._stays_closed else BEYOND_HISTORY)
        if not keys:
            return
        if refused or gone or len(keys) > len(events):
            events = events.take(indexes)
        warn = self.context.warn_for_pipeline
        columns = self.aggregates.partial_columns(events) if are_partial else self.aggregates.columns(events, warn)
        if panes:
            first = dict(zip(reversed(keys), reversed(range(len(keys))), strict=True))
            begun = {key: (first[key], pane) for key, pane in panes.items()}
            self._panes.begin(self.index, self.grace, begun, events, columns)
        targets = self._add(keys, columns, events.origins)
        if self.plan.gets_results:
            self.members.add_to_bases(targets, columns, events.origins)
        self._mark_changed(keys)

    def _watch(self, events: Events, times: list[int]) -> None:
        if self._pace is not None and not self.plan.follows_window:
            self._pace.watch(events, times[0], times[-1])

    def _mark_changed(self, keys: list[bytes]) -> None:
        if self._changes:
            self._changed.update(dict.fromkeys(keys))

    def _report_late(self, events: Events, indexes: list[int], why: str | None) -> None:
        if not indexes:
            return
        if type(events.values[0]) is Partial:
            indexes = [index for index in indexes for _ in range(events.values[index].records)]
        self.context.report_late(events.take(indexes), self._late, why)

    def _take_members(self, events: Events) -> None:
        """Adds results of earlier windows or joins. They pass no gate, since those steps have decided what is late."""
        events, names = self.members.log.admit(events, log_names(events, events.keys))
        if names:
            times = sorted(events.times)
            self._watch(events, times)
            routed = self._route(events, times)
            self._report_late(events, routed.gone, BEYOND_HISTORY if self.closed.are_kept else None)
            self.members.add(events, names, routed.keys, routed.indexes)
            self._mark_changed(routed.keys)

    def withdraw(self, events: Events, _side: int) -> None:
        names = log_names(events, events.keys)
        withdrawn = self.members.log.withdraw(events, names)
        if not withdrawn:
            return
        indexes = list(withdrawn)
        taken = events.take(indexes)
        routed = self._route(taken, sorted(taken.times))
        for stored, index in zip(routed.keys, map(indexes.__getitem__, routed.indexes), strict=True):
            if self.members.withdraw(stored, names[index], withdrawn[index]):
                self._mark_changed([stored])
        for index in map(indexes.__getitem__, routed.gone):
            self.members.log.refuse(names[index], events.slice(index, index + 1))

    @property
    def _closed_until(self) -> int:
        """No window that closes after this time has been closed."""
        return max(self.watermark, self.closed.history.latest)

    def _route(
        self, events: Events, times: list[int], limits: list[int] | None = None, *, fills_panes: bool = False
    ) -> Routed:
        """Finds the accumulators for events, whose sorted `times` are given, and opens closed windows again."""
        pane = self._windows.pane(times[0])
        closes = pane.ends[0] + self.grace
        if not self._windows.overlap and times[-1] < pane.end and (limits is None or max(limits) < closes):
            window = self.index.key(closes, time_bytes(pane.start))  # the usual case: one window, and nothing late
            routed = Routed([window + key for key in events.keys], range(len(events)), {}, [], [])
        else:
            routed = self._route_each(events, limits, self._closed_until if fills_panes else END_OF_TIME)
        self.store.load(routed.keys)
        return routed if closes > self._closed_until else self._reopen(routed)

    def _route_each(self, events: Events, limits: list[int] | None, panes_after: int) -> Routed:
        """Routes events one by one. An event goes into its pane if its first window closes after `panes_after`."""
        keys: list[bytes] = []
        indexes: list[int] = []
        panes: dict[bytes, Pane] = {}
        refused = []
        start = end = first_closes = 0
        only = b""
        rows = zip(events.keys, events.times, limits or repeat(NO_TIME), strict=False)
        for index, (key, time, limit) in enumerate(rows):
            if not start <= time < end:
                start, end, _, ends = pane = self._windows.pane(time)
                first_closes = ends[0] + self.grace
                only = b"" if self._windows.overlap else self.index.key(first_closes, time_bytes(start))
            if only and limit < first_closes:
                keys.append(only + key)
                indexes.append(index)
            elif limit < first_closes > panes_after:
                keys.append(self._panes.key(key, start))
                indexes.append(index)
                panes[keys[-1]] = pane
            else:
                found = [
                    self.index.key(closes, suffix) for closes, suffix in self._windows_of(pane, key) if closes > limit
                ]
                keys += found
                indexes += [index] * len(found)
                if limit >= first_closes:
                    refused.append(index)
        return Routed(keys, indexes, panes, refused, [])

    def _windows_of(self, pane: Pane, key: bytes) -> list[tuple[int, bytes]]:
        """Returns the closing time and the remainder of the name of each of a key's windows that contain a pane."""
        return [(end + self.grace, time_bytes(start) + key) for start, end in pane.windows]

    def _reopen(self, routed: Routed) -> Routed:
        """Opens the closed windows among routed keys. Returns the routes without the windows that are gone."""
        start = self.prefix + b"t"
        border = start + time_bytes(self._closed_until + 1)
        values = self.store.values
        absent = [
            key[len(start) :] for key in dict.fromkeys(routed.keys) if values[key] is None and start < key < border
        ]
        overdue = time_bytes(self.watermark - self.lateness + 1)
        self._filled += [window for window in absent if window < overdue]
        if self._waiting:
            absent = [window for window in absent if not self._waiting.resume(window)]
        gone = {start + window for window in self.closed.reopen(absent)}
        if not gone:
            return routed
        rows = list(zip(routed.keys, routed.indexes, strict=True))
        return routed._replace(
            keys=[key for key, _ in rows if key not in gone],
            indexes=[index for key, index in rows if key not in gone],
            gone=sorted({index for key, index in rows if key in gone}.difference(routed.refused)),
        )

    # Results ---

    @property
    def next_wake(self) -> int:
        return self._waiting.next_wake

    def _listened(self, until: int) -> int:
        """Returns the time of `listened` up to which windows stop waiting."""
        return FLUSH if until == FLUSH else self.context.timing.listened

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or self.next_wake <= self._listened(until)

    @property
    def _has_expired_state(self) -> bool:
        is_full = self.closed.history.is_full(self.watermark - self.lateness)
        return is_full or self.members.log.history.is_full(self.final_until)

    def advance(self, until: int, limit: int) -> int:
        self.members.settle(self._group_of)
        if self._pace is not None and not self._changes and (self._filled or self._waiting):
            self._waiting.follow(self.index, self._filled, self._pace.last_times(), self.plan.lag)
        self._filled = []
        woken = self._waiting.wake(self.index, self._listened(until), limit)
        self._mark_changed(woken)  # the program may have got `changes` while they waited
        return max(min(limit, len(woken)), super().advance(until, limit))

    def _group_of(self, stored: bytes) -> Group:
        window = stored[len(self.prefix) + 1 :]
        return window[KEY_AT:], time_at(window, 8), time_at(window, 0) - self.grace

    def _take_due(self, until: int, limit: int) -> list[bytes]:
        due = super()._take_due(until, limit)
        if self._pace is not None and not self._changes and until != FLUSH:
            room = 0 if self.is_waiting else limit - len(due)
            due += self._pace.closing_early(self.index, self.watermark, self.plan.lag, reach_of(self._windows), room)
        self._closing = due
        return due

    @property
    def _may_correct(self) -> bool:
        return self.plan.names_results and self.closed.are_kept

    def _marks(self, scheduled: list[bytes], closed_until: int) -> dict[int, bytes]:
        """Returns the `R` keys of those windows that have given a result before, by the windows' indexes."""
        start = self.prefix + b"t"
        border = start + time_bytes(closed_until + 1)
        marks = {number: self.prefix + b"R" + key[len(start) :] for number, key in enumerate(scheduled) if key < border}
        self.store.load(marks.values())
        return {number: mark for number, mark in marks.items() if self.store.values[mark]}

    def _windows_at(self, scheduled: list[bytes]) -> list[Window]:
        self._given = set(self._marks(scheduled, self.closed.history.latest))
        windows = self._with_panes(scheduled, self._given)
        if self.plan.replaces_updates:
            self._given.update(number for number, stored in enumerate(scheduled) if self.store.was_stored(stored))
        return windows

    def _with_panes(self, scheduled: list[bytes], reopened: set[int]) -> list[Window]:
        at, values = len(self.prefix) + 1, self.store.values
        key_at = at + KEY_AT
        bounds = {head: self._group_of(head)[1:] for head in {one[:key_at] for one in scheduled}}
        windows: list[Window] = [(one[key_at:], *bounds[one[:key_at]], values[one]) for one in scheduled]
        if self._panes.exist:
            self._panes.merge_into(windows, sorted(set(range(len(windows))) - reopened, key=scheduled.__getitem__))
        return windows

    def _results_of(self, windows: list[Window]) -> Events:
        """Withdraws the results that windows have given before, and returns the new results."""
        withdrawals = Events()
        for number in sorted(self._given) if self._names_results else ():
            key, start, end, _ = windows[number]
            self._append_withdrawal(withdrawals, key, start, end)
            self._withdrawn.add(self._name(key, start))
        self.emit(withdrawals)
        return super()._results_of(list(self._shown(windows)) if self.plan.gets_results else windows)

    def _shown(self, windows: list[Window]) -> Iterator[Window]:
        """Yields the windows that have input left, and those whose empty result has to replace a row in the topic."""
        for number, (key, start, end, kept) in enumerate(windows):
            if isinstance(kept, Exception) or not is_empty(kept, self.aggregates):
                yield key, start, end, kept
            elif (self._changes and not self.plan.replaces_updates) or (self.plan.is_shown and number in self._given):
                yield key, start, end, self.aggregates.initial()

    def _close(self, windows: list[Window]) -> None:
        if not windows:
            return
        accumulators: list[Accumulators | Exception | None] = [window[3] for window in windows]
        if self._has_shared_clock and not (self.plan.follows_window and self.lateness):
            self._keep_closed(windows, accumulators)
        if self._panes.exist:
            self._panes.delete_behind(windows)
        if self.closed.are_kept:
            self.store.values.update(dict.fromkeys(self._marks(self._closing, self.closed.history.latest).values()))
            at = len(self.prefix) + 1
            self.closed.close([stored[at:] for stored in self._closing], accumulators)
        elif self._set_slots:
            for *_, kept in windows:
                assert not isinstance(kept, Exception)  # sets have no panes
                self.drop(kept)

    @property
    def _stays_closed(self) -> bool:
        """Whether no window gives a second result."""
        return self._has_shared_clock and not self.lateness

    def _keep_closed(self, windows: list[Window], accumulators: list[Accumulators | Exception | None]) -> None:
        """Keeps the next run from opening the windows again that the end of the input has closed early.

        With `until_end`, all windows close, even those that the watermark has not reached. Under the shared clock, a
        later run must not give a second result for them. So this operator's watermark is moved past the closed windows
        that have begun by the input's watermark. A window that only a fast clock has reached may be far ahead, and
        moving the watermark there would make the records of all other keys late. Such a window is stored as gone
        instead, by setting its item of `accumulators` to None.
        """
        passed = bisect_right(windows, self.watermark - self.grace, key=itemgetter(2))
        begun = bisect_right(windows, self.input_watermark + self.plan.lag, passed, key=itemgetter(1))
        if begun < len(windows) and self._stays_closed:
            if not self.closed.are_kept:
                self.closed.keep_after(self.watermark)
            for number in range(begun, len(windows)):
                if self._set_slots and isinstance(kept := accumulators[number], list):
                    self.drop(kept)
                accumulators[number] = None
        if begun:
            self.watermark = max(self.watermark, windows[begun - 1][2] + self.grace)

    # Making room ---

    def drop(self, kept: Accumulators) -> None:
        """Deletes what the accumulators of a window that is gone have elsewhere in the store."""
        if kept:
            self._forget(kept)

    def _clean_up(self, limit: int) -> int:
        done = self.members.discard(self.final_until, limit, self.edit_groups)
        done += self._future.release(self.watermark, limit - done)
        self.closed.history.extra = self._future.size
        looked_at, dropped = self.closed.history.discard(self.watermark - self.lateness, limit - done)
        self.closed.history.save()
        for _, packed in dropped:
            if packed and self._set_slots:
                self.drop(unpack(packed))
        done += looked_at
        return done + self.gate.clean_up(limit - done)

    def edit_groups(self, entries: list[Entry], edit: Callable[[Accumulators, list[Entry]], None]) -> None:
        """Calls a function with each window's accumulators and its entries of the members' log. No result gets due."""
        groups: dict[bytes, list[Entry]] = {}
        for time, same in groupby(entries, lambda entry: entry[0][:8]):
            pane = self._windows.pane(time_at(time, 0))
            heads = [time_bytes(closes) + start for closes, start in self._windows_of(pane, b"")]
            for entry in same:
                for head in heads:
                    groups.setdefault(head + key_of(entry[0]), []).append(entry)
        with self.closed.editing(groups) as windows:
            for window, kept in windows.items():
                edit(kept, groups[window])
            self._settle()

    def entries(self, local: LocalStore, prefix: bytes, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        self.store, self.prefix = StateStore(local, 0), prefix
        self._panes = Panes(self.store, prefix, self._windows, self.aggregates)
        if key is None:
            scheduled = self.store.committed_keys(prefix + b"t", prefix + b"u", -1)
        else:
            heads = TimeIndex(self.store, prefix + b"t").heads_between(NO_TIME, END_OF_TIME, 8)
            scheduled = [head + key for head in heads if self.store.get(head + key) is not None]
        former = FormerMembers(self.store, prefix, self.aggregates)
        found: dict[bytes, list[Any]] = {}
        for owner, start, end, kept in self._with_panes(scheduled, set(self._marks(scheduled, END_OF_TIME))):
            if isinstance(kept, Exception):
                raise kept
            whole = former.on_top_of(kept, owner, start, end)
            if not is_empty(whole, self.aggregates):
                found.setdefault(owner, []).append(self.aggregates.result(whole) | {"start": start, "end": end})
        yield from found.items()
