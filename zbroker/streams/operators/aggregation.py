"""Has the base classes of the operators that aggregate by key.

`Aggregation` adds events to accumulators in the store, and turns accumulators into results. `running` builds on it for
totals without a window. `WindowAggregation` adds the cycle of a window: it finds the windows that are due, emits their
results, and closes them. `time_windows` and `sessions` build on that, and decide which window a record belongs to.

Two kinds of state need extra care:

- A large set of `distinct` keeps its values in rows of their own (`distinct_sets`). So changed accumulators must be
  passed to `_touch`, and `_settle` must store their new values before a result is computed. Accumulators that are
  deleted must be passed to `_forget`, or those rows would stay for ever.
- Accumulators that have taken correctable results of an earlier step end with one more item. It has a second list of
  accumulators, the *base* (`members`), which may have large sets too.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat

from msgspec.structs import replace

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.codec import unpack
from zbroker.streams.events import END_OF_TIME, Events, EventsFailed, Origin
from zbroker.streams.kinds import as_hashable
from zbroker.streams.operators.base import Context, KeyedOperator, Links, StepPlan
from zbroker.streams.operators.blocks import ROW_BYTES
from zbroker.streams.operators.columns import Accumulators, Aggregates, Column
from zbroker.streams.operators.corrections import append_withdrawal
from zbroker.streams.operators.distinct_sets import SET_ROWS, DistinctSets
from zbroker.streams.operators.history import history_rows
from zbroker.streams.operators.key_rows import SHARED, KeyRows
from zbroker.streams.operators.members import BASE, Members
from zbroker.streams.operators.result_log import ResultLog
from zbroker.streams.operators.row_ids import key_name, window_name
from zbroker.streams.operators.uploads import UPLOAD_ROWS
from zbroker.streams.state_store import StateStore, time_bytes


class Aggregation(KeyedOperator):
    """An operator that keeps a list of accumulators for each key, or for each window of a key."""

    def __init__(self, aggregates: dict[str, Aggregate], plan: StepPlan) -> None:
        super().__init__(plan)
        if plan.keeps_former_sets:
            sets = {name: one for name, one in aggregates.items() if one.is_set}
            aggregates = aggregates | {name: replace(one, accept=as_hashable) for name, one in sets.items()}
        self.aggregates = Aggregates(aggregates)
        self._set_slots = [slot for slot, aggregate in enumerate(aggregates.values()) if aggregate.is_set]
        self._unsettled: dict[int, Accumulators] = {}
        """By their ids, the accumulators with sets that this transaction has changed."""
        self._added = 0

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self._sets = DistinctSets(self.store, prefix)

    def _common_rows(self) -> KeyRows:
        """Returns the kinds of rows that any aggregate may store, so that an erased key can be found in them."""
        return SET_ROWS | UPLOAD_ROWS | history_rows(b"M") | {b"r": SHARED}

    def _drop_sets(self, store: StateStore, prefix: bytes, kept: Accumulators) -> None:
        """Does what `_forget` does, for an operator that is not open."""
        for slot in self._set_slots if kept else ():
            DistinctSets(store, prefix).drop(kept[slot])
        if len(kept) > len(self.aggregates.all) and kept[-1][BASE]:
            self._drop_sets(store, prefix, kept[-1][BASE])

    def _open_members(self, late: str | None = None) -> Members:
        log = ResultLog(self.context, self.prefix + b"M", self.plan.members_budget, late)
        return Members(self.context, log, self.aggregates, self._sets, self._touch, sorts=self.plan.follows_window)

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or self._sets.has_garbage

    def _add(self, keys: list[bytes], columns: list[Column], origins: list[Origin]) -> list[Accumulators]:
        """Adds each event to the accumulators under its key of the store, which is loaded. Returns these."""
        values = self.store.values
        targets = [values[key] or self._begin(key) for key in keys]
        self.aggregates.add(targets, columns, origins)
        self._touch(targets)
        return targets

    def _begin(self, key: bytes) -> Accumulators:
        kept = self.store.values[key] = self.aggregates.initial()
        return kept

    def _touch(self, targets: list[Accumulators]) -> None:
        """Remembers that accumulators have changed, so that `_settle` stores the new values of their large sets."""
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
        """Deletes the large sets of accumulators that are no longer needed."""
        self._unsettled.pop(id(kept), None)
        for slot in self._set_slots:
            self._sets.drop(kept[slot])
        if len(kept) > len(self.aggregates.all) and kept[-1][BASE]:
            self._forget(kept[-1][BASE])

    def _weigh_sets(self, packed: bytes) -> int:
        """Returns the bytes of the rows that the large sets of packed accumulators have."""
        kept = unpack(packed) if packed else []
        return sum(ROW_BYTES * kept[slot][1] for slot in self._set_slots if kept and type(kept[slot]) is list)

    def _append_result(
        self, results: Events, origin: Origin, kept: Accumulators | Exception, window: dict[str, int]
    ) -> None:
        """Appends the result of some accumulators, unless it has failed in an earlier attempt at this transaction."""
        if self.context.admit(origin, None if isinstance(kept, Exception) else kept):
            try:
                if isinstance(kept, Exception):
                    raise kept
                results.append(origin.key, self.aggregates.result(kept) | window, origin.timestamp, origin)
            except Exception as error:
                raise EventsFailed({origin: error}) from error


Window = tuple[bytes, int, int, Accumulators | Exception]
"""Key, start, end and accumulators; or the error with which its parts could not be merged."""


class WindowAggregation(Aggregation):
    """The part that time windows and sessions share. Each open window has a key in `index`, at its closing time.

    A window normally gives its result when it closes. With `changes`, it gives its present result in each transaction
    that changes it instead. If the program gets `.changes()` by an edit, a window that is open then may never change
    again, and would give no result at all. So all open windows are emitted once, over several transactions if need be.
    The same is done if an edit makes a table need all rows again. Two keys of the store, which exist only while windows
    are open with `changes`, keep track of that:

    - `r` has the index key of the next window that is still to be emitted, or b"" if all are done.
    - `W` has the `StepPlan.table` for which they were emitted, if a table or a later aggregate takes the changes as
      rows.
    """

    def __init__(
        self, aggregates: dict[str, Aggregate], late: str | None, changes: bool, stamps_start: bool, plan: StepPlan
    ) -> None:
        super().__init__(aggregates, plan)
        self._stamps_start = stamps_start
        self._late = late
        self._changes = changes
        self._changed: dict[bytes, None] = {}
        """The windows that this transaction has changed, by their keys in the index."""
        self._withdrawn: set[bytes] = set()
        """The names of the results that this transaction has withdrawn."""

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self._unreported = b""
        if self._reports_open_windows:
            stored = self.store.get(prefix + b"r")
            lacks_rows = self.plan.replaces_updates and self.store.get(prefix + b"W") != self.plan.table
            self._unreported = prefix + b"t" if stored is None or lacks_rows else stored

    @property
    def _reports_open_windows(self) -> bool:
        return self._changes and self.index.earliest < END_OF_TIME

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or bool(self._unreported)

    def _report_former(self, limit: int) -> int:
        """Marks up to `limit` of the open windows that are still to be emitted as changed. Returns their number."""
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
        if self._changes:
            self.store.put(
                self.prefix + b"W",
                self.plan.table if self.plan.replaces_updates and self._reports_open_windows else None,
            )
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
            origin = Origin(
                "aggregate",
                -1,
                -1,
                end - lead,
                key,
                ends_window=ends_window,
                result=name,
                stamp=self._stamp(start),
                corrects=name in corrected,
                row=self._row(key, start, end) if self.plan.table else b"",
            )
            self._append_result(results, origin, kept, {"start": start, "end": end})
        return results

    @property
    def _lead(self) -> int:
        """The ms by which a result's time is before its window's end: 1 for state of old formats, and else 0.

        The joins in such state have stored results with those earlier times.
        """
        return 1 if self.plan.has_early_results else 0

    @property
    def _may_correct(self) -> bool:
        """Whether a later step may get a second version of a result."""
        return self.lateness > 0

    @property
    def _names_results(self) -> bool:
        """Whether each result has a name, under which it is withdrawn before its next version."""
        return bool(self.plan.table) or (self.plan.replaces_updates if self._changes else self._may_correct)

    def _stamp(self, start: int) -> int | None:
        return max(0, start) if self._stamps_start else None  # no record can be from before 1970

    def _row(self, key: bytes, start: int, end: int) -> bytes:
        return window_name(self.plan.name, start, end) + key_name(key)

    def _append_withdrawal(self, withdrawals: Events, key: bytes, start: int, end: int) -> None:
        row = self._row(key, start, end) if self.plan.table else b""
        append_withdrawal(
            withdrawals, key, end - self._lead, self._name(key, start), not self._lead, row, self._stamp(start)
        )

    def _name(self, key: bytes, start: int) -> bytes:
        return key + time_bytes(start) + self.plan.place

    def _names(self, windows: list[Window]) -> Iterable[bytes]:
        """Returns `Origin.result` for each window's result."""
        if not self._names_results:
            return repeat(b"")
        return [self._name(key, start) for key, start, _, _ in windows]

    def _windows_at(self, scheduled: list[bytes]) -> list[Window]:
        """The windows of loaded keys of the index."""
        raise NotImplementedError

    def _close(self, windows: list[Window]) -> None:
        """Deletes what windows have besides their keys in the index."""
        raise NotImplementedError
