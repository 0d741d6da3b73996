"""Holds a task's state for its operators: values by key, which change in transactions.

A value is in up to three places. The task's commit log is the source of truth. The `LocalStore` is a copy on this
machine's disk, and the cache has the bytes of recently used keys.

Operators work on decoded values in `StateStore.values`, which exist for one transaction. An operator loads the keys
that it needs, and then assigns new values or changes them in place. At the end, `changes` encodes each loaded value and
compares it with the bytes that were loaded, so a change in place counts too. The task stores the changes, and calls
`commit`. After a failure it calls `rollback` instead.

The task may collect several transactions for one write to the commit log (`task.deferred`). Until that write, `local`
supplies their changes from memory. So for operators, *committed* means that a value's transaction has ended.

What always holds: `local` and the cache have no change of the present transaction. So a rollback only has to forget the
decoded values, and a direct read of `local` shows the state as it was when the transaction began.

`Series` and `TimeIndex` are two layouts of keys that many operators use. A series sorts by key and then by time, to
find one key's values in a period. An index sorts by time first, to find the work that is due for any key.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

from zbroker.errors import SerializationError
from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.events import END_OF_TIME

ENTRY_OVERHEAD = 130
"""Bytes that Python needs for an entry of the cache, besides its key and value."""
KEPT_RECORD_MAX = 6 << 20
"""The most bytes that a task keeps of one input record, in its state or as a dead letter. They fit into a commit."""

Changes = dict[bytes, bytes | None]
"""New values by key; None deletes."""


class LocalStoreDamaged(Exception):
    """The local store cannot be trusted. It has discarded its content, and the task restores it from the commit log."""


class LocalStore(Protocol):
    """Sorted keys with their values. Any method may raise `LocalStoreDamaged`."""

    def get_many(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """The values of those keys that exist."""

    def scan(self, low: bytes, high: bytes, limit: int = -1) -> dict[bytes, bytes]:
        """The first `limit` entries (-1: all) from `low` to before `high`, in order."""

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Makes all changes or none."""

    def clear(self) -> None:
        """Deletes everything."""

    def scrub(self) -> None:
        """Removes the bytes of deleted entries from the disk."""

    def close(self) -> None:
        """Lets another process use the store."""


class StateStore:
    """The state as operators see it.

    Attributes:
        values: the decoded values of this transaction; None for a key that has none. A key must be loaded first.
        cache_limit: bytes of memory that the cache may take.
    """

    def __init__(self, local: LocalStore, cache_limit: int) -> None:
        self.local = local
        self.values: dict[bytes, Any] = {}
        self.cache_limit = cache_limit
        self.cache_size = 0
        self._cache: dict[bytes, bytes] = {}
        self._committed: dict[bytes, bytes] = {}
        """The committed bytes of the keys in `values`."""
        self.inserted: dict[bytes, list[bytes]] = {}
        """For `Series`: the keys that this transaction has set, sorted, by their common beginning."""
        self._pack = new_packer()

    def load(self, keys: Iterable[bytes]) -> None:
        """Puts keys into `values`."""
        values, cache = self.values, self._cache
        new = dict.fromkeys([key for key in keys if key not in values])
        if not new:
            return
        found = {key: cache[key] for key in new if key in cache}
        if len(found) < len(new):
            found |= self.local.get_many([key for key in new if key not in found])
        values.update(new)
        self._decode(found)

    def _decode(self, found: dict[bytes, bytes]) -> None:
        self._committed.update(found)
        self.values.update(zip(found, map(unpack, found.values()), strict=True))

    def get(self, key: bytes) -> Any:
        """A key's value, or None."""
        if key not in self.values:
            self.load((key,))
        return self.values[key]

    def put(self, key: bytes, value: Any) -> None:
        """Sets a key's value; None deletes the key."""
        if key not in self.values:
            self.load((key,))
        self.values[key] = value

    def was_stored(self, key: bytes) -> bool:
        """Returns whether a loaded key had a value when the transaction began."""
        return key in self._committed

    def insert(self, key: bytes, value: Any) -> None:
        """Sets the value of a key that is known to have no committed value. This saves loading the key."""
        self.values[key] = value

    def scan(self, low: bytes, high: bytes, limit: int) -> list[bytes]:
        """The first keys from `low` to before `high`, in order. They are loaded."""
        values = self.values
        touched = [key for key in values if low <= key < high]
        present = [key for key in touched if values[key] is not None]
        stored = self.local.scan(low, high, limit + len(touched) - len(present))
        keys = sorted(present + [key for key in stored if key not in values])[:limit]
        self._decode({key: stored[key] for key in keys if key not in values})
        return keys

    def committed_keys(self, low: bytes, high: bytes, limit: int) -> list[bytes]:
        """As `scan`, but of the keys as the last commit has left them. Its cost does not grow with the transaction."""
        stored = self.local.scan(low, high, limit)
        self._decode({key: value for key, value in stored.items() if key not in self.values})
        return list(stored)

    def changes(self) -> Changes:
        """The changes of this transaction. Raises `SerializationError` for a value that cannot be stored."""
        pack, committed = self._pack, self._committed.get
        try:
            return {
                key: packed
                for key, value in self.values.items()
                if (packed := None if value is None else pack(value)) != committed(key)
            }
        except ValueError as error:  # a value that contains itself, or text that is no Unicode
            raise SerializationError(f"the state cannot be stored: {error}") from error

    def growth(self, changes: Changes) -> tuple[int, int]:
        """By how many keys and bytes the changes make the state grow."""
        committed = self._committed
        added = [len(key) + len(value) for key, value in changes.items() if value is not None]
        removed = [len(key) + len(committed[key]) for key in changes if key in committed]
        return len(added) - len(removed), sum(added) - sum(removed)

    def commit(self, changes: Changes) -> None:
        """Ends the transaction, whose changes `local` has by now."""
        cache, size = self._cache, self.cache_size
        for key, value in (self._committed | changes).items():
            if (old := cache.pop(key, None)) is not None:
                size -= len(key) + len(old) + ENTRY_OVERHEAD
            if value is not None:
                cache[key] = value  # at the end: the dict is in the order of use
                size += len(key) + len(value) + ENTRY_OVERHEAD
        self.cache_size = size
        self.rollback()
        self.evict()

    def evict(self) -> None:
        """Drops the least recently used keys from a cache that is too large.

        It frees a quarter of the cache, because it has to list all keys, and should not do so after each commit.
        """
        if self.cache_size > self.cache_limit:
            for key in list(self._cache):
                self.cache_size -= len(key) + len(self._cache.pop(key)) + ENTRY_OVERHEAD
                if self.cache_size <= self.cache_limit * 3 // 4:
                    break

    def rollback(self) -> None:
        """Forgets the transaction."""
        self.values.clear()
        self._committed.clear()
        self.inserted.clear()


def time_bytes(time: int) -> bytes:
    """A time as 8 bytes that sort as times do."""
    return (time + (1 << 63)).to_bytes(8)


def time_at(key: bytes, at: int) -> int:
    """The time at a position of a key."""
    return int.from_bytes(key[at : at + 8]) - (1 << 63)


class Series:
    """Values by key and time, which are read by ranges of time: panes, sessions, the versions of an as-of join."""

    def __init__(self, store: StateStore, prefix: bytes) -> None:
        self._store = store
        self._prefix = prefix

    def key(self, key: bytes, time: int) -> bytes:
        """The store's key."""
        return b"%b%b%b%b" % (self._prefix, len(key).to_bytes(4), key, time_bytes(time))

    def put(self, key: bytes, time: int, value: Any) -> None:
        """Sets a value; None deletes it."""
        stored = self.key(key, time)
        self._store.put(stored, value)
        inserted = self._store.inserted.setdefault(stored[:-8], [])
        at = bisect_left(inserted, stored)
        is_listed = at < len(inserted) and inserted[at] == stored
        if value is None and is_listed:
            del inserted[at]
        elif value is not None and not is_listed:
            inserted.insert(at, stored)

    def between(self, key: bytes, earliest: int, end: int, limit: int | None = None) -> list[tuple[int, Any]]:
        """The first times and values of a key from one time to before another."""
        store, low, high = self._store, self.key(key, earliest), self.key(key, end)
        inserted = store.inserted.get(low[:-8], [])
        first, last = bisect_left(inserted, low), bisect_left(inserted, high)
        found = set(inserted[first : last if limit is None else min(last, first + limit)])
        page = limit or -1
        while True:
            committed = store.committed_keys(low, high, page)
            present = [stored for stored in committed if store.values[stored] is not None]
            if len(committed) != page or len(present) >= (limit or 0):
                break
            page *= 4  # this transaction has deleted some of them
        return [
            (time_at(stored, len(stored) - 8), store.values[stored]) for stored in sorted(found.union(present))[:limit]
        ]


class TimeIndex:
    """The keys of a store that consist of a prefix, a time and a suffix: open windows, timers, records that expire."""

    def __init__(self, store: StateStore, prefix: bytes) -> None:
        self._store = store
        self._prefix = prefix
        first = store.local.scan(prefix, prefix + b"\xff", 1)
        self.earliest = min((self.split(key)[0] for key in first), default=END_OF_TIME)
        """No key has an earlier time; `END_OF_TIME` if there is no key. It saves most looks into the store."""

    def key(self, time: int, suffix: bytes = b"") -> bytes:
        """The key for a time, which the caller is about to use."""
        if time < self.earliest:
            self.earliest = time
        return self._prefix + time_bytes(time) + suffix

    def split(self, key: bytes) -> tuple[int, bytes]:
        """A key's time and suffix."""
        return time_at(key, len(self._prefix)), key[len(self._prefix) + 8 :]

    def take_due(self, until: int, limit: int) -> list[bytes]:
        """The first keys whose time is at most `until`, in order. The caller deletes them."""
        if self.earliest > until:
            return []
        border = self._prefix + time_bytes(until + 1)
        due = self._store.scan(self._prefix, border, limit + 1)
        following = due[limit:] or self._store.scan(border, self._prefix + b"\xff", 1)
        self.earliest = self.split(following[0])[0] if following else END_OF_TIME
        return due[:limit]

    def heads_between(self, time: int, until: int, length: int) -> list[bytes]:
        """Returns in order the distinct *heads* of the keys after one time and up to another. Some may be deleted.

        A head is the beginning of a key: the prefix, the time, and `length` bytes of the suffix. For windows, that is
        the closing time and the start. So the caller can look up one record key in each window, without reading all
        others.
        """
        store = self._store
        low, high = self._prefix + time_bytes(time + 1), self._prefix + time_bytes(until + 1)
        size = len(low) + length
        heads = {key[:size] for key in store.values if low <= key < high}
        while first := store.committed_keys(low, high, 1):  # one look for each head, whatever the number of its keys
            head = first[0][:size]
            heads.add(head)
            low = (int.from_bytes(head) + 1).to_bytes(size)
        return sorted(heads)
