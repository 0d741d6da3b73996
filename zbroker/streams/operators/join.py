"""Joins two streams: pairs each left record with each right record that has the same key and is close in time.

The join stores the records of both sides. A new record looks for its matches among those of the other side, so each
pair is emitted once, when its second record arrives. With `within="10m"`, an order of 10:00 is paired with a payment of
10:07, whichever is read first.

A left join also emits `Pair(order, None)` if there is no match when the watermark has passed 10:10 by the grace. If a
matching payment comes after that, the join withdraws this pair and emits the real one, provided that later steps can
take the pair back. Otherwise "no match" is final, and the payment is late.

A record *expires* when no record that is on time can match it any more. If the join has a history (`row_history`),
expired records stay within a budget, so that delayed records still find their matches. Without a history they are
deleted. A left join has none if its later steps could not take "no match" back. A delayed record is late if some of its
matches may have been deleted.

If an input has the results of a window, these may be withdrawn. The join then deletes the record, and withdraws all its
pairs. A pair's name is made from the serial numbers of its records.

In this table, "the record's key" is the whole key of its `r` row.

============================================= ================================================================
key in the store                              value
============================================= ================================================================
`r` side, length of key, key, time, serial    the record's packed value
`x` time, the record's key                    the record expires at this time (`row_history`)
`t` time, the record's key                    the origin of a left record without a match, to be emitted then
`m` the record's key                          this left record was emitted without a match: `FINAL` or `NAMED`
`c` the record's key                          `Origin.result` of a record that may be corrected
`b` the record's key                          `Origin.stamp` of a record that has one
`e` key                                       for each side, the time of the last record that left the budget
============================================= ================================================================

The first byte of a serial number is 1 if the record's time is the end of a window.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import Any, NamedTuple

import msgspec

from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, Origin, apply
from zbroker.streams.operators.base import Context, Links, StepPlan, require_keys
from zbroker.streams.operators.corrections import append_withdrawal
from zbroker.streams.operators.future import BEYOND_FUTURE
from zbroker.streams.operators.key_clocks import is_unset
from zbroker.streams.operators.row_history import ENTRY_BYTES, Entry, RowHistoryOperator
from zbroker.streams.state_store import time_at, time_bytes

LEFT, RIGHT = 0, 1
_HEAD_BYTES, _TAIL_BYTES = 6, 16
"""In the key of an `r` row: the letter, the side and the length before the key; the time and the serial after it."""
FINAL, NAMED = True, 2
"""How a pair without a match was emitted. A join with a history names it, so that a late match can withdraw it."""


class Pair(msgspec.Struct):
    """The result of a join, with the fields `left` and `right`. `right` is None if a left join has found no match.

    You can unpack a pair like a tuple: `order, payment = pair`.
    """

    left: Any
    right: Any

    def __iter__(self) -> Any:
        return iter((self.left, self.right))


class JoinWindow(NamedTuple):
    """A right record matches from `before` ms before the left record to `after` ms after it, both included."""

    before: int
    after: int
    grace: int

    def reach(self, side: int) -> tuple[int, int]:
        """Returns how many ms before and after a record of a side its matches may be."""
        return (self.before, self.after) if side == LEFT else (self.after, self.before)


class StreamJoin(RowHistoryOperator):
    """Emits a `Pair` as soon as both of its records have arrived.

    With `lateness`, the records of an input may be corrected for so long, and so may the pairs.
    """

    def __init__(self, window: JoinWindow, keeps_left: bool, late: str | None, plan: StepPlan) -> None:
        super().__init__(plan)
        self._window = window
        self.keeps_left = keeps_left
        self._late = late
        self._uncommitted: dict[bytes, list[bytes]] = {}
        """The store's keys of the records of this transaction, sorted, by side and key."""
        self._removed: set[bytes] = set()
        """The store's keys of the records that were withdrawn in this transaction."""

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self._tally = context.join_tally(prefix)
        self._lifetime = self._window.before + self._window.after + self.grace + 1
        """The ms from a record's time until no record that is on time can match it."""
        self._newest_committed = self._find_newest()
        """No committed record has a later time. In a backlog, that saves most looks into the store."""

    def _find_newest(self) -> int:
        """Returns a time that no stored record exceeds, also once this transaction is committed."""
        latest = max(self._totals.latest, self._totals.horizon)
        later_entries = self.prefix + b"x" + time_bytes(latest + 1)
        if not self.has_history or self.store.local.scan(later_entries, self.prefix + b"y", 1):
            return END_OF_TIME  # the totals know nothing of records that were stored without a history
        return latest - self._lifetime

    @property
    def takes_any_since(self) -> int | None:
        if not self.has_history:
            return None
        reach = max(self._window.before, self._window.after)
        return max(NO_TIME, self._totals.horizon - self._lifetime + reach + 1)

    def process(self, events: Events, side: int) -> None:
        require_keys(events)
        after, grace = self._window.after, self.grace
        back, ahead = self._window.reach(side)
        packed = apply(new_packer(), events.values, events.origins)
        serials, watermarks = self._serial_numbers(len(events)), self._watermarks(events)
        if self.plan.follows_window:
            serials = list(map(_marked, serials, events.origins))
        results = Events()
        late: dict[int, None] = {}
        too_many = []
        for index, (key, time, origin) in enumerate(zip(events.keys, events.times, events.origins, strict=True)):
            is_behind = time + ahead + grace + self.lateness < watermarks[index]
            if is_behind and not self._history_takes(key, side, time, watermarks[index]):
                late[index] = None
                continue
            if events.is_future(index):
                size = ENTRY_BYTES + 2 * (len(self._group(side, key)) + _TAIL_BYTES) + len(packed[index])
                if not self._future.admit(key, [time], origin.append_time, serials[index], size):
                    too_many.append(index)
                    continue
            matches = self._find(self._group(1 - side, key), time - back, time + ahead)
            if matches:
                self._tally.has_matched = True
            elif side == LEFT:
                self._tally.on_left(key, final_at=time + after + grace + 1)
            else:
                self._tally.on_right(key, self.watermark)
            own = self._keep(self._group(side, key), time, serials[index], packed[index])
            if self.lateness and origin.result:
                self.store.insert(self.prefix + b"c" + own, origin.result)
            if origin.stamp is not None:
                self.store.insert(self.prefix + b"b" + own, origin.stamp)
            for stored, other in matches.items():
                if side == RIGHT and self.keeps_left and not self._mark_matched(key, stored):
                    late[index] = None
                    continue
                left, right = (packed[index], other) if side == LEFT else (other, packed[index])
                pair = Pair(unpack(left), unpack(right))
                if self.plan.follows_window:
                    self._append_pair(results, key, pair, origin, (own, stored))
                else:
                    results.append(key, pair, max(time, _time_of(stored)), origin)
            if side == LEFT and self.keeps_left and not matches:
                place = [origin.topic, origin.partition, origin.offset, [list(header) for header in origin.headers]]
                self.store.insert(self._unmatched_key(own), place)
        self.context.report_late(events.take(list(late)), self._late, self._why_late)
        self.context.report_late(events.take(too_many), self._late, BEYOND_FUTURE)
        self.emit(results)

    def _history_takes(self, key: bytes, side: int, time: int, watermark: int) -> bool:
        """Returns whether the join still has all matches of a record that the watermark has passed."""
        if not self.has_history or is_unset(time, watermark):
            return False
        first_expiry = time - self._window.reach(side)[0] + self._lifetime
        if first_expiry > self._totals.horizon:
            return True
        edge = self.store.get(self.prefix + b"e" + key)
        return first_expiry > self._gone_until and (edge is None or time >= edge[side])

    def _append_pair(self, results: Events, key: bytes, pair: Pair, origin: Origin, records: tuple[bytes, ...]) -> None:
        """Adds a pair that has results of windows among its `records`."""
        time, name, ends_window = self._describe(records)
        own = msgspec.structs.replace(origin, result=name, ends_window=ends_window, stamp=self._stamp_of(records))
        if own == origin or self.context.admit(own, pair):
            results.append(key, pair, time, own)

    def _describe(self, records: tuple[bytes, ...]) -> tuple[int, bytes, bool]:
        """Returns the time, `Origin.result` and `Origin.ends_window` of the pair of one or two stored records."""
        time = max(map(_time_of, records))
        serials = [stored[-8:] for stored in sorted(records)]
        may_change = self.lateness or (self.has_history and len(records) == 1)
        name = b"".join(serials) + self.plan.place if may_change else b""
        return time, name, all(stored[-8] for stored in records if _time_of(stored) == time)

    def _stamp_of(self, records: tuple[bytes, ...]) -> int | None:
        """Returns `Origin.stamp` for the pair of one or two stored records: the later of their timestamps."""
        stamps = {stored: self.store.get(self.prefix + b"b" + stored) for stored in records}
        if all(stamp is None for stamp in stamps.values()):
            return None
        return max(_time_of(stored) if stamp is None else stamp for stored, stamp in stamps.items())

    def withdraw(self, events: Events, side: int) -> None:
        for key, time, origin in zip(events.keys, events.times, events.origins, strict=True):
            for stored in self._find(self._group(side, key), time, time):
                if self.store.get(self.prefix + b"c" + stored) == origin.result:
                    self._remove(key, side, stored)

    def _remove(self, key: bytes, side: int, stored: bytes) -> None:
        """Deletes a record, and withdraws its pairs."""
        self.store.put(stored, None)
        self.store.put(self.prefix + b"c" + stored, None)
        self._removed.add(stored)
        if side == LEFT and self.keeps_left:
            self._mark_matched(key, stored)  # it gets no pair without a match
        for other in self._matches(key, side, stored):
            self._withdraw_pair(key, (stored, other))
            if side == RIGHT and self.keeps_left and not self._matches(key, LEFT, other):
                self.store.put(self._unmatched_key(other), ["join", -1, -1, []])

    def _matches(self, key: bytes, side: int, stored: bytes) -> list[bytes]:
        back, ahead = self._window.reach(side)
        return list(self._find(self._group(1 - side, key), _time_of(stored) - back, _time_of(stored) + ahead))

    def _withdraw_pair(self, key: bytes, records: tuple[bytes, ...]) -> None:
        withdrawals = Events()
        append_withdrawal(withdrawals, key, *self._describe(records))
        self.emit(withdrawals)

    def _group(self, side: int, key: bytes) -> bytes:
        return b"%br%d%b%b" % (self.prefix, side, len(key).to_bytes(4), key)

    def _find(self, group: bytes, earliest: int, latest: int) -> dict[bytes, bytes]:
        """The records of one side and key between two times. Records expire at the transaction's end."""
        low, high = group + time_bytes(earliest), group + time_bytes(latest + 1)
        committed = self.store.local.scan(low, high) if earliest <= self._newest_committed else {}
        found = {stored: unpack(value) for stored, value in committed.items()}
        new = self._uncommitted.get(group, [])
        for stored in new[bisect_left(new, low) : bisect_left(new, high)]:
            found[stored] = self.store.values[stored]
        if self._removed:
            return {stored: packed for stored, packed in found.items() if stored not in self._removed}
        return found

    def _keep(self, group: bytes, time: int, serial: bytes, packed: bytes) -> bytes:
        stored = group + time_bytes(time) + serial
        self.store.insert(stored, packed)
        self._add_entry(time + self._lifetime, stored, len(packed))
        insort(self._uncommitted.setdefault(group, []), stored)
        return stored

    def _unmatched_key(self, stored: bytes) -> bytes:
        return self.index.key(_time_of(stored) + self._window.after + self.grace + 1, stored)

    def _mark_matched(self, key: bytes, stored: bytes) -> bool:
        """Cancels a left record's pair without a match. Returns False if that pair is emitted and final (KAFKA-10847).

        A pair that is emitted is withdrawn if it may be corrected. That is no longer so once its record has left the
        history's budget, since later steps then keep nothing with which to undo the pair.
        """
        if emitted := self.store.get(self.prefix + b"m" + stored):
            is_in_history = self.has_history and _time_of(stored) + self._lifetime > self._totals.horizon
            if not (self.lateness or (emitted == NAMED and is_in_history)):
                return False
            self.store.put(self.prefix + b"m" + stored, None)
            self._withdraw_pair(key, (stored,))
        self.store.put(self._unmatched_key(stored), None)
        return True

    def advance(self, until: int, limit: int) -> int:
        due = self.index.take_due(until, limit)
        results = Events(isolated=True)
        for scheduled in due:
            self._append_unmatched(results, self.index.split(scheduled)[1], self.store.values[scheduled])
        self.store.values.update(dict.fromkeys(due))
        self.emit(results)
        done = len(due) + self._clean_up(limit - len(due))
        self._uncommitted.clear()
        self._removed.clear()
        self._newest_committed = self._find_newest()
        return done

    def _key_of(self, stored: bytes) -> bytes:
        return stored[len(self.prefix) + _HEAD_BYTES : -_TAIL_BYTES]

    def _move_edges(self, leaving: list[Entry], limit: int) -> list[Entry]:
        """Moves the keys' edges up to the records that leave the budget. Returns up to `limit` records to delete.

        A record stays until the other side of its key has passed it, because that side may still upload its matches.
        """
        keys = [self._key_of(stored) for _, stored in leaving]
        start, left = self.prefix + b"e", b"%br%d" % (self.prefix, LEFT)
        self.store.load(start + key for key in keys)
        edges = {key: self.store.values[start + key] or [NO_TIME, NO_TIME] for key in keys}
        for key, (expires, stored) in zip(keys, leaving, strict=True):
            side = LEFT if stored.startswith(left) else RIGHT
            edges[key][side] = max(edges[key][side], expires - self._lifetime)
        passed: list[bytes] = []
        for key, edge in edges.items():
            self.store.values[start + key] = edge
            for side in LEFT, RIGHT:
                end = min(edge[side] + 1, edge[1 - side] - self._window.reach(side)[1])
                if NO_TIME not in edge and len(passed) < limit:
                    passed += self._records_before(self._group(side, key), end, limit - len(passed))
        return [(_time_of(stored) + self._lifetime, stored) for stored in passed]

    def _records_before(self, group: bytes, end: int, limit: int) -> list[bytes]:
        """Returns the store's keys of up to `limit` records of one side and key before a time."""
        high = group + time_bytes(end)
        new = self._uncommitted.get(group, [])
        return (self.store.committed_keys(group, high, limit) + new[: bisect_left(new, high)])[:limit]

    def _expire(self, entries: list[Entry]) -> None:
        if self._totals.edges_size:
            self._forget_edges(entries)
        expired = [stored for _, stored in entries]
        if self.keeps_left:
            expired += [self.prefix + b"m" + stored for _, stored in entries]
        if self.plan.follows_window:
            expired += [self.prefix + kind + stored for _, stored in entries for kind in (b"b", b"c")]
        self.store.load(expired)
        self.store.values.update(dict.fromkeys(expired))

    def _forget_edges(self, entries: list[Entry]) -> None:
        """Deletes the edges of the entries' keys, where the limit of all keys has reached them."""
        edges = {self.prefix + b"e" + self._key_of(stored): None for _, stored in entries}
        self.store.load(edges)
        reached = self._gone_until - self._lifetime
        for stored in edges:
            if (edge := self.store.values[stored]) and max(edge) <= reached:
                self.store.values[stored] = None

    def _append_unmatched(self, results: Events, stored: bytes, place: list[Any]) -> None:
        key, time, packed = self._key_of(stored), _time_of(stored), self.store.get(stored)
        topic, partition, offset, headers = place
        origin = Origin(topic, partition, offset, time, key, packed, tuple(map(tuple, headers)), packed=True)
        if self.plan.follows_window or self.has_history:
            _, name, ends_window = self._describe((stored,))
            stamp = self._stamp_of((stored,)) if self.plan.follows_window else None
            origin = msgspec.structs.replace(origin, result=name, ends_window=ends_window, stamp=stamp)
        self.store.insert(self.prefix + b"m" + stored, NAMED if self.has_history else FINAL)
        if self.context.admit(origin, None):
            results.append(key, Pair(unpack(packed), None), time, origin)


def _marked(serial: bytes, origin: Origin) -> bytes:
    return b"\x01" + serial[1:] if origin.ends_window else serial


def _time_of(stored: bytes) -> int:
    return time_at(stored, len(stored) - _TAIL_BYTES)
