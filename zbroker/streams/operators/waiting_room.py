"""Holds a record back while it is not yet known whether `ttl=` has made its key's state expire before it.

This is needed if a key's records come from several partitions, which a replay reads at different speeds. Suppose that
`ttl` is one hour, and a key has records of 10:00 and 11:20 in one partition, and of 10:40 in another. If the record of
11:20 were processed second, it would find a gap of 80 minutes, and wrongly begin a new state. So it waits until the
watermark reaches it. By then the record of 10:40 has been read.

A record waits only if a record that is still to come could change where its key expires (`Lifetimes.doubts`), or if
other records of its key are waiting, which it must not overtake. All other records pass at once.

Waiting records also leave once all inputs are idle, because the watermark may never reach them: an earlier stage that
ran without `ttl=` may have sent its records without a watermark.

================== ======================================
key in the store   value
================== ======================================
`t` time, serial   a waiting record: key, time, origin
`q` key            how many of the key's records wait
================== ======================================
"""

from __future__ import annotations

import msgspec

from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.events import END_OF_TIME, Events, apply, decode_origin
from zbroker.streams.operators.base import FLUSH, KeyedOperator, require_keys
from zbroker.streams.operators.key_rows import SHARED, KeyRows, RowKind, key_after
from zbroker.streams.operators.lifetimes import Lifetimes

WAITING_ROWS: KeyRows = {b"t": RowKind(lambda _, packed: unpack(packed)[0]), b"q": key_after(0), b"n": SHARED}


class WaitingRoom:
    """The waiting records of one operator. A key's `q` row always has the number of its `t` rows.

    A record waits for its *moment*: its own time, or the watermark at its arrival if that is later.
    """

    def __init__(self, operator: KeyedOperator, lifetimes: Lifetimes) -> None:
        self._operator, self._lifetimes = operator, lifetimes
        self._store, self._index, self._counts = operator.store, operator.index, operator.prefix + b"q"
        self._is_needed = lifetimes.ttl is not None and operator.context.mixes_partitions
        self.may_hold_records = self._is_needed or self._index.earliest < END_OF_TIME

    def is_behind(self, until: int) -> bool:
        """Whether `release` has work."""
        return self._index.earliest <= self._due_by(until)

    def _due_by(self, until: int) -> int:
        return until if self._is_needed and not self._operator.is_input_idle else FLUSH

    def enter(self, events: Events) -> tuple[Events, list[int]]:
        """Stores the events that have to wait. Returns the others, and with a `ttl` their moments."""
        operator, values = self._operator, self._store.values
        if not self._is_needed and self._index.earliest >= END_OF_TIME:
            return events, operator._moments(events) if self._lifetimes.ttl else []
        require_keys(events)
        moments, held, passed = operator._moments(events), [], []
        self._store.load(self._counts + key for key in events.keys)
        doubts = self._lifetimes.doubts(events.keys, moments, operator.watermark)
        for index, (key, is_in_doubt) in enumerate(zip(events.keys, doubts, strict=True)):
            if (count := values[self._counts + key]) or (is_in_doubt and self._is_needed):
                values[self._counts + key] = (count or 0) + 1
                held.append(index)
            else:
                passed.append(index)
        if not held:
            return events, moments
        self._hold(events.take(held), [moments[index] for index in held])
        return events.take(passed), [moments[index] for index in passed]

    def _hold(self, events: Events, moments: list[int]) -> None:
        packed = apply(new_packer(), events.values, events.origins)
        for index, serial in enumerate(self._operator._serial_numbers(len(events))):
            origin = events.origin_to_store(index, packed[index])
            waiting = [events.keys[index], events.times[index], msgspec.msgpack.encode(origin)]
            self._store.insert(self._index.key(moments[index], serial), waiting)

    def release(self, until: int, limit: int) -> tuple[Events, list[int], int]:
        """The events whose time has come, their moments, and the number of records that have left."""
        values, due = self._store.values, self._index.take_due(self._due_by(until), limit)
        self._store.load([self._counts + values[stored][0] for stored in due])
        events, moments, marks = Events(isolated=True), [], []
        for stored in due:
            (key, time, encoded), values[stored] = values[stored], None
            values[self._counts + key] = values[self._counts + key] - 1 or None
            origin = decode_origin(encoded)
            if self._operator.context.admit(origin, None):
                events.append(key, apply(unpack, [origin.value], [origin])[0], time, origin)
                moments.append(self._index.split(stored)[0])
                marks.append(origin.watermark)
        events.watermarks = marks
        return events, moments, len(due)
