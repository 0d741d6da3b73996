"""Implements `ttl=`: deletes the state of a key that has had no record for some time, in event time.

A key expires `ttl` after the time of its newest record. With `ttl="1h"` and a record of 10:00, the key's next record
finds the state if it is of 10:59, and begins anew if it is of 11:00. `renew` decides that from the times of the
records, whether or not `clean_up` has deleted the state yet. So a replay gives the same results as the live run.

A record's *moment* is the event time at which it is processed: its own time, or the watermark if that is later. Suppose
that the watermark is at 15:00, and a device uploads records of 09:00 and 09:10. After the first record, the key has
expired at once, and deleting its state would separate the two records. So the state is only *hidden* from `App.state`,
and is deleted `ttl` after the key's last moment, at 16:00. The second record still finds it.

If a program gets `ttl=` by an edit, its stored keys have no ages. They all count as seen at the first record after the
edit, and `clean_up` gives them their rows bit by bit.

What always holds: `seen <= heard` in each `Age`, and a key with an `l` row has one `y` row. A record normally does not
move that row, which saves a write. `clean_up` moves it if it finds that the key has been renewed.

================== ==========================================================================================
key in the store   value
================== ==========================================================================================
`l` key            the key's `Age`, or one time if its newest record was on time
`y` time, key      True: the key is to be looked at `ttl` after this time
`w`                [when `ttl=` was given to state that was there before, the first of its keys without `l`]
================== ==========================================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from zbroker.streams.codec import unpack
from zbroker.streams.events import NO_TIME
from zbroker.streams.operators.key_clocks import is_unset
from zbroker.streams.operators.key_rows import SHARED, KeyRows, key_after
from zbroker.streams.state_store import LocalStore, StateStore, TimeIndex

LIFETIME_ROWS: KeyRows = {b"l": key_after(0), b"y": key_after(8), b"w": SHARED}


class Age(NamedTuple):
    """When a key has last had a record.

    Attributes:
        seen: the time of its newest record.
        heard: the latest moment at which it has had a record.
        is_hidden: whether the key has expired, and its state is kept only for the remainder of an upload. Its `y` row
            then has the time `heard`.
    """

    seen: int
    heard: int
    is_hidden: bool = False


def _age(stored: Any, since: int) -> Age:
    """Returns the age for a value of the store. No key is older than `since`."""
    if type(stored) is list:
        return Age(max(stored[0], since), max(stored[1], since), stored[2] and stored[1] >= since)
    time = since if stored is None else max(stored, since)
    return Age(time, time)


def unexpired(local: LocalStore, prefix: bytes, entries: Iterable[tuple[bytes, Any]]) -> Iterator[tuple[bytes, Any]]:
    """Yields those entries of an operator's committed state whose keys are not hidden."""
    for key, value in entries:
        stored = local.get_many([prefix + b"l" + key]).values()
        if not any(_age(unpack(packed), NO_TIME).is_hidden for packed in stored):
            yield key, value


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
        """Returns the time at which `ttl=` was added to existing state, or `NO_TIME`. The first call stores it."""
        if self._since is None:
            has_state = bool(self._store.local.scan(self._prefix + b"k", self._prefix + b"l", 1))
            self._since, self._unseen = (now, self._prefix + b"k") if has_state else (NO_TIME, None)
            self._store.put(self._prefix + b"w", [self._since, self._unseen])
        return self._since

    def load(self, keys: Sequence[bytes]) -> None:
        """Loads the times of many keys at once, for calls of `renew` with one key each."""
        self._store.load(self._prefix + b"l" + key for key in keys)

    def renew(self, keys: Sequence[bytes], times: Sequence[int], moments: Sequence[int]) -> list[int]:
        """Updates the keys' ages for some records. Returns the indexes of the records that must begin a new state."""
        if self.ttl is None or not keys:
            return []
        since, values, expired = self._begin(moments[0]), self._store.values, []
        stamps = [self._prefix + b"l" + key for key in keys]
        self._store.load(stamps)
        for index, (stamp, own, now) in enumerate(zip(stamps, times, moments, strict=True)):
            last = values[stamp]
            if type(last) is int and since <= last <= now == own < last + self.ttl:  # the usual case
                values[stamp] = now
                continue
            time = now if own > now or is_unset(own, now) else own
            seen, heard, is_hidden = _age(last, since)
            if is_hidden:
                self._store.put(self._index.key(heard, keys[index]), None)
            if seen != NO_TIME and (seen + self.ttl <= time or heard + self.ttl <= now):
                expired.append(index)
                seen = time
            seen, heard = max(time, seen), max(now, heard)
            if last is None or is_hidden:
                self._store.put(self._index.key(seen, keys[index]), True)
            values[stamp] = seen if seen == heard else [seen, heard, False]
        return expired

    def doubts(self, keys: Sequence[bytes], times: Sequence[int], watermark: int) -> list[bool]:
        """Returns for each record whether records that are still to come could change where its key expires.

        Such a record has a time after the watermark. It could fill a gap of `ttl` before this record, or be followed by
        such a gap. `waiting_room` holds the record back until that is known.
        """
        if self.ttl is None or not keys:
            return [False] * len(keys)
        since, values, ttl = self._begin(times[0]), self._store.values, self.ttl
        self.load(keys)
        ages = [values[self._prefix + b"l" + key] for key in keys]
        seen = [max(NO_TIME if age is None else age if type(age) is int else age[0], since) for age in ages]
        return [watermark + ttl <= now or watermark < last + ttl <= now for last, now in zip(seen, times, strict=True)]

    def has_expired(self, key: bytes, time: int, moment: int) -> bool:
        """Returns whether a key's state is gone for a timer."""
        if self.ttl is None:
            return False
        seen, heard, _ = _age(self._store.get(self._prefix + b"l" + key), self._begin(moment))
        return seen + self.ttl <= min(time, moment) or heard + self.ttl <= moment

    def is_outdated(self, key: bytes, watermark: int) -> bool:
        """Returns whether a key's records were behind their moments, and the key has expired by a watermark."""
        stored = None if self.ttl is None else self._store.get(self._prefix + b"l" + key)
        return type(stored) is list and _age(stored, self._begin(watermark)).seen + (self.ttl or 0) <= watermark

    def is_behind(self, watermark: int) -> bool:
        """Whether `clean_up` has work."""
        if self.ttl is None or self._since is None:
            return False
        return self._unseen is not None or self._index.earliest + self.ttl <= watermark

    def clean_up(
        self, watermark: int, limit: int, on_expiry: Callable[[bytes, int], None] = lambda *_: None,
        on_deletion: Callable[[Any], None] = lambda _: None,
    ) -> int:  # fmt: skip
        """Looks at up to so many keys, and returns at how many.

        Args:
            on_expiry: gets each key that expires, and the time. `on_deletion` gets its state, then or later.
        """
        store, since = self._store, self._since
        if self.ttl is None or since is None:  # only a record tells the time: without `ttl`, the watermark stood still
            return 0
        if self._unseen is not None:
            return self._add_missing_ages(self._unseen, since, limit)
        due = self._index.take_due(watermark - self.ttl, limit)
        store.values.update(dict.fromkeys(due))
        keys = [self._index.split(stored)[1] for stored in due]
        self.load(keys)
        expired = {}
        for key in keys:
            age = _age(store.values[self._prefix + b"l" + key], since)
            if age.seen + self.ttl > watermark:
                store.put(self._index.key(age.seen, key), True)
                if age.is_hidden:  # the program has got a longer `ttl`
                    store.values[self._prefix + b"l" + key] = [age.seen, age.heard, False]
            else:
                expired[key] = age
        store.load(self._prefix + b"k" + key for key in expired)
        for key, (seen, heard, is_hidden) in expired.items():
            state = store.values[self._prefix + b"k" + key]
            if state is not None and not is_hidden:
                on_expiry(key, seen + self.ttl)
            if state is not None and heard + self.ttl > watermark:
                store.values[self._prefix + b"l" + key] = [seen, heard, True]
                store.put(self._index.key(heard, key), True)
                continue
            if state is not None:
                on_deletion(state)
            store.values[self._prefix + b"l" + key] = store.values[self._prefix + b"k" + key] = None
        return len(due)

    def _add_missing_ages(self, first: bytes, since: int, limit: int) -> int:
        """Gives ages to up to `limit` keys whose state is from before `ttl=`. Returns at how many it has looked."""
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
