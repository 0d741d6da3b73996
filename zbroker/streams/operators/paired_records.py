"""Keeps the left records that an as-of join has paired, so that it can correct their pairs.

An as-of join pairs each left record with the *version* of the right side that was valid at the record's time. A version
may be delayed. If a price from 10:00 arrives after the orders up to 12:00 have been paired, and the next price is from
11:00, then the orders from 10:00 to before 11:00 have wrong pairs. The join calls `outdate` with that period, and
`take_outdated` returns the orders, which the join pairs again.

One version can outdate more pairs than fit into a transaction. So the periods and the position of the search are
stored, and the search goes on in the next transaction, also after a crash. Each key has at most one period, which grows
to cover all that are outdated. A new period moves the position back to its start if need be.

The records are in a `History`. Once its budget has dropped a record, that record's pair is final.

================== ==========================================================================================
key in the store   value
================== ==========================================================================================
`H` …              the `History` with each record's encoded origin, by time, key and serial number
`o`                the name from which the search goes on, and by key the range of times that is outdated
================== ==========================================================================================
"""

from __future__ import annotations

from zbroker.streams.operators.base import FLUSH
from zbroker.streams.operators.history import Budget, History, entry_name, key_of
from zbroker.streams.state_store import StateStore, time_at, time_bytes

LeftRecord = tuple[bytes, int, bytes, bytes]
"""Key, time, serial number, and the encoded origin, which has the value."""


class PairedRecords:
    """The records of one join in one task. A transaction has to end with `save`."""

    def __init__(self, store: StateStore, prefix: bytes, budget: Budget) -> None:
        self.history = History(store, prefix + b"H", budget)
        self._store = store
        self._stored = prefix + b"o"
        self._next: bytes
        self._outdated: dict[bytes, list[int]]
        self._next, self._outdated = store.get(self._stored) or (b"", {})

    @property
    def has_work(self) -> bool:
        """Whether outdated records are left, or the history is too large."""
        return bool(self._outdated) or self.history.is_full(FLUSH)

    def add(self, records: list[LeftRecord]) -> None:
        """Keeps records that have got their first pairs."""
        self.history.update({entry_name(time_bytes(time), key, serial): value for key, time, serial, value in records})

    def outdate(self, key: bytes, since: int, end: int) -> None:
        """Marks a key's records from one time to before another as needing new pairs."""
        self._next = min(self._next, time_bytes(since)) if self._outdated else time_bytes(since)
        former = self._outdated.get(key, [since, end])
        self._outdated[key] = [min(since, former[0]), max(end, former[1])]

    def take_outdated(self, limit: int) -> list[LeftRecord]:
        """Returns up to `limit` outdated records in the order of time. One search serves all keys."""
        found: list[LeftRecord] = []
        if not self._outdated:
            return found
        high = time_bytes(max(end for _, end in self._outdated.values()))
        for name, encoded in self.history.committed(self._next, high):
            key = key_of(name)
            if (times := self._outdated.get(key)) and times[0] <= (time := time_at(name, 0)) < times[1]:
                if len(found) >= limit:
                    self._next = name
                    return found
                found.append((key, time, name[-12:-4], encoded))
        self._outdated = {}
        return found

    def save(self, limit: int) -> int:
        """Makes room by looking at up to `limit` records, and ends the transaction. Returns at how many."""
        done, _ = self.history.discard(FLUSH, limit)
        self.history.save()
        self._store.put(self._stored, [self._next, self._outdated] if self._outdated else None)
        return done
