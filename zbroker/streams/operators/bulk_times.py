"""The highest times of many keys under one key of the store.

An entry of `key_clocks` costs as much as a window's accumulators. In a backlog, most keys pass their windows before
those close, and need no entry. A transaction with many keys writes their times here instead. A key's highest time is
the later of its time here and the time in its entry.
"""

from __future__ import annotations

from itertools import islice

import msgspec

from zbroker.streams.events import NO_TIME
from zbroker.streams.state_store import StateStore

KEYS_MIN = 256
KEYS_MAX = 50_000
KEY_BYTES_MAX = 40
"""With `KEYS_MAX`, this keeps the value well below the size of a commit."""
REWRITTEN_MAX = 8
"""A transaction writes at most so many times for each key that it has."""


class BulkTimes:
    """The times of one chain.

    Attributes:
        times: by key.
        plain: keys of `times` whose entries are known to need no update. It is not stored, and begins empty.
    """

    def __init__(self, store: StateStore, name: bytes) -> None:
        self._store = store
        self._name = name
        stored = store.get(name)
        self.times: dict[bytes, int] = msgspec.msgpack.decode(stored) if stored else {}
        self.plain: set[bytes] = set()
        self._latest = max(self.times.values(), default=NO_TIME)

    def pays_for(self, count: int) -> bool:
        """Returns whether a transaction with so many keys should write their times here."""
        return count >= max(KEYS_MIN, len(self.times) // REWRITTEN_MAX)

    def admit(self, keys: list[bytes]) -> None:
        """Adds keys to `plain` before an `update`, as far as there is room."""
        self.plain.update(self.times.keys() & keys)
        new = (key for key in keys if len(key) <= KEY_BYTES_MAX and key not in self.times)
        self.plain.update(islice(new, max(0, KEYS_MAX - len(self.times))))

    def update(self, newest: dict[bytes, int], *, are_plain: bool) -> dict[bytes, int]:
        """Stores the times of the plain keys, and returns those of the other keys. `are_plain`: there are no others."""
        plain, times = self.plain, self.times
        others = {} if are_plain else {key: time for key, time in newest.items() if key not in plain}
        if others or min(newest.values()) < self._latest:
            newest = {key: time for key, time in newest.items() if key in plain and time > times.get(key, NO_TIME)}
        self._latest = max(self._latest, max(newest.values(), default=NO_TIME))
        if len(newest) == len(times) and are_plain:  # the same keys
            self.times = newest
        else:
            times.update(newest)
        self._save()
        return others

    def drop_before(self, earliest: int) -> None:
        """Drops the times before a time. Their windows have closed, and that has moved them to the entries."""
        if self.times and min(self.times.values()) < earliest:
            self.times = {key: time for key, time in self.times.items() if time >= earliest}
            self.plain.intersection_update(self.times)
            self._save()

    def _save(self) -> None:
        self._store.put(self._name, msgspec.msgpack.encode(self.times) if self.times else None)
