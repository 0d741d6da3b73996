"""Joins by key: of two streams within a time, and of a stream with a table.

A join of streams stores every record until no record that is on time can match it any more:

============================================= ================================================================
key in the store                              value
============================================= ================================================================
`r` side, length of key, key, time, serial    the record's packed value
`x` time, the record's key                    True: the record expires at this time
`t` time, the record's key                    the origin of a left record without a match, to be emitted then
`m` the record's key                          True: this left record was emitted without a match
============================================= ================================================================
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.events import Events, Origin, apply
from zbroker.streams.operators.base import KeyedOperator, require_keys
from zbroker.streams.state_store import time_at, time_bytes

LEFT, RIGHT = 0, 1


class Pair(msgspec.Struct):
    """The result of a join. `right` is None if a left join has found no match. `order, payment = pair` works too."""

    left: Any
    right: Any

    def __iter__(self) -> Any:
        return iter((self.left, self.right))


class JoinWindow(NamedTuple):
    """A right record matches from `before` ms before the left record to `after` ms after it, both included."""

    before: int
    after: int
    grace: int


class StreamJoin(KeyedOperator):
    """Emits a `Pair` as soon as both of its records have arrived."""

    def __init__(self, window: JoinWindow, keeps_left: bool, late: str | None) -> None:
        self._window = window
        self._keeps_left = keeps_left
        self._late = late
        self.grace = window.grace
        self._uncommitted: dict[bytes, list[bytes]] = {}
        """The store's keys of the records of this transaction, sorted, by side and key."""

    @property
    def delay(self) -> int:
        return max(self._window.before, self._window.after) + self.grace

    def process(self, events: Events, side: int) -> None:
        require_keys(events)
        before, after, grace = self._window.before, self._window.after, self.grace
        back, ahead = (before, after) if side == LEFT else (after, before)
        packed = apply(new_packer(), events.values, events.origins)
        serials, watermarks = self._serial_numbers(len(events)), self._watermarks(events)
        results = Events()
        late: dict[int, None] = {}
        for index, (key, time, origin) in enumerate(zip(events.keys, events.times, events.origins, strict=True)):
            if time + ahead + grace < watermarks[index]:
                late[index] = None
                continue
            matches = self._find(self._group(1 - side, key), time - back, time + ahead)
            for stored, other in matches.items():
                if side == RIGHT and self._keeps_left and not self._mark_matched(stored):
                    late[index] = None
                    continue
                left, right = (packed[index], other) if side == LEFT else (other, packed[index])
                results.append(key, Pair(unpack(left), unpack(right)), max(time, _time_of(stored)), origin)
            stored = self._keep(self._group(side, key), time, serials[index], packed[index])
            if side == LEFT and self._keeps_left and not matches:
                place = [origin.topic, origin.partition, origin.offset, [list(header) for header in origin.headers]]
                self.store.insert(self._unmatched_key(stored), place)
        self.context.report_late(events.take(list(late)), self._late)
        self.emit(results)

    def _group(self, side: int, key: bytes) -> bytes:
        return b"%br%d%b%b" % (self.prefix, side, len(key).to_bytes(4), key)

    def _find(self, group: bytes, earliest: int, latest: int) -> dict[bytes, bytes]:
        """The records of one side and key between two times. Only `advance` deletes, at the transaction's end."""
        low, high = group + time_bytes(earliest), group + time_bytes(latest + 1)
        found = {stored: unpack(value) for stored, value in self.store.local.scan(low, high).items()}
        new = self._uncommitted.get(group, [])
        for stored in new[bisect_left(new, low) : bisect_left(new, high)]:
            found[stored] = self.store.values[stored]
        return found

    def _keep(self, group: bytes, time: int, serial: bytes, packed: bytes) -> bytes:
        stored = group + time_bytes(time) + serial
        self.store.insert(stored, packed)
        self.store.insert(
            self.expiry.key(time + self._window.before + self._window.after + self.grace + 1, stored), True
        )
        insort(self._uncommitted.setdefault(group, []), stored)
        return stored

    def _unmatched_key(self, stored: bytes) -> bytes:
        return self.index.key(_time_of(stored) + self._window.after + self.grace + 1, stored)

    def _mark_matched(self, stored: bytes) -> bool:
        """Notes that a left record has a match. False if it is too late: "no match" is final (KAFKA-10847)."""
        if self.store.get(self.prefix + b"m" + stored):
            return False
        self.store.put(self._unmatched_key(stored), None)
        return True

    def advance(self, until: int, limit: int) -> int:
        self._uncommitted.clear()
        due = self.index.take_due(until, limit)
        results = Events(isolated=True)
        for scheduled in due:
            self._append_unmatched(results, self.index.split(scheduled)[1], self.store.values[scheduled])
        self.store.values.update(dict.fromkeys(due))
        self.emit(results)
        return len(due) + self._clean_up(limit - len(due))

    def _expire(self, entries: list[tuple[int, bytes]]) -> None:
        expired = [stored for _, stored in entries]
        if self._keeps_left:
            expired += [self.prefix + b"m" + stored for stored in expired]
        self.store.load(expired)
        self.store.values.update(dict.fromkeys(expired))

    def _append_unmatched(self, results: Events, stored: bytes, place: list[Any]) -> None:
        key, time, packed = stored[len(self._group(LEFT, b"")) : -16], _time_of(stored), self.store.get(stored)
        topic, partition, offset, headers = place
        origin = Origin(topic, partition, offset, time, key, packed, tuple(map(tuple, headers)), packed=True)
        self.store.insert(self.prefix + b"m" + stored, True)
        if self.context.admit(origin, None):
            results.append(key, Pair(unpack(packed), None), time, origin)


def _time_of(stored: bytes) -> int:
    return time_at(stored, len(stored) - 16)


class TableJoin(KeyedOperator):
    """Pairs each record with the table's present value for its key. The table's values are stored as they were sent."""

    def __init__(self, decode: Callable[[bytes], Any], keeps_left: bool) -> None:
        self._decode = decode
        self._keeps_left = keeps_left

    def process(self, events: Events, side: int) -> None:
        keys, values = self._load(events), self.store.values
        if side == RIGHT:
            values.update(zip(keys, (origin.value for origin in events.origins), strict=True))
            return
        kept = [index for index, key in enumerate(keys) if self._keeps_left or values[key] is not None]
        events = events.take(kept)
        rows = apply(self._show, (values[keys[index]] for index in kept), events.origins)
        self.emit(events.with_values(list(map(Pair, events.values, rows))))

    def _show(self, value: Any) -> Any:
        return None if value is None else self._decode(value)
