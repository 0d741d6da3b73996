"""Describes how a corrected result replaces the earlier result in all later steps, and has two helpers for that.

A delayed record can change a result that a window or a join has given already. If later steps simply took the new
version too, a sum of such results would count both versions. `append_withdrawal` makes the event that prevents this,
and `CorrectableRows` keeps the records that an as-of join needs for its corrections.

A result that may be corrected has a name, `Origin.result`. Every event that later steps make of the result keeps that
name. Before the correction comes a *withdrawal*: an event with the same name, key and time, and without a value. If a
minute's count changes from 7 to 8, later steps get the 7, then its withdrawal, and then the 8. No function of the
application sees a withdrawal, so the 7 is taken back even if a filter drops the 8, or `.key()` sends it elsewhere.

================== ==============================================================================================
step               what it does with a withdrawal
================== ==============================================================================================
without state      passes it on; so does a join with a table
`.key()`           sends it to the keys that the earlier result went to (`task.routes`)
an aggregate       removes the result from its `Members`, and gives its own result again
a join of streams  removes the result, and withdraws its pairs, which have names of their own
`.to_table()`      writes it, unless the correction follows (`task.table_rows`)
any other          drops it. `task.flaws` refuses or reports such a program
================== ==============================================================================================

A running total has no fixed time, and can change however old it is. So its results, the *updates*, have only a row's
id, `Origin.row`, and later steps keep each row without any budget (`present_rows`). An update needs no separate
withdrawal. With `Origin.corrects`, it removes the row's earlier value itself, so no transaction can end in between.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Any

from zbroker.streams.events import END_OF_TIME, Events, Origin
from zbroker.streams.state_store import StateStore, TimeIndex, time_at, time_bytes

TOO_LATE = (
    "a correction has come after its allowed_lateness was over in a later step, so the earlier result may count too; "
    "event time went on while its partition was silent, so raise allowed_lateness= or idle="
)


def append_withdrawal(
    events: Events,
    key: bytes | None,
    time: int,
    result: bytes,
    ends_window: bool,
    row: bytes = b"",
    stamp: int | None = None,
) -> None:
    """Adds the withdrawal of a named result to events."""
    origin = Origin(
        "aggregate", -1, -1, time, key, ends_window=ends_window, result=result, withdraws=True, row=row, stamp=stamp
    )
    events.append(key, None, time, origin)


class CorrectableRows:
    """Values by key, time and name, which are kept for as long as a correction may need them.

    ===================================== ================================
    key in the store                      value
    ===================================== ================================
    `v` length of key, key, time, name    the row's value
    `x` time, the row's key               True: the row expires at this time
    ===================================== ================================
    """

    def __init__(self, store: StateStore, prefix: bytes) -> None:
        self._store = store
        self._prefix = prefix + b"v"
        self.expiry = TimeIndex(store, prefix + b"x")

    @property
    def exist(self) -> bool:
        """Whether there may be any rows."""
        return self.expiry.earliest < END_OF_TIME

    def _group(self, key: bytes) -> bytes:
        return b"%b%b%b" % (self._prefix, len(key).to_bytes(4), key)

    def append(self, key: bytes, time: int, name: bytes, item: Any, expires: int) -> None:
        """Adds an item to the list that is a row's value."""
        group = self._group(key)
        stored = group + time_bytes(time) + name
        if (items := self._store.get(stored)) is not None:
            items.append(item)
            return
        self._store.put(stored, [item])
        self._store.put(self.expiry.key(expires, stored), True)
        inserted = self._store.inserted.setdefault(group, [])
        inserted.insert(bisect_left(inserted, stored), stored)

    def remove(self, key: bytes, time: int, name: bytes) -> bool:
        """Deletes a row. Returns whether it was there."""
        stored = self._group(key) + time_bytes(time) + name
        existed = self._store.get(stored) is not None
        self._store.put(stored, None)
        return existed

    def between(self, key: bytes, earliest: int, end: int) -> list[tuple[int, bytes, list[Any]]]:
        """Returns time, name and items of a key's rows from one time to before another, in order."""
        group = self._group(key)
        low = group + time_bytes(earliest)
        high = group + time_bytes(end)
        inserted = self._store.inserted.get(group, [])
        found = set(self._store.committed_keys(low, high, -1))
        found.update(inserted[bisect_left(inserted, low) : bisect_left(inserted, high)])
        values = self._store.values
        return [
            (time_at(stored, len(group)), stored[len(group) + 8 :], values[stored])
            for stored in sorted(found)
            if values[stored] is not None
        ]

    def expire(self, until: int, limit: int) -> list[tuple[bytes, int, list[Any]]]:
        """Deletes up to so many expired rows. Returns their keys, times and items; a removed row has no items."""
        store = self._store
        due = self.expiry.take_due(until, limit)
        store.values.update(dict.fromkeys(due))
        rows = [self.expiry.split(entry)[1] for entry in due]
        store.load(rows)
        expired = []
        first = len(self._prefix) + 4
        for stored in rows:
            end = first + int.from_bytes(stored[first - 4 : first])
            expired.append((stored[first:end], time_at(stored, end), store.values[stored] or []))
            store.values[stored] = None
        return expired
