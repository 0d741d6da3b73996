"""The budget of a join or a session window, for the rows that only records out of order still need.

These steps look for a key's neighbours in time, so their history stays in rows of the store. Each row has an *entry*,
with the time from which no record that is on time needs the row. When the budget is full, the earliest such rows leave
it. The step deletes the rows that their keys have passed. The other rows are the keys' *edges*, which a key needs for
its next record in order. When the edges are full too, the earliest are dropped, whatever their keys are.

================== ================================================================================
key in the store   value
================== ================================================================================
`x` time, rest     the size of a row within the budget; True if it was stored without a history
`w` time, rest     the size of a row of an edge
`h`                `_Totals`
`F` …              the `FutureWindows`
================== ================================================================================
"""

from __future__ import annotations

import msgspec

from zbroker.streams.events import END_OF_TIME, NO_TIME
from zbroker.streams.operators.base import Context, KeyedOperator, Links
from zbroker.streams.operators.blocks import ROW_BYTES
from zbroker.streams.operators.future import FutureWindows
from zbroker.streams.operators.history import BEYOND_HISTORY, SPARE_SHARE
from zbroker.streams.operators.key_rows import OnDelete
from zbroker.streams.state_store import StateStore, TimeIndex, time_bytes

EDGES_BYTES = 32 << 20
"""Room for about 100,000 small rows. It counts bytes, since one key of a join can have any number of rows waiting."""
ENTRY_BYTES = 2 * ROW_BYTES
"""What a row and its entry cost, besides their content."""

Entry = tuple[int, bytes]
"""A time, and the rest by which the step finds the row."""


class _Totals(msgspec.Struct):
    """The sums and limits of a history.

    Attributes:
        size: the bytes of the rows within the budget.
        edges_size: the bytes of the edges.
        latest: no row of the history has had a later entry.
        horizon: no row with a later entry has left the budget.
        floor: rows with entries up to this time may be gone without an edge. None while the step has no history.
    """

    size: int = 0
    edges_size: int = 0
    latest: int = NO_TIME
    horizon: int = NO_TIME
    floor: int | None = None


def _stored_totals(store: StateStore, prefix: bytes) -> _Totals:
    return _Totals(*store.get(prefix + b"h") or ())


def had_history(store: StateStore, prefix: bytes) -> bool:
    """Returns whether the step with a prefix had a history at its last commit."""
    return _stored_totals(store, prefix).floor is not None


def note_history(store: StateStore, prefix: bytes, *, has_history: bool) -> None:
    """Stores the answer for `had_history`, for a step that is no `RowHistoryOperator`."""
    store.put(prefix + b"h", list(msgspec.structs.astuple(_Totals(floor=NO_TIME))) if has_history else None)


def uncount_entry(total: str) -> OnDelete:
    """Returns the `OnDelete` for the entries whose sizes add up to a field of the totals."""

    def uncount(store: StateStore, prefix: bytes, size: int | bool) -> None:
        if type(size) is int:
            totals = _stored_totals(store, prefix)
            setattr(totals, total, getattr(totals, total) - size)
            store.put(prefix + b"h", list(msgspec.structs.astuple(totals)))

    return uncount


class RowHistoryOperator(KeyedOperator):
    """An operator whose expired rows stay within a budget.

    Attributes:
        has_history: False lets the watermark delete the rows, also those of an earlier program's history.
    """

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self.has_history = self.plan.rule == "history"
        self._edges = TimeIndex(self.store, prefix + b"w")
        self._future = FutureWindows(context, prefix)
        self._totals = _stored_totals(self.store, prefix)
        if not self.has_history:
            self._totals.floor = None
        elif self._totals.floor is None:  # up to now, the watermark has deleted rows
            self._totals.floor = self._totals.horizon = self.watermark

    @property
    def _floor(self) -> int:
        """The time up to which the rows of any key's entries may be gone."""
        return self.watermark if self._totals.floor is None else self._totals.floor

    @property
    def _why_late(self) -> str | None:
        return BEYOND_HISTORY if self.has_history else None

    def _add_entry(self, time: int, rest: bytes, content_bytes: int) -> None:
        """Notes a row that has no entry."""
        if not self.has_history:
            self.store.insert(self.expiry.key(time, rest), True)
            return
        size = ENTRY_BYTES + 2 * len(rest) + content_bytes
        self.store.insert(self.expiry.key(time, rest), size)
        self._totals.size += size
        self._totals.latest = max(self._totals.latest, time)

    def _remove_entries(self, entries: list[Entry]) -> None:
        """Deletes entries, within the budget or of edges, if they exist."""
        names = [time_bytes(time) + rest for time, rest in entries]
        self._totals.size -= self._delete([self.prefix + b"x" + name for name in names])
        if self._edges.earliest < END_OF_TIME:
            self._totals.edges_size -= self._delete([self.prefix + b"w" + name for name in names])

    def _delete(self, stored: list[bytes]) -> int:
        """Deletes entries by their keys in the store, and returns the size of their rows."""
        self.store.load(stored)
        sizes = list(map(self.store.values.__getitem__, stored))
        self.store.values.update(dict.fromkeys(stored))
        return sum(size for size in sizes if type(size) is int)

    # Discarding ---

    @property
    def _has_expired_state(self) -> bool:
        if self.has_history:
            return self._is_over_budget or self._totals.edges_size > EDGES_BYTES
        return min(self.expiry.earliest, self._edges.earliest) + self.lateness <= self.watermark

    @property
    def _room(self) -> int:
        """The bytes for rows. Those from the future must not push out other rows."""
        return self.context.history + self._future.size

    @property
    def _is_over_budget(self) -> bool:
        return self._totals.size > self._room and self.expiry.earliest <= self.watermark

    def _clean_up(self, limit: int) -> int:
        totals = self._totals
        if self.has_history:
            done = self._leave_budget(limit)
            done += self._drop_edges(limit - done)
        else:
            done = self._drop_expired(self._edges, limit)
            done += self._drop_expired(self.expiry, limit - done)
        done += self._future.release(self.watermark, limit - done)
        is_needed = self.has_history or totals.size or totals.edges_size
        self.store.put(self.prefix + b"h", list(msgspec.structs.astuple(totals)) if is_needed else None)
        return done

    def _drop_expired(self, index: TimeIndex, limit: int) -> int:
        due = index.take_due(self.watermark - self.lateness, limit)
        self._drop(index, due)
        return len(due)

    def _drop(self, index: TimeIndex, stored: list[bytes]) -> None:
        """Deletes entries of an index, with their rows."""
        self._expire(list(map(index.split, stored)))
        if index is self._edges:
            self._totals.edges_size -= self._delete(stored)
        else:
            self._totals.size -= self._delete(stored)

    def _leave_budget(self, limit: int) -> int:
        """Turns up to `limit` of the earliest rows into edges, or deletes them. Returns the pieces of work."""
        if limit <= 0 or not self._is_over_budget:
            return 0
        totals = self._totals
        leaving = self._take_surplus(self.expiry, totals.size, self._room, limit)
        if not leaving:
            return 0
        entries = list(map(self.expiry.split, leaving))
        totals.horizon = max(totals.horizon, entries[-1][0])
        passed = self._move_edges(entries, limit)
        self._expire(passed)
        self._remove_entries(passed)
        if len(passed) == limit:  # their keys may have passed further rows, so the remaining entries leave again
            self.expiry.earliest = entries[0][0]
            return limit
        for stored, entry in zip(leaving, entries, strict=True):
            if size := self.store.values[stored]:
                size = max(size, ENTRY_BYTES)
                self.store.insert(self._edges.key(*entry), size)
                totals.edges_size += size
        totals.size -= self._delete(leaving)
        return max(len(leaving), len(passed))

    def _drop_edges(self, limit: int) -> int:
        """Drops up to `limit` of the earliest rows of edges, if there are too many. Returns their number."""
        if limit <= 0 or self._totals.edges_size <= EDGES_BYTES:
            return 0
        dropped = self._take_surplus(self._edges, self._totals.edges_size, EDGES_BYTES, limit)
        self._totals.floor = max(self._floor, self._edges.split(dropped[-1])[0])
        self._drop(self._edges, dropped)
        return len(dropped)

    def _take_surplus(self, index: TimeIndex, size: int, room: int, limit: int) -> list[bytes]:
        """Returns up to `limit` expired entries that an index has too many, as `TimeIndex.take_due` does."""
        surplus = size - room + room // SPARE_SHARE
        due = index.take_due(self.watermark, min(limit, surplus // ENTRY_BYTES + 1))
        for count, stored in enumerate(due):
            if surplus <= 0:
                index.earliest = index.split(stored)[0]
                return due[:count]
            surplus -= self.store.values[stored]
        return due

    def _move_edges(self, leaving: list[Entry], limit: int) -> list[Entry]:
        """Moves the edges of keys up to rows that leave the budget. Returns up to `limit` entries behind the edges."""
        raise NotImplementedError
