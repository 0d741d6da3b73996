"""Runs `.aggregate(…)` without a window: keeps a running total for each key, and emits it whenever it has changed.

`process` only adds to the accumulators. `advance` then emits one result for each key that the transaction has changed,
however many records the key has had. The input may be of three kinds:

- A plain record is added to its key's accumulators for good.
- A result of an earlier window or join may be corrected later. It is added as a *member*, which can be taken out again
  (`members`).
- An update of an earlier running total replaces the earlier value of its row. Such rows are kept apart from the
  accumulators (`present_rows`), and are merged with them for each result.

If all input of a key is withdrawn, the key's own result is withdrawn too. A topic that `.to()` writes cannot take a
withdrawal, and gets the result of no input instead, such as a count of 0. With `ttl=`, a key that has been silent for
that long begins anew (`lifetimes`, `waiting_room`).

An edit of the program may need all totals again, for example to fill a new table. `StepPlan.table` then differs from
the stored value, and all keys send their results once more, over several transactions. These results have
`Origin.repeats`, so that later steps do not take them for new changes.

================== ==========================================================================================
key in the store   value
================== ==========================================================================================
`k` key            the accumulators, without the key's `present_rows`
`r`                `StepPlan.table`, and the first `k` key whose result is still to be sent again, or b""
`E` key            True: the key has once lost all its rows, and has kept its accumulators for a `fold`
`M` …              the log of the `members`
================== ==========================================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import pairwise
from operator import attrgetter
from typing import Any

from zbroker.streams.aggregates import Aggregate
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, Origin
from zbroker.streams.operators.aggregation import Aggregation
from zbroker.streams.operators.base import Context, Links, StepPlan, require_keys
from zbroker.streams.operators.columns import Accumulators
from zbroker.streams.operators.corrections import append_withdrawal
from zbroker.streams.operators.distinct_sets import DistinctSets
from zbroker.streams.operators.former_members import FormerMembers
from zbroker.streams.operators.history import Entry, key_of
from zbroker.streams.operators.key_rows import KeyRows, key_after
from zbroker.streams.operators.lifetimes import LIFETIME_ROWS, Lifetimes, unexpired
from zbroker.streams.operators.members import is_empty, split_by_names
from zbroker.streams.operators.present_rows import GROUP_ROWS, PresentRows
from zbroker.streams.operators.result_log import log_names
from zbroker.streams.operators.row_ids import key_name, total_name
from zbroker.streams.operators.waiting_room import WAITING_ROWS, WaitingRoom
from zbroker.streams.state_store import LocalStore, StateStore


class RunningAggregation(Aggregation):
    """Aggregates all records of a key, and emits the result once for each commit that changes it.

    Without a `ttl`, a window's corrected result takes the place of the earlier result (`members`), and an
    update takes the place of its row's earlier update (`present_rows`).
    """

    def __init__(self, aggregates: dict[str, Aggregate], ttl: int | None, plan: StepPlan) -> None:
        super().__init__(aggregates, plan)
        self.ttl = ttl
        self._changed: dict[bytes, int] = {}
        """The time of each key's last record in this transaction."""
        self._origins: dict[bytes, Origin] = {}
        """The origins of the same records, if they may be results of windows."""
        self._shrunk: set[bytes] = set()
        """The keys of which this transaction has withdrawn a row."""
        self._repeated: set[bytes] = set()
        """The changed keys whose results get `Origin.repeats`."""
        self._results = Events(isolated=True)

    def key_rows(self) -> KeyRows:
        own = {b"k": key_after(0, self._drop_sets), b"E": key_after(0)}
        return self._common_rows() | GROUP_ROWS | LIFETIME_ROWS | WAITING_ROWS | own

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self._lifetimes = Lifetimes(self.store, prefix, self.ttl)
        self._waiting = WaitingRoom(self, self._lifetimes)
        self.members = self._open_members()
        self._rows = PresentRows(self.store, prefix, self.aggregates)
        self._row_name = total_name(self.plan.name)
        self._unwritten = self._first_unwritten()

    def _first_unwritten(self) -> bytes:
        """Returns the first key of the store whose row must be sent again, as after an edit; b"" if there is none."""
        if not self.plan.table:
            self.store.put(self.prefix + b"r", None)
            return b""
        table, first = self.store.get(self.prefix + b"r") or ("", b"")
        if table == self.plan.table:
            return first
        return next(iter(self.store.local.scan(self.prefix + b"k", self.prefix + b"l", 1)), b"")

    def is_behind(self, until: int) -> bool:
        return (
            super().is_behind(until)
            or bool(self._unwritten)
            or self._lifetimes.is_behind(self.watermark)
            or self._waiting.is_behind(until)
            or self.members.log.history.is_full(self.final_until)
        )

    @property
    def takes_any_since(self) -> int | None:
        horizon = self.members.log.history.horizon
        return horizon if horizon > NO_TIME and self.ttl is None else None

    def process(self, events: Events, _side: int) -> None:
        if any(map(attrgetter("row"), events.origins)):
            self._take_updates(events.where(attrgetter("is_update")))
            events = events.where(lambda origin: not origin.is_update)
        if self.plan.gets_results and self.ttl is None:
            events, named = split_by_names(events)
            self._take_members(named)
        elif self.plan.gets_results and any(origin.result for origin in events.origins):
            history = self.members.log.history  # if the program loses its `ttl`, these results cannot be withdrawn
            history.begin_after(max(history.horizon, *events.times))
        self._take(*self._waiting.enter(events))

    def _take_updates(self, events: Events) -> None:
        keys = self._load(events)
        columns = self._rows.add(events, self.aggregates.columns(events, self.context.warn_for_pipeline))
        origins = events.origins
        if any(map(attrgetter("repeats"), origins)):
            # `fold` must not get an update twice.
            new = [at for at, one in enumerate(origins) if not (one.repeats and self._had_row(keys[at], one))]
            keys = [keys[at] for at in new]
            origins = [origins[at] for at in new]
            columns = [column._replace(items=[column.items[at] for at in new]) for column in columns]
        targets = self._add(keys, columns, origins)
        if self.plan.gets_results:
            self.members.add_to_bases(targets, columns, origins)
        self._mark_updated(events)

    def _had_row(self, stored: bytes, origin: Origin) -> bool:
        """Returns whether the group under a loaded key of the store has had the row of an update."""
        return origin.corrects and self.store.values[stored] is not None

    def _mark_updated(self, events: Events) -> None:
        """Marks the keys of updates as changed. A key with only repeated updates gives a repeated result."""
        if any(map(attrgetter("repeats"), events.origins)):
            repeated = events.where(attrgetter("repeats"))
            self._repeat(dict(zip(repeated.keys, repeated.times, strict=True)))
            events = events.where(lambda origin: not origin.repeats)
        self._mark_changed(events)

    def _repeat(self, times: dict[bytes, int]) -> None:
        """Has keys give their results at some times, unless they do so anyway."""
        added = {key: time for key, time in times.items() if key not in self._changed}
        self._repeated.update(added)
        self._changed.update(added)

    def withdraw_rows(self, events: Events) -> None:
        keys = self._load(events)
        events = events.take([index for index, stored in enumerate(keys) if self.store.values[stored]])
        self._rows.withdraw(events)
        self._shrunk.update(events.keys)
        self._mark_updated(events)

    def _take_members(self, events: Events) -> None:
        if not events.values:
            return
        require_keys(events)
        events, names = self.members.log.admit(events, log_names(events, events.keys))
        if names:
            self.members.add(events, names, self._load(events), range(len(names)))
            self._mark_changed(events)

    def withdraw(self, events: Events, _side: int) -> None:
        names = log_names(events, events.keys)
        keys = self._load(events)
        changed = []
        for index, members in self.members.log.withdraw(events, names).items():
            if self.ttl is None and self.members.withdraw(keys[index], names[index], members):
                changed.append(index)
        self._mark_changed(events.take(changed))

    def _mark_changed(self, events: Events) -> None:
        """Marks the keys of events as changed, so that `advance` emits their results."""
        self._changed.update(zip(events.keys, events.times, strict=True))
        if self._repeated:
            self._repeated.difference_update(events.keys)
        if self.plan.gets_results:
            self._origins.update(zip(events.keys, events.origins, strict=True))

    def _take(self, events: Events, moments: list[int]) -> None:
        if not events.values:
            return
        keys = self._load(events)
        expired = self._lifetimes.renew(events.keys, events.times, moments)
        for number, (first, end) in enumerate(pairwise([0, *expired, len(events)])):
            if number:
                self._start_anew(events.keys[first], keys[first])
            part = events.slice(first, end)
            columns = self.aggregates.columns(part, self.context.warn_for_pipeline)
            targets = self._add(keys[first:end], columns, part.origins)
            if self.plan.gets_results:
                self.members.add_to_bases(targets, columns, part.origins)
            self._mark_changed(part)

    def _start_anew(self, key: bytes, stored: bytes) -> None:
        """Deletes the accumulators of a key that has expired before its next record. A pending result may go first."""
        if (kept := self.store.values[stored]) is None:
            return
        if key in self._changed and not self.plan.replaces_updates:
            self._settle([kept])
            self._append_result(self._results, self._origin(key, self._changed.pop(key)), kept, {})
        self._forget(kept)
        self.store.values[stored] = None

    def _origin(self, key: bytes, time: int) -> Origin:
        last = self._origins.get(key)
        if last is None and not self.plan.replaces_updates:
            return Origin("aggregate", -1, -1, time, key, repeats=key in self._repeated)
        ends_window, stamp = (last.ends_window, last.stamp) if last else (False, None)
        row = self._row_name + key_name(key) if self.plan.replaces_updates else b""
        corrects = self.plan.replaces_updates and self.store.was_stored(self.prefix + b"k" + key)
        return Origin(
            "aggregate", -1, -1, time, key, ends_window=ends_window, stamp=stamp, row=row, corrects=corrects,
            repeats=key in self._repeated,
        )  # fmt: skip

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
        done += self._fill_table(limit - done)
        self._rows.settle()
        # This reads the stored members of sets, to which `_settle` adds.
        with_rows = self._with_rows() if self._rows.exist else {}
        self._settle()
        may_be_empty = self._shrunk or self.plan.gets_results
        hides_outdated = self.ttl is not None and self.plan.replaces_updates  # the row would be withdrawn at once
        for key, time in self._changed.items():
            kept = self.store.values[self.prefix + b"k" + key]
            if may_be_empty and self._is_empty(key, kept):
                self._end_group(key, time, kept)
            elif not (hides_outdated and self._lifetimes.is_outdated(key, self.watermark)):
                self._append_result(self._results, self._origin(key, time), with_rows.get(key, kept), {})
        self._changed.clear()
        self._origins.clear()
        self._shrunk.clear()
        self._repeated.clear()
        self._emit_results()
        if not self._waiting.is_behind(until):  # records that still wait may renew their keys
            done += self._lifetimes.clean_up(self.watermark, limit - done, self._on_expiry, self._forget)
            self._emit_results()
        return done + self._sets.clean_up(limit - done)

    def _emit_results(self) -> None:
        results, self._results = self._results, Events(isolated=True)
        self.emit(results)

    def _fill_table(self, limit: int) -> int:
        """Has up to `limit` keys give their results again, for a table or a later aggregate. Returns their number."""
        found = []
        if self._unwritten and limit > 0:
            found = self.store.committed_keys(self._unwritten, self.prefix + b"l", limit + 1)
            self._unwritten = found.pop() if len(found) > limit else b""
            now = self.context.wall_time()
            keys = [stored[len(self.prefix) + 1 :] for stored in found]
            self._repeat(dict.fromkeys(keys, now))
            self.store.load(self.prefix + b"E" + key for key in keys)
            self._shrunk.update(key for key in keys if self.store.values[self.prefix + b"E" + key])
        if self.plan.table and (found or self._changed):
            self.store.put(self.prefix + b"r", [self.plan.table, self._unwritten])
        return len(found)

    def _with_rows(self) -> dict[bytes, Accumulators | Exception]:
        values = self.store.values
        return {key: self._rows.on_top_of(key, values[self.prefix + b"k" + key], self._sets) for key in self._changed}

    def _is_empty(self, key: bytes, kept: Accumulators) -> bool:
        """Returns whether all that a key has got is withdrawn."""
        if len(kept) > len(self.aggregates.all):
            return is_empty(kept, self.aggregates) and not self._rows.has_rows(key)
        return (
            key in self._shrunk
            and not self._rows.has_rows(key)
            and self._rows.had_only_rows(kept, self.plan.keeps_former_last)
        )

    def _end_group(self, key: bytes, time: int, kept: Accumulators) -> None:
        """Withdraws an empty group's row. `.to()` cannot withdraw, and gets the result of no input."""
        if self.plan.replaces_updates:
            self._withdraw_result(key, time)
        else:
            self._append_result(self._results, self._origin(key, time), kept, {})
        if key not in self._shrunk:
            return
        if any(aggregate.is_fold for aggregate in self.aggregates.all):
            self.store.put(self.prefix + b"E" + key, True)
        else:
            self.store.values[self.prefix + b"k" + key] = None

    def _on_expiry(self, key: bytes, time: int) -> None:
        if self.plan.replaces_updates:
            self._withdraw_result(key, time)

    def _withdraw_result(self, key: bytes, time: int) -> None:
        append_withdrawal(self._results, key, time, b"", False, self._row_name + key_name(key))

    def entries(self, local: LocalStore, prefix: bytes, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        store = StateStore(local, 0)
        former = FormerMembers(store, prefix, self.aggregates)
        rows = PresentRows(store, prefix, self.aggregates)
        sets = DistinctSets(store, prefix)
        entries = super().entries(local, prefix, key)
        for owner, kept in entries if self.ttl is None else unexpired(local, prefix, entries):
            whole = rows.on_top_of(owner, former.on_top_of(kept, owner, NO_TIME, END_OF_TIME), sets)
            if isinstance(whole, Exception):
                raise whole
            yield owner, self.aggregates.result(whole)
