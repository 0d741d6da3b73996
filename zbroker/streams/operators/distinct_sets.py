"""Stores the large sets of the aggregate `distinct`, with a row of the store for each member.

An accumulator is written as a whole whenever it changes. For a set of a million user ids, each commit would write them
all again. With a row for each member, a commit has only the new members.

The accumulator of a small set is a plain `set`. That of a large set is `[number, count, pending]`:

- `number` identifies the set's rows, and is None until the set is first settled.
- `count` is how many members have rows.
- `pending` has the members that were added since, as *identities*: short bytes that are equal for equal values.

The set's size is `count + len(pending)`, but only after `settle` or `count_once`, because a pending member may have a
row already. For example, `[7, 500, {a, b}]` settles to `[7, 501, set()]` if `a` had a row and `b` had none.

Deleting all rows of a set might not fit into one commit. So `drop` only marks the set, and `clean_up` deletes its rows
bit by bit.

====================== ==========================================
key in the store       value
====================== ==========================================
`u` number, identity   True: a member
`g` number             True: the set's members are to be deleted
`c`                    how many sets have got a number
====================== ==========================================
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Any

from zbroker.streams.codec import identity
from zbroker.streams.operators.key_rows import SHARED, KeyRows
from zbroker.streams.state_store import StateStore

MOVED_MAX = 10_000
"""How many members `settle` stores beyond those that the transaction has added, so that they fit into its commit.

A large set that an earlier version has stored as one value therefore moves into rows over several commits.
"""
SET_ROWS: KeyRows = dict.fromkeys([b"u", b"g", b"c"], SHARED)
"""These rows name no record's key. For an erased key, a set is dropped with the accumulators that have its number."""


class DistinctSets:
    """The large sets of one operator.

    Attributes:
        has_garbage: whether members of dropped sets are left.
    """

    def __init__(self, store: StateStore, prefix: bytes) -> None:
        self._store, self._prefix = store, prefix
        self.has_garbage = bool(store.local.scan(prefix + b"g", prefix + b"h", 1))

    def _range(self, number: int) -> tuple[bytes, bytes]:
        return self._prefix + b"u" + number.to_bytes(8), self._prefix + b"u" + (number + 1).to_bytes(8)

    def settle(self, sets: Iterable[Any], added: int) -> None:
        """Stores new members. Afterwards no member of these sets counts twice."""
        store, room = self._store, MOVED_MAX + added
        large = [kept for kept in sets if type(kept) is list]
        for kept in large:
            if kept[0] is None:
                kept[0] = number = store.get(self._prefix + b"c") or 0
                store.put(self._prefix + b"c", number + 1)
        starts = [self._range(kept[0])[0] for kept in large]
        store.load(start + member for start, kept in zip(starts, large, strict=True) for member in kept[2])
        for start, kept in zip(starts, large, strict=True):
            new = {member for member in kept[2] if store.values[start + member] is None}
            moved = list(islice(new, room))
            store.values.update(dict.fromkeys([start + member for member in moved], True))
            kept[1:] = kept[1] + len(moved), new.difference(moved)
            room -= len(moved)

    def count_once(self, kept: Any) -> None:
        """Makes a copy of a set ready for its result, and stores nothing."""
        if type(kept) is list and kept[1]:
            start = self._range(kept[0])[0]
            self._store.load(start + member for member in kept[2])
            kept[2] = {member for member in kept[2] if self._store.values[start + member] is None}

    def copy(self, kept: Any) -> Any:
        """Returns a new set with the same members. This transaction must not have settled the set."""
        if type(kept) is set:
            return set(kept)
        members = set(kept[2])
        if kept[1]:
            start, end = self._range(kept[0])
            members.update(stored[len(start) :] for stored in self._store.local.scan(start, end))
        return [None, 0, members]

    def merge(self, one: Any, other: Any) -> Any:
        """The union of two sets, which takes their place."""
        if type(one) is set is type(other):
            return one | other
        one, other = (kept if type(kept) is list else [None, 0, set(map(identity, kept))] for kept in (one, other))
        if one[1] < other[1]:
            one, other = other, one
        one[2] |= other[2]
        if other[1]:
            start, end = self._range(other[0])
            one[2].update(stored[len(start) :] for stored in self._store.local.scan(start, end))
            self.drop(other)
        return one

    def drop(self, kept: Any) -> None:
        """Has a set's members deleted by later transactions."""
        if type(kept) is list and kept[1]:
            self._store.insert(self._prefix + b"g" + kept[0].to_bytes(8), True)
            self.has_garbage = True

    def clean_up(self, limit: int) -> int:
        """Deletes up to so many members of the sets that earlier transactions have dropped, and returns how many."""
        if not self.has_garbage:
            return 0
        store, done = self._store, 0
        for stored in store.committed_keys(self._prefix + b"g", self._prefix + b"h", limit):
            members = store.committed_keys(*self._range(int.from_bytes(stored[-8:])), limit - done)
            store.values.update(dict.fromkeys(members))
            done += len(members)
            if done == limit:
                break
            store.values[stored] = None
            done += 1
        self.has_garbage = bool(store.scan(self._prefix + b"g", self._prefix + b"h", 1))
        return done
