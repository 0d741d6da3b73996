"""Aggregates rows whose values keep changing, such as running totals, so that only each row's newest value counts.

Suppose that one step keeps a total for each customer, and a later step takes the sum and the top three of these totals
for each country. When Ann's total changes from 10 to 15, the 15 must replace the 10. A sum could subtract the 10, but
floats would drift, and `top` or `greatest` cannot take a value out at all. So the later step keeps each row's newest
items here, and aggregates them again.

To keep that cheap, the rows of one key, its *group*, are in a tree. The hash of a row's id gives the row's path, with
two bits for each level. A leaf has up to `LEAF_ROWS_MAX` rows, and is split when it gets more. An update computes one
leaf again and merges the nodes on its path, whatever the aggregate is, and nothing is ever subtracted.

The sets of `distinct` are too large to have in each node. For them, the store counts how many rows have each value.

`add` and `withdraw` only collect a transaction's changes. After `settle`, each node has the accumulators of all rows
below it, so the root has those of the group. A group without rows has no root.

=========================== ==============================================================================
key in the store            value
=========================== ==============================================================================
`T` group, path             [accumulators, a leaf's encoded rows or None]
`S`                         the number of the last update, by which `last` decides a tie
`D` group, slot             how many distinct values the group's rows have
`D` group, slot, identity   how many of its rows have a value
=========================== ==============================================================================
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from functools import reduce
from hashlib import blake2b
from typing import Any

import msgspec

from zbroker.streams.codec import identity, new_packer, pack, unpack
from zbroker.streams.events import NO_TIME, Events, EventsFailed, Origin, apply
from zbroker.streams.operators.columns import Accumulators, Aggregates, Column
from zbroker.streams.operators.distinct_sets import DistinctSets
from zbroker.streams.operators.key_rows import SHARED, KeyRows, key_with_length
from zbroker.streams.replacements import are_same
from zbroker.streams.state_store import StateStore

LEAF_ROWS_MAX = 12
"""Larger leaves need fewer nodes, but an update aggregates and writes all rows of its leaf again."""
BRANCHES = [bytes([number]) for number in range(4)]
"""An update reads all children of each node on its path, and writes only one child."""
HASH_BYTES = 16
GROUP_ROWS: KeyRows = {b"T": key_with_length(), b"D": key_with_length(), b"S": SHARED}

LeafRows = dict[bytes, list[bytes]]
"""By the hash of a row's id: the packed items of each event that was made of the row, as by `flat_map`."""

_decode_rows = msgspec.msgpack.Decoder(LeafRows).decode


class _Changes(msgspec.Struct):
    """What a transaction does to a group.

    Attributes:
        origin: the last event, which is blamed if the group's accumulators cannot be merged.
        trial: accumulators to which each event is added at once, so that an item of a wrong type fails its own event.
        repeated: the added rows that come from an edit of the program. They keep their times.
    """

    origin: Origin
    trial: Accumulators
    withdrawn: set[bytes] = set()
    added: LeafRows = {}
    repeated: set[bytes] = set()


class PresentRows:
    """The rows of one operator. They have no part in a `fold`, which takes each update.

    Attributes:
        exist: whether any group may have rows.
    """

    def __init__(self, store: StateStore, prefix: bytes, aggregates: Aggregates) -> None:
        self.exist = bool(store.local.scan(prefix + b"T", prefix + b"U", 1))
        self._store = store
        self._prefix = prefix
        self._aggregates = aggregates
        self._slots = [slot for slot, one in enumerate(aggregates.all) if not one.is_fold]
        self._timed = [slot for slot in self._slots if aggregates.all[slot].timed]
        self._lasts = [slot for slot in self._timed if aggregates.all[slot].of_updates == "right"]
        self._counted = [slot for slot in self._slots if aggregates.all[slot].is_set]
        self._merged = [slot for slot in self._slots if slot not in self._counted]
        self._changes: dict[bytes, _Changes] = {}
        self._references: Counter[tuple[int, bytes]] = Counter()
        """By slot and identity: how many more rows of the group that is being settled have a value."""

    def _root(self, key: bytes) -> bytes:
        return b"%bT%b%b" % (self._prefix, len(key).to_bytes(4), key)

    def _set(self, key: bytes, slot: int) -> bytes:
        return b"%bD%b%b%b" % (self._prefix, len(key).to_bytes(4), key, slot.to_bytes(2))

    # Events ---

    def withdraw(self, events: Events) -> None:
        """Removes the rows that events name."""
        for changes, origin in zip(self._changes_for(events), events.origins, strict=True):
            name = _hash(origin.row)
            changes.withdrawn.add(name)
            if changes.added.pop(name, None):
                changes.repeated.discard(name)

    def add(self, events: Events, columns: list[Column]) -> list[Column]:
        """Adds events to their rows. Returns the columns with only the items for `fold`."""
        groups = self._changes_for(events)
        own = self._only(self._slots, columns)
        if self._lasts:
            self._number(own, len(events))
        self._aggregates.add([changes.trial for changes in groups], own, events.origins)
        items = map(list, zip(*[column.items for column in own], strict=True))
        packed = apply(new_packer(), items, events.origins)
        for changes, origin, member in zip(groups, events.origins, packed, strict=True):
            changes.added.setdefault(_hash(origin.row), []).append(member)
            changes.origin = origin
            if origin.repeats and self._timed:
                changes.repeated.add(_hash(origin.row))
        return self._only([slot for slot in range(len(columns)) if slot not in self._slots], columns)

    def _number(self, columns: list[Column], count: int) -> None:
        """Gives the items of `last` the numbers of their arrivals."""
        first = self._store.get(self._prefix + b"S") or 0
        self._store.put(self._prefix + b"S", first + count)
        for slot in self._lasts:
            items = [item and [*item, number] for number, item in enumerate(columns[slot].items, first + 1)]
            columns[slot] = columns[slot]._replace(items=items)

    def _only(self, slots: list[int], columns: list[Column]) -> list[Column]:
        """Returns columns that add nothing to any other slot."""
        chosen = list(columns)
        for slot, (aggregate, column) in enumerate(zip(self._aggregates.all, columns, strict=True)):
            if slot not in slots:
                nothing = 0 if aggregate.get is None else None
                chosen[slot] = Column([nothing] * len(column.items), set(), column.add)
        return chosen

    def _changes_for(self, events: Events) -> list[_Changes]:
        """Returns the changes of each event's group."""
        self.exist = True
        new = {key: origin for key, origin in zip(events.keys, events.origins, strict=True) if key not in self._changes}
        self._store.load(map(self._root, new))
        for key, origin in new.items():
            root = self._store.values[self._root(key)]
            self._changes[key] = _Changes(origin, unpack(pack(root[0])) if root else self._empty())
        return [self._changes[key] for key in events.keys]

    def _empty(self) -> Accumulators:
        return [None if one.is_fold else one.initial() for one in self._aggregates.all]

    # The tree ---

    def settle(self) -> None:
        """Writes this transaction's changes into the trees."""
        for key, changes in self._changes.items():
            self._count(changes.added.values(), 1)
            self._update(self._root(key), 0, changes.withdrawn.union(changes.added), changes)
            self._store_references(key)
        self._changes.clear()

    def _update(self, stored: bytes, depth: int, names: Iterable[bytes], changes: _Changes) -> None:
        """Changes some rows below a loaded node."""
        values = self._store.values
        node = values[stored]
        if node is None or node[1] is not None:
            rows = self._changed_rows(_decode_rows(node[1]) if node else {}, names, changes)
            if len(rows) <= LEAF_ROWS_MAX:
                values[stored] = self._leaf(rows, changes.origin)
                return
            names, changes = rows, _Changes(changes.origin, [], added=rows)
        self._store.load(stored + branch for branch in BRANCHES)
        for branch, own in _by_branch(names, depth).items():
            self._update(stored + branch, depth + 1, own, changes)
        children = [child[0] for branch in BRANCHES if (child := values[stored + branch])]
        try:
            values[stored] = [reduce(self._merge, children), None] if children else None
        except Exception as error:
            raise EventsFailed({changes.origin: error}) from error

    def _changed_rows(self, rows: LeafRows, names: Iterable[bytes], changes: _Changes) -> LeafRows:
        for name in names:
            former = rows.pop(name) if name in changes.withdrawn and name in rows else []
            self._count([former], -1)
            if name in changes.added:
                members = changes.added[name]
                if former and name in changes.repeated:
                    members = [self._with_former_times(member, former[0]) for member in members]
                rows[name] = rows.get(name, []) + members
        return rows

    def _with_former_times(self, member: bytes, former: bytes) -> bytes:
        """Returns a row's items with their former times and numbers. An unknown time is the earliest."""
        items, before = unpack(member), unpack(former)
        for slot in self._timed:
            if items[slot] is not None:
                time, _, *number = before[slot] or (NO_TIME, None)
                items[slot] = [time, items[slot][1], *number]
        return pack(items)

    def _leaf(self, rows: LeafRows, origin: Origin) -> list[Any] | None:
        """Returns the node for a few rows. Their order decides ties, so it must not be the order of arrival."""
        if not rows:
            return None
        kept = self._empty()
        try:
            members = [unpack(member) for name in sorted(rows) for member in rows[name]]
            self._aggregates.add_rows(kept, members, self._merged)
        except Exception as error:
            raise EventsFailed({origin: error}) from error
        return [kept, msgspec.msgpack.encode(rows)]

    def _merge(self, one: Accumulators, other: Accumulators) -> Accumulators:
        merged = list(one)
        for slot in self._merged:
            merge = self._aggregates.all[slot].merge
            assert merge is not None
            merged[slot] = merge(one[slot], other[slot])
        return merged

    # Distinct values ---

    def _count(self, rows: Iterable[list[bytes]], change: int) -> None:
        if not self._counted:
            return
        for items in (unpack(member) for members in rows for member in members):
            for slot in self._counted:
                if items[slot] is not None:
                    self._references[slot, identity(items[slot])] += change

    def _store_references(self, key: bytes) -> None:
        store = self._store
        store.load(self._set(key, slot) + value for slot, value in self._references)
        for (slot, value), change in self._references.items():
            whole = self._set(key, slot)
            before = store.values[whole + value] or 0
            store.values[whole + value] = before + change or None
            size = (store.get(whole) or 0) + bool(before + change) - bool(before)
            store.values[whole] = size or None
        self._references.clear()

    # Results ---

    def has_rows(self, key: bytes) -> bool:
        """Returns whether a group has any row."""
        return self.exist and self._store.get(self._root(key)) is not None

    def had_only_rows(self, kept: Accumulators, ignores_last: bool) -> bool:
        """Returns whether no other records have left a trace in a group's accumulators."""
        aggregates = self._aggregates.all
        slots = [slot for slot in self._slots if not (ignores_last and slot in self._lasts)]
        return all(are_same(kept[slot], aggregates[slot].initial()) for slot in slots)

    def on_top_of(self, key: bytes, kept: Accumulators, sets: DistinctSets) -> Accumulators | Exception:
        """Returns a group's accumulators with its rows, for a result; or the error with which merging has failed."""
        if not self.has_rows(key):
            return kept
        try:
            merged = self._merge(kept, self._store.values[self._root(key)][0])
        except Exception as error:
            return error
        for slot in self._counted:
            whole = self._set(key, slot)
            others = sets.copy(kept[slot])
            identities = map(identity, others) if type(others) is set else others[2]
            uncounted = {value for value in identities if not self._store.get(whole + value)}
            merged[slot] = [None, self._store.get(whole) or 0, uncounted]
        return merged


def _hash(row: bytes) -> bytes:
    return blake2b(row, digest_size=HASH_BYTES).digest()


def _by_branch(names: Iterable[bytes], depth: int) -> dict[bytes, list[bytes]]:
    """Returns hashes by the branch that their next two bits choose."""
    at, pair = divmod(depth, 4)
    shift = 6 - 2 * pair
    branches: dict[bytes, list[bytes]] = defaultdict(list)
    for name in names:
        branches[BRANCHES[name[at] >> shift & 3]].append(name)
    return branches
