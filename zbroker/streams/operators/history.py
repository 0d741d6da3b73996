"""Keeps a step's past state within a budget of bytes, for records and corrections that arrive out of order.

A window keeps its closed windows here, for example, so that a delayed record can still be added to them. An *entry* has
a time, a key, and a value that only the step understands. Its *name* sorts by time, and then by key.

When the budget is full, the earliest entries leave it. If they were all dropped, a busy key would push out the last
window of a silent key, and the silent key could not go on where it had stopped. So the newest of each key's entries
that have left the budget stay, as the key's *edge*. A key whose records are in order thus finds all that it needs,
however long it was silent. Only if too many keys have edges, the earliest edges are dropped too.

The step must be able to tell an entry that was dropped from one that has never existed. So each key has a *limit*, and
entries at or before the limit may have been dropped. Keys without a row of their own share a *common limit*.

Example: a key's entries of 10:01, 10:02 and 10:03 leave the budget, and `Budget.reach` is one minute. That of 10:03
becomes the key's edge. The other two are dropped, and the key's limit becomes 10:02. A record for 10:02 is now late,
whereas one for 10:03 finds its entry, and one for 10:04 may begin a new entry.

What always holds:

- An entry is either within the budget or in an edge, never in both.
- If an entry is absent and its time is after its key's limit, it has never existed, or its key was erased.
- No limit is after `horizon`, so a later time needs no look at the key's row.

================== ===========================================================================================
key in the store   value
================== ===========================================================================================
`r`                the `Blocks` with the entries within the budget
`e`                the `Blocks` with the edges
`k` key            the key's limit, and the times of its edge
`n`                the limit of all other keys, the highest limit, and the number of keys that have an edge
================== ===========================================================================================
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import Any, NamedTuple

from zbroker.streams.codec import unpack
from zbroker.streams.events import END_OF_TIME, NO_TIME
from zbroker.streams.operators.blocks import Blocks, entries_of
from zbroker.streams.operators.key_rows import SHARED, KeyRows, OnDelete, RowKind, key_after
from zbroker.streams.state_store import StateStore, time_at, time_bytes

BEYOND_HISTORY = (
    "the app no longer has its key's results of that time, since its history is full or began later; if it is full, "
    "raise App(history=…)"
)
SPARE_SHARE = 64
"""Discarding frees 1/64 of the budget more than it has to, so that not every transaction has to write edges."""

Entry = tuple[bytes, bytes]
"""A name and its value."""


def entry_name(time: bytes, key: bytes, suffix: bytes = b"") -> bytes:
    """Returns an entry's name. `time` is from `time_bytes`, and `suffix` tells a key's entries of one time apart."""
    return b"%b%b\0%b%b" % (time, key, suffix, len(key).to_bytes(4))


def key_of(name: bytes) -> bytes:
    """Returns the key in an entry's name."""
    return name[8 : 8 + int.from_bytes(name[-4:])]


class Budget(NamedTuple):
    """How much a history keeps.

    Attributes:
        size: the bytes of its entries, without the edges.
        keys: how many keys may have an edge.
        reach: an edge has the entries of so many ms up to its newest entry.
        entries: so many entries stay, whatever their size is.
    """

    size: int
    keys: int
    reach: int
    entries: int = 0


NO_BUDGET = Budget(0, 0, 1)
"""For an operator that only shows its state."""


class History:
    """The history of one step in one task. A transaction has to end with `save`, and may `discard` just before.

    An entry is never deleted by its step, which can only give it an empty value.

    Attributes:
        horizon: the highest limit of any key. No later entry has been dropped.
        extra: bytes beyond the budget, for entries that have a budget of their own (`future`).
    """

    def __init__(
        self, store: StateStore, prefix: bytes, budget: Budget, weigh: Callable[[bytes], int] | None = None
    ) -> None:
        self._store = store
        self._prefix = prefix
        self._budget = budget
        self.extra = 0
        self._recent = Blocks(store, prefix + b"r", weigh)
        self._edges = Blocks(store, prefix + b"e")
        self.horizon: int
        self._common_limit: int
        self._keys: int
        self._saved = store.get(prefix + b"n") or [NO_TIME, NO_TIME, 0]
        self._common_limit, self.horizon, self._keys = self._saved
        self._earliest = NO_TIME
        """No entry within the budget has an earlier time."""

    @property
    def latest(self) -> int:
        """No committed or dropped entry has a later time."""
        return max(self.horizon, time_at(self._recent.last, 0))

    def get(self, name: bytes) -> bytes | None:
        """Returns an entry's value, or None. Names are found fastest in their order."""
        value = self._recent.get(name)
        return self._edges.get(name) if value is None else value

    def get_many(self, names: Collection[bytes]) -> dict[bytes, bytes]:
        """Returns the values of those entries that exist."""
        found = self._recent.get_many(names)
        return self._edges.get_many(names) | found if self._edges.count or self._edges.changes else found

    def update(self, entries: dict[bytes, bytes]) -> None:
        """Adds entries, or replaces their values."""
        if not entries:
            return
        first = min(entries)
        self._earliest = min(self._earliest, time_at(first, 0))
        self._recent.changes.update(entries)
        if first <= self._edges.last:
            for name in self._edges.get_many(entries):
                self._edges.changes[name] = self._recent.changes.pop(name)

    def between(self, earliest: int, end: int, keys: Container[bytes]) -> list[Entry]:
        """Returns some keys' entries from one time to before another, in order. It reads those of all keys."""
        low, high = time_bytes(earliest), time_bytes(end)
        found: dict[bytes, bytes] = {}
        for blocks in self._edges, self._recent:
            found.update(entry for entry in blocks.committed(low, high) if key_of(entry[0]) in keys)
            for name, value in blocks.changes.items():
                if low <= name < high and value is not None and key_of(name) in keys:
                    found[name] = value
        return sorted(found.items())

    def committed(self, low: bytes, high: bytes) -> Iterator[Entry]:
        """Yields the committed entries from one name to before another, in order. It reads no further than needed."""
        return merge(self._edges.committed(low, high), self._recent.committed(low, high))

    # Limits ---

    def may_have_dropped(self, time: int, key: bytes) -> bool:
        """Returns whether a time is at or before a key's limit."""
        return time <= self.horizon and time <= self._edge_of(key)[0]

    def _edge_of(self, key: bytes) -> tuple[int, list[int]]:
        limit, times = self._store.get(self._prefix + b"k" + key) or (self._common_limit, [])
        return limit, times

    def begin_after(self, limit: int, key: bytes | None = None) -> None:
        """Sets the limit of one key, or of all other keys, for a step that has run without a history."""
        self.horizon = max(self.horizon, limit)
        if key is None:
            self._common_limit = limit
        elif limit != self._common_limit:
            self._store.put(self._prefix + b"k" + key, [limit, []])

    # Discarding ---

    def is_full(self, until: int) -> bool:
        """Returns whether `discard` has work."""
        is_too_large = self._recent.size > self._budget.size + self.extra and self._recent.count > self._budget.entries
        return (is_too_large and self._earliest <= until) or self._keys > self._budget.keys

    def discard(self, until: int, most: int) -> tuple[int, list[Entry]]:
        """Makes room by looking at up to `most` entries, whose times are at most `until`.

        Returns:
            At how many entries it has looked, and the entries that it has dropped, in order.
        """
        if most <= 0 or not self.is_full(until):
            return 0, []
        if self._keys > self._budget.keys:
            dropped = self._drop_earliest_edges(most)
            return len(dropped), dropped
        leaving = self._take_earliest(until, min(most, self._recent.count - self._budget.entries))
        return len(leaving), self._move_edges(leaving)

    def _take_earliest(self, until: int, most: int) -> list[Entry]:
        """Removes the earliest entries from the budget, and returns them."""
        recent = self._recent
        surplus = recent.size - self.extra - self._budget.size + self._budget.size // SPARE_SHARE
        border = time_bytes(until + 1)
        taken: list[Entry] = []
        for block in recent.blocks_from(b""):
            share = -(-surplus * len(block.entries) // block.size)
            entries = recent.committed(block.low, min(border, block.last + b"\0"))
            taken += islice(entries, min(share, len(block.entries), most - len(taken)))
            surplus -= block.size
            if not taken:
                self._earliest = time_at(min([*block.entries, *recent.changes]), 0)
            if surplus <= 0 or len(taken) == most or block.last >= border:
                break
        recent.changes.update((name, None) for name, _ in taken)
        return taken

    def _move_edges(self, leaving: list[Entry]) -> list[Entry]:
        """Adds entries to the edges of their keys. Drops and returns the entries that are then out of reach."""
        by_key: dict[bytes, list[Entry]] = defaultdict(list)
        for entry in leaving:
            by_key[key_of(entry[0])].append(entry)
        self._store.load(self._prefix + b"k" + key for key in by_key)
        dropped: list[Entry] = []
        passed: list[tuple[int, bytes]] = []
        for key, entries in by_key.items():
            limit, former = self._edge_of(key)
            times = {time_at(name, 0) for name, _ in entries}.union(former)
            border = max(times) - self._budget.reach
            first_kept = time_bytes(border + 1)
            dropped += [entry for entry in entries if entry[0] < first_kept]
            self._edges.changes.update(entry for entry in entries if entry[0] >= first_kept)
            passed += [(time, key) for time in former if time <= border]
            limit = max([limit, *(time for time in times if time <= border)])
            self._store.put(self._prefix + b"k" + key, [limit, sorted(time for time in times if time > border)])
            self.horizon = max(self.horizon, limit)
            self._keys += not former
        for time, key in sorted(passed):
            dropped += self._drop_from_edge(time, key)
        return sorted(dropped)

    def _drop_from_edge(self, time: int, key: bytes) -> list[Entry]:
        start = time_bytes(time) + key
        found = [entry for entry in self._edges.committed(start + b"\0", start + b"\1") if key_of(entry[0]) == key]
        self._edges.changes.update((name, None) for name, _ in found)
        return found

    def _drop_earliest_edges(self, most: int) -> list[Entry]:
        """Drops and returns the earliest entries of all edges. A key whose edge has gone gets the common limit."""
        surplus = self._keys - self._budget.keys + self._budget.keys // SPARE_SHARE
        dropped = list(islice(self._edges.committed(b"", time_bytes(END_OF_TIME)), min(most, surplus)))
        self._edges.changes.update((name, None) for name, _ in dropped)
        newest = {key_of(name): time_at(name, 0) for name, _ in dropped}
        self._store.load(self._prefix + b"k" + key for key in newest)
        for key, time in newest.items():
            limit, former = self._edge_of(key)
            limit = max(limit, time)
            times = [later for later in former if later > time]
            self._store.put(self._prefix + b"k" + key, [limit, times] if times else None)
            self.horizon = max(self.horizon, limit)
            if not times:
                self._common_limit = max(self._common_limit, limit)
                self._keys -= bool(former)
        return dropped

    def save(self) -> None:
        """Writes this transaction's changes into the store."""
        self._recent.save()
        self._edges.save()
        if (totals := [self._common_limit, self.horizon, self._keys]) != self._saved:
            self._store.put(self._prefix + b"n", totals)
            self._saved = totals


class _BlockKind(RowKind):
    """Finds and deletes the entries of erased keys in a history's blocks. Each block has entries of many keys."""

    def __init__(self, name: bytes, weigh: Callable[[bytes], int] | None, on_delete: OnDelete | None) -> None:
        self._name = name
        self._weigh = weigh
        self._on_entry = on_delete

    def keys_in(self, _suffix: bytes, packed: bytes, /) -> Iterable[bytes]:
        return set(map(key_of, entries_of(packed)))

    def delete(self, store: StateStore, prefix: bytes, stored: bytes, keys: Collection[bytes], /) -> None:
        blocks = Blocks(store, prefix + self._name, self._weigh)
        for name, value in entries_of(store.local.get_many([stored])[stored]).items():
            if key_of(name) in keys:
                blocks.changes[name] = None
                if value and self._on_entry is not None:
                    self._on_entry(store, prefix, unpack(value))
        blocks.save()


class _TotalsKind(RowKind):
    """Removes an erased key from the totals of a history's blocks. They have the last entry's name, with its key."""

    def __init__(self, name: bytes) -> None:
        self._name = name

    def keys_in(self, _suffix: bytes, packed: bytes, /) -> Iterable[bytes]:
        return (key_of(unpack(packed)[2]),)

    def delete(self, store: StateStore, prefix: bytes, stored: bytes, _keys: Collection[bytes], /) -> None:
        size, count, last = store.get(stored)
        start = prefix + self._name + b"b"
        later = store.scan(start + last[:8], prefix + self._name + b"c", count + 1)
        store.put(stored, [size, count, later[-1][len(start) :] if later else last[:8]])


def history_rows(
    name: bytes, weigh: Callable[[bytes], int] | None = None, on_delete: OnDelete | None = None
) -> KeyRows:
    """Returns the kinds of rows that a history stores under a name, so that erased keys can be deleted (`key_rows`).

    `on_delete` gets the value of each deleted entry.
    """

    def uncount(store: StateStore, prefix: bytes, edge: list[Any]) -> None:
        if edge[1]:
            common_limit, horizon, keys = store.get(prefix + name + b"n")
            store.put(prefix + name + b"n", [common_limit, horizon, keys - 1])

    return {
        name + b"rb": _BlockKind(name + b"r", weigh, on_delete),
        name + b"eb": _BlockKind(name + b"e", None, on_delete),
        name + b"k": key_after(0, uncount),
        name + b"rn": _TotalsKind(name + b"r"),
        name + b"en": _TotalsKind(name + b"e"),
        name + b"n": SHARED,
    }
