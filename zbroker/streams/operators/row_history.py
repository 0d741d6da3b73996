"""Limits the old rows that a join or a session window keeps for records that arrive out of order.

A join's stored record or a closed session *expires* when no record that is on time can need it any more. Keeping it
longer lets delayed records still find it. `history` does that for time windows, in compressed blocks. Joins and
sessions look for a key's neighbours in time, so their rows stay ordinary rows of the store. This module only keeps an
*entry* for each row, with the row's size and the time at which it expires.

A row goes through these phases:

1. It counts towards the budget, `App(history=…)`, and its entry is under `x`.
2. When the budget is exceeded, the earliest expired rows leave it. The subclass says in `_move_edges` which rows their
   own keys have passed, and these are deleted. The others are the keys' *edges*, which a key needs for its next record
   in order, however long it was silent. Their entries move to `w`.
3. When all edges together exceed `EDGES_BYTES`, the earliest are deleted, whatever their keys are.

For example, if a user's sessions of Monday and Tuesday leave the budget, Monday's is deleted. Tuesday's stays as the
edge, since the user's device may still upload the records that continue it.

What always holds: a row has one entry, under `x` or under `w`. `size` and `edges_size` are the sums of the sizes in
those entries. A row that has not expired never leaves the budget, even if that is exceeded.

A step without a history uses the same entries, and deletes each row when it expires.

================== ================================================================================
key in the store   value
================== ================================================================================
`x` time, suffix   the size of a row within the budget; True if it was stored without a history
`w` time, suffix   the size of a row of an edge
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
"""The time at which a row expires, and the suffix by which the step finds the row."""


class _Totals(msgspec.Struct):
    """The sums and limits of a history.

    Attributes:
        size: the bytes of the rows within the budget.
        edges_size: the bytes of the edges.
        latest: no row of the history has had a later entry.
        horizon: no row with a later entry has left the budget.
        gone_until: rows with entries up to this time may be gone, even edges. None while the step has no history.
    """

    size: int = 0
    edges_size: int = 0
    latest: int = NO_TIME
    horizon: int = NO_TIME
    gone_until: int | None = None


def _stored_totals(store: StateStore, prefix: bytes) -> _Totals:
    return _Totals(*store.get(prefix + b"h") or ())


def had_history(store: StateStore, prefix: bytes) -> bool:
    """Returns whether the step with a prefix had a history at its last commit."""
    return _stored_totals(store, prefix).gone_until is not None


def store_has_history(store: StateStore, prefix: bytes, *, has_history: bool) -> None:
    """Stores the answer for `had_history`, for a step that is no `RowHistoryOperator`."""
    store.put(prefix + b"h", list(msgspec.structs.astuple(_Totals(gone_until=NO_TIME))) if has_history else None)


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
            self._totals.gone_until = None
        elif self._totals.gone_until is None:  # up to now, the watermark has deleted rows
            self._totals.gone_until = self._totals.horizon = self.watermark

    @property
    def _gone_until(self) -> int:
        """The time up to which the rows of any key's entries may be gone."""
        return self.watermark if self._totals.gone_until is None else self._totals.gone_until

    @property
    def _why_late(self) -> str | None:
        return BEYOND_HISTORY if self.has_history else None

    def _add_entry(self, time: int, suffix: bytes, content_bytes: int) -> None:
        """Adds the entry for a row that has none yet. `time` is when the row expires."""
        if not self.has_history:
            self.store.insert(self.expiry.key(time, suffix), True)
            return
        size = ENTRY_BYTES + 2 * len(suffix) + content_bytes
        self.store.insert(self.expiry.key(time, suffix), size)
        self._totals.size += size
        self._totals.latest = max(self._totals.latest, time)

    def _remove_entries(self, entries: list[Entry]) -> None:
        """Deletes entries, within the budget or of edges, if they exist."""
        names = [time_bytes(time) + suffix for time, suffix in entries]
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
        self._totals.gone_until = max(self._gone_until, self._edges.split(dropped[-1])[0])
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
