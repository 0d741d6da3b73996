"""Limits the state that records from the future can create, for windows and joins.

A record whose time is far ahead still counts in its window. But event time may not reach that window for years, so it
stays open. A device with a broken clock could open such windows without end, and fill the disk. So they are counted
against a budget, and a record that finds no room is late. The windows themselves are stored by their operator. A join
counts its records here in the same way, with a weight for their size.

The broken clock must not keep other keys out. So while the budget is full, only the keys with the most such windows are
refused. A key is refused if the budget would still be exceeded with all larger counts cut down to the count that it
asks for. Example: there is room for 100 windows, key A has 90, and key B has 10. A further window of A is refused. One
of B is admitted, because with A cut down to 11 there would be only 22.

A window that was admitted is never dropped to make room. The price is that the total may exceed the budget, by a factor
of about the logarithm of the number of keys. A window stops counting when its time is no longer far ahead.

What always holds: a key's `k` row is the sum of its `x` rows, and `n` says how many keys have each such sum. So the
rule above needs no scan of all keys.

========================== ===========================================================================
key in the store           value
========================== ===========================================================================
`x` time, name's length,   the weight of a window, which counts until its time is no longer far ahead
name, key
`k` key                    the sum of the key's weights
`n`                        each such sum, with the number of keys that have it
========================== ===========================================================================
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from zbroker.protocol.timestamps import TIMESTAMP_MAX
from zbroker.shared.topics import DAY
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.key_rows import SHARED, KeyRows, RowKind, key_after
from zbroker.streams.state_store import StateStore, TimeIndex

WINDOW_BYTES = 320
"""What an open window or a row costs in the store, with its entry here."""
WINDOWS_MIN = 100
"""So many fit even into a tiny `history`."""
RELEASES_MAX = 1000
"""The most entries that one record removes to make room for itself. They have to fit into its commit."""
TIME_MAX = TIMESTAMP_MAX - 100 * 365 * DAY
"""A later window, past the year 5038, might end at a time that its result cannot have, which would stop the app."""
BEYOND_FUTURE = "its key has the most windows that far ahead, whose budget is full; App(history=…) sets that budget"


def _uncount(store: StateStore, prefix: bytes, weight: int) -> None:
    keys_by_sum = Counter[int](dict(store.get(prefix + b"Fn"))) - Counter([weight])
    store.put(prefix + b"Fn", list(map(list, keys_by_sum.items())) or None)


FUTURE_ROWS: KeyRows = {
    b"Fx": RowKind(lambda suffix, _: suffix[9 + suffix[8] :]),
    b"Fk": key_after(0, _uncount),
    b"Fn": SHARED,
}


class FutureWindows:
    """The windows of one step in one task that records from the future have opened."""

    def __init__(self, context: Context, prefix: bytes) -> None:
        self._store = context.store
        self._prefix = prefix + b"F"
        self._future = context.timing.future
        self._room = max(WINDOWS_MIN, context.history // WINDOW_BYTES)
        self._index = TimeIndex(self._store, self._prefix + b"x")
        self._keys_by_sum = Counter[int](dict(self._store.get(self._prefix + b"n") or ()))
        self._total = sum(own * keys for own, keys in self._keys_by_sum.items())

    @property
    def size(self) -> int:
        """The bytes that count here. The end of the input moves such windows into a history, which grows by as much."""
        return self._total * WINDOW_BYTES

    def admit(self, key: bytes, times: Sequence[int], arrival: int, name: bytes = b"", size: int = 0) -> bool:
        """Counts all of a record's new windows, or none. Returns False if the record is late.

        Args:
            times: where its windows begin, in order.
            arrival: the broker's time of the record. Unlike the watermark, it is the same in a replay.
            name, size: for a row that differs from its key's other rows of that time, and may be large.
        """
        if times[-1] > TIME_MAX:
            return False
        near = arrival + self._future
        suffix = b"%c%b%b" % (len(name), name, key)
        entries = [self._index.key(time, suffix) for time in times if time > near]
        self._store.load(entries)
        new = [entry for entry in entries if self._store.values[entry] is None]
        if not new:
            return True
        weight = max(1, -(-size // WINDOW_BYTES))
        if not self._fits(key, weight * len(new)):
            self.release(near, RELEASES_MAX)
            if not self._fits(key, weight * len(new)):
                return False
        self._store.values.update(dict.fromkeys(new, weight))
        self._add(key, weight * len(new))
        return True

    def _fits(self, key: bytes, weight: int) -> bool:
        if self._total + weight <= self._room:
            return True
        wanted = self._sum_of(key) + weight
        return weight + sum(min(own, wanted) * keys for own, keys in self._keys_by_sum.items()) <= self._room

    def _sum_of(self, key: bytes) -> int:
        return self._store.get(self._prefix + b"k" + key) or 0

    def _add(self, key: bytes, weight: int) -> None:
        former = self._sum_of(key)
        self._store.put(self._prefix + b"k" + key, former + weight or None)
        self._total += weight
        for own, change in (former, -1), (former + weight, 1):
            self._keys_by_sum[own] += change
            if not own or not self._keys_by_sum[own]:
                del self._keys_by_sum[own]
        self._store.put(self._prefix + b"n", list(map(list, self._keys_by_sum.items())) or None)

    def release(self, until: int, limit: int) -> int:
        """Stops counting up to `limit` windows that begin by a time. Returns their number."""
        due = self._index.take_due(until, limit) if limit > 0 else []
        for entry in due:
            suffix = self._index.split(entry)[1]
            self._add(suffix[1 + suffix[0] :], -self._store.values[entry])
            self._store.values[entry] = None
        return len(due)
