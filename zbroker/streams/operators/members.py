"""Lets an aggregate take results of an earlier step that may be corrected later. These are its *members*.

When a window or a join corrects a result, a later aggregate must take the old version out of its accumulators. So a
member is added at once like any record, and its items also go into a `ResultLog`. For a correction, most aggregates can
replace the old item directly (`replacements`). The others are *stale*, and `settle` computes them again. It begins with
the *base*, a second list of accumulators with all input that is final, and adds the logged members in the order of
time.

Example: an hour has the minute counts 5, 9 and 3, and the 9 is corrected to 4. `total` subtracts 9 and adds 4.
`greatest` has lost its winner and does not know the runner-up, so it is computed again from the log, and gives 5.

The log has a budget. A member that is dropped from it can no longer be corrected, and becomes a part of the base.

Accumulators that have members end with one more item, the *tally*: `[COUNT, NEWEST, BASE]`. It has the number of the
members, the time of the newest member, and the base, which is None while it is empty.

What holds after each `settle`: the accumulators have the input of the base plus their members in the log, and `COUNT`
is the number of these members. The exception is a `fold` with `takes_each_update`, which keeps withdrawn items too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from zbroker.streams.codec import pack, unpack
from zbroker.streams.events import NO_TIME, Events, EventsFailed, Origin
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.columns import Accumulators, Aggregates, Column
from zbroker.streams.operators.distinct_sets import DistinctSets
from zbroker.streams.operators.history import Entry, key_of
from zbroker.streams.operators.result_log import ResultLog
from zbroker.streams.replacements import UNKNOWN, are_same
from zbroker.streams.state_store import time_at

COUNT, NEWEST, BASE = range(3)

Member = list[Any]
"""An item for each aggregate."""
Group = tuple[bytes, int, int]
"""The key, the earliest time and the end of the times of the members that some accumulators have."""
EditGroups = Callable[[list[Entry], Callable[[Accumulators, list[Entry]], None]], None]


class Members:
    """The members of one operator. Accumulators are given by their keys in the store, which are loaded.

    Args:
        touch: is called with all accumulators that have changed.
        sorts: whether a member that is out of order has `fold` computed again. Pairs of joins seldom are in order.
    """

    def __init__(
        self,
        context: Context,
        log: ResultLog,
        aggregates: Aggregates,
        sets: DistinctSets,
        touch: Callable[[list[Accumulators]], None],
        *,
        sorts: bool,
    ) -> None:
        self.log = log
        self._sorts = sorts
        self._context = context
        self._values = context.store.values
        self._aggregates = aggregates
        self._width = len(aggregates.all)
        self._folds = [
            slot
            for slot, aggregate in enumerate(aggregates.all)
            if aggregate.is_fold and not aggregate.takes_each_update
        ]
        self._sets = sets
        self._touch = touch
        self._withdrawn: dict[tuple[bytes, bytes], list[Member]] = defaultdict(list)
        """By the accumulators' key and the log's name: the members that wait for their corrections."""
        self._stale: dict[bytes, set[int]] = defaultdict(set)
        """By the accumulators' key: the slots that have to be computed again."""

    def _with_tally(self, kept: Accumulators | None) -> Accumulators:
        """Returns accumulators that can take members."""
        if not kept:
            return [*self._aggregates.initial(), [0, NO_TIME, None]]
        if len(kept) == self._width:
            base = [self._copy(slot, kept) for slot in range(self._width)]
            self._touch([base])
            kept.append([0, NO_TIME, base])
        return kept

    def _copy(self, slot: int, kept: Accumulators) -> Any:
        return self._sets.copy(kept[slot]) if self._aggregates.all[slot].is_set else unpack(pack(kept[slot]))

    def _base_of(self, kept: Accumulators) -> Accumulators:
        base: Accumulators = kept[-1][BASE] or self._aggregates.initial()
        kept[-1][BASE] = base
        return base

    # Events ---

    def add_to_bases(self, targets: list[Accumulators], columns: list[Column], origins: list[Origin]) -> None:
        """Adds events that are no members to the bases of their targets."""
        if indexes := [index for index, kept in enumerate(targets) if len(kept) > self._width]:
            self._add([self._base_of(targets[index]) for index in indexes], indexes, columns, origins)

    def _add(
        self, targets: list[Accumulators], indexes: Sequence[int], columns: list[Column], origins: list[Origin]
    ) -> None:
        columns = [column._replace(items=[column.items[index] for index in indexes]) for column in columns]
        self._aggregates.add(targets, columns, [origins[index] for index in indexes])
        self._touch(targets)

    def add(self, events: Events, names: list[bytes], keys: list[bytes], indexes: Sequence[int]) -> None:
        """Logs events under their names, and adds the event with each index to the accumulators under a key."""
        columns = self._aggregates.columns(events, self._context.warn_for_pipeline)
        members = list(map(list, zip(*[column.items for column in columns], strict=True)))
        self.log.append(names, members, events.origins)
        values = self._values
        values.update({stored: self._with_tally(values[stored]) for stored in dict.fromkeys(keys)})
        targets, added = [], []
        for stored, index in zip(keys, indexes, strict=True):
            if self._withdrawn and (former := self._withdrawn.get((stored, names[index]))):
                with _failing(events.origins[index]):
                    self._replace(stored, former.pop(0), members[index])
                continue
            kept = values[stored]
            tally = kept[-1]
            tally[COUNT] += 1
            if events.times[index] >= tally[NEWEST]:
                tally[NEWEST] = events.times[index]
            elif self._folds and self._sorts:
                self._stale[stored].update(self._folds)
            targets.append(kept)
            added.append(index)
        self._add(targets, added, columns, events.origins)

    def withdraw(self, stored: bytes, name: bytes, members: list[Member]) -> bool:
        """Marks members as withdrawn from some accumulators. Returns False if these have no members at all.

        The members stay in for now. `add` replaces them if their corrections follow, and `settle` removes the others.
        """
        has_members = len(self._values[stored] or ()) > self._width
        if has_members:
            self._withdrawn[stored, name] += members
        return has_members

    def _replace(self, stored: bytes, former: Member, member: Member) -> None:
        kept = self._values[stored]
        for slot, (aggregate, old, new) in enumerate(zip(self._aggregates.all, former, member, strict=True)):
            if aggregate.takes_each_update:
                self._aggregates.add_rows(kept, [member], [slot])
                continue
            if are_same(old, new):
                continue
            try:
                is_known = old is not None and slot not in self._stale.get(stored, ())
                replaced = aggregate.replace(kept[slot], old, new) if is_known else UNKNOWN
                if replaced is not UNKNOWN:
                    kept[slot] = replaced
                    continue
                self._stale[stored].add(slot)
                if new is not None:  # an item that no accumulator takes fails now, with its record
                    aggregate.add(aggregate.initial(), unpack(pack(new)))
            except Exception as error:
                raise aggregate.explain(new, error)  # noqa: B904 - it has the error as its cause

    def settle(self, group_of: Callable[[bytes], Group]) -> None:
        """Takes the withdrawn members out of their accumulators, and computes again what has to be."""
        for (stored, _), members in self._withdrawn.items():
            self._values[stored][-1][COUNT] -= len(members)
            for member in members:
                self._replace(stored, member, [None] * self._width)
        self._withdrawn.clear()
        spans: dict[tuple[int, int], dict[bytes, bytes]] = defaultdict(dict)
        for stored in self._stale:
            key, earliest, end = group_of(stored)
            spans[earliest, end][key] = stored
        for (earliest, end), by_key in spans.items():
            for stored in by_key.values():
                self._reset(self._values[stored], self._stale[stored])
            for name, packed in self.log.history.between(earliest, end, by_key):
                stored = by_key[key_of(name)]
                self._add_entry(self._values[stored], name, packed, self._stale[stored])
        self._stale.clear()

    def _reset(self, kept: Accumulators, slots: Iterable[int]) -> None:
        """Sets some accumulators back to the base."""
        base = kept[-1][BASE]
        for slot in slots:
            aggregate = self._aggregates.all[slot]
            if aggregate.is_set:
                self._sets.drop(kept[slot])
            kept[slot] = aggregate.initial() if base is None else self._copy(slot, base)
        self._touch([kept])

    def _add_entry(self, kept: Accumulators, name: bytes, packed: bytes, slots: Iterable[int] | None = None) -> None:
        """Adds the members of an entry of the log to some accumulators, or to all."""
        origin = Origin("aggregate", -1, -1, time_at(name, 0), key_of(name), number=-1)
        if packed and self._context.admit(origin, None):
            with _failing(origin):
                self._aggregates.add_rows(kept, unpack(packed), slots)
            self._touch([kept])

    def adopt(self, kept: Accumulators, entries: list[Entry]) -> None:
        """Adds entries of the log to accumulators that are from before the log."""
        kept[:] = self._with_tally(kept)
        for name, packed in entries:
            self._add_entry(kept, name, packed)
            kept[-1][COUNT] += len(unpack(packed))
            kept[-1][NEWEST] = max(kept[-1][NEWEST], time_at(name, 0))

    def discard(self, until: int, limit: int, edit_groups: EditGroups) -> int:
        """Makes room in the log as `History.discard` does, and ends the transaction. Returns the work done."""
        done, dropped = self.log.history.discard(until, limit)
        if dropped:
            edit_groups([entry for entry in dropped if entry[1]], self._make_final)
        self.log.save()
        return done

    def _make_final(self, kept: Accumulators, entries: list[Entry]) -> None:
        """Moves the members of entries that have left the log into the base."""
        if len(kept) <= self._width:
            return
        base = self._base_of(kept)
        kept[-1][COUNT] -= sum(len(unpack(packed)) for _, packed in entries)
        if kept[-1][COUNT]:
            for name, packed in entries:
                self._add_entry(base, name, packed)
            return
        kept.pop()
        for slot, aggregate in enumerate(self._aggregates.all):
            if aggregate.is_set:
                self._sets.drop(base[slot])
                base[slot] = set()


@contextmanager
def _failing(origin: Origin) -> Iterator[None]:
    """Makes an exception the failure of an event."""
    try:
        yield
    except Exception as error:
        raise EventsFailed({origin: error}) from error


def is_empty(kept: Accumulators, aggregates: Aggregates) -> bool:
    """Returns whether accumulators have had only members, and have none left."""
    return not kept or (len(kept) > len(aggregates.all) and not kept[-1][COUNT] and kept[-1][BASE] is None)


def split_by_names(events: Events) -> tuple[Events, Events]:
    """Returns the events that are final, and the events that may be corrected."""
    named = [index for index, origin in enumerate(events.origins) if origin.result]
    if not named:
        return events, Events()
    if len(named) == len(events):
        return Events(), events
    return events.take([index for index, origin in enumerate(events.origins) if not origin.result]), events.take(named)
