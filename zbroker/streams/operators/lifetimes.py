"""`ttl=`: forgets the state of a key that has had no record for a time.

A record that comes after that time finds no state, whether or not the watermark has had it deleted yet. So a replay
gives what the live run gave.

================== ==========================================================================================
key in the store   value
================== ==========================================================================================
`l` key            the event time at the key's last record
`y` time, key      True: the key is to be looked at `ttl` after this time
`w`                [when `ttl=` was given to state that was there before, the first of its keys without `l`]
================== ==========================================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zbroker.streams.events import NO_TIME
from zbroker.streams.state_store import StateStore, TimeIndex


class Lifetimes:
    """The ages of an operator's `k` keys. Without a `ttl`, no key ever expires."""

    def __init__(self, store: StateStore, prefix: bytes, ttl: int | None) -> None:
        self._store, self._prefix, self.ttl = store, prefix, ttl
        self._index = TimeIndex(store, prefix + b"y")
        if ttl is None:  # the stored times go stale from now on
            store.put(prefix + b"w", None)
        self._since: int | None
        self._unseen: bytes | None
        self._since, self._unseen = store.get(prefix + b"w") or (None, None)

    def _begin(self, now: int) -> int:
        """The time at which every key counts as seen."""
        if self._since is None:
            has_state = bool(self._store.local.scan(self._prefix + b"k", self._prefix + b"l", 1))
            self._since, self._unseen = (now, self._prefix + b"k") if has_state else (NO_TIME, None)
            self._store.put(self._prefix + b"w", [self._since, self._unseen])
        return self._since

    def load(self, keys: Sequence[bytes]) -> None:
        """Loads the times of many keys at once, for calls of `renew` with one key each."""
        self._store.load(self._prefix + b"l" + key for key in keys)

    def renew(self, keys: Sequence[bytes], times: Sequence[int]) -> list[int]:
        """Notes a record for each key. Returns the indexes of those before which the key's state has expired."""
        if self.ttl is None or not keys:
            return []
        since, values, expired = self._begin(times[0]), self._store.values, []
        stamps = [self._prefix + b"l" + key for key in keys]
        self._store.load(stamps)
        for index, (stamp, now) in enumerate(zip(stamps, times, strict=True)):
            last = values[stamp]
            if last is None:
                self._store.insert(self._index.key(now, keys[index]), True)
            seen = since if last is None else max(last, since)
            if seen != NO_TIME and seen + self.ttl <= now:
                expired.append(index)
            values[stamp] = max(now, seen)
        return expired

    def doubts(self, keys: Sequence[bytes], times: Sequence[int], watermark: int) -> list[bool]:
        """For each record, whether one that is still to come could end a pause before it, or begin one."""
        if self.ttl is None or not keys:
            return [False] * len(keys)
        since, values, ttl = self._begin(times[0]), self._store.values, self.ttl
        self.load(keys)
        return [
            watermark + ttl <= now or watermark < max(values[self._prefix + b"l" + key] or NO_TIME, since) + ttl <= now
            for key, now in zip(keys, times, strict=True)
        ]

    def has_expired(self, key: bytes, now: int) -> bool:
        """Whether a key's state is gone at a time."""
        if self.ttl is None:
            return False
        return max(self._store.get(self._prefix + b"l" + key) or NO_TIME, self._begin(now)) + self.ttl <= now

    def is_behind(self, watermark: int) -> bool:
        """Whether `clean_up` has work."""
        if self.ttl is None or self._since is None:
            return False
        return self._unseen is not None or self._index.earliest + self.ttl <= watermark

    def clean_up(self, watermark: int, limit: int, forget: Callable[[bytes, int], None] = lambda *_: None) -> int:
        """Looks at up to so many keys, and returns at how many. `forget` gets each key that expires, and the time."""
        store, since = self._store, self._since
        if self.ttl is None or since is None:  # only a record tells the time: without `ttl`, the watermark stood still
            return 0
        if self._unseen is not None:
            return self._note_former_keys(self._unseen, since, limit)
        due = self._index.take_due(watermark - self.ttl, limit)
        store.values.update(dict.fromkeys(due))
        keys = [self._index.split(stored)[1] for stored in due]
        self.load(keys)
        expired = {}
        for key in keys:
            seen = max(store.values[self._prefix + b"l" + key], since)
            if seen + self.ttl > watermark:
                store.put(self._index.key(seen, key), True)
            else:
                store.values[self._prefix + b"l" + key] = None
                expired[self._prefix + b"k" + key] = key, seen + self.ttl
        store.load(expired)
        for stored, (key, time) in expired.items():
            if store.values[stored] is not None:
                forget(key, time)
                store.values[stored] = None
        return len(due)

    def _note_former_keys(self, first: bytes, since: int, limit: int) -> int:
        store = self._store
        found = list(store.local.scan(first, self._prefix + b"l", limit + 1))
        keys = [stored[len(self._prefix) + 1 :] for stored in found[:limit]]
        self.load(keys)
        for key in keys:
            if store.values[self._prefix + b"l" + key] is None:
                store.values[self._prefix + b"l" + key] = since
                store.insert(self._index.key(since, key), True)
        self._unseen = found[limit] if len(found) > limit else None
        store.put(self._prefix + b"w", [since, self._unseen])
        return len(keys)
