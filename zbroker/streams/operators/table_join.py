"""Joins a stream with a table: pairs each record with the value that the table has for its key at that moment.

The table is the right input, and its newest value for each key is kept in the store. A later change of the table does
not change the pairs that were emitted. A left join pairs a record without a match with None at once.

In an inner join, a record without a match waits until its key appears, since an order may well be read before its
customer's row. Any number of records may wait for one key, so `advance` pairs them, over several transactions if need
be. Meanwhile the key's new records queue behind them, which keeps the key's records in order. The waiting records have
a budget. If a key appears whose records were dropped for lack of room, the join logs a warning.

================== ==========================================================
key in the store   value
================== ==========================================================
`k` key            the table's value, as it was sent
`a` key            True: the key has appeared, and records still wait for it
`w` …              the waiting records (`key_queues`)
================== ==========================================================
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import compress, repeat
from typing import Any
from zlib import crc32

import msgspec

from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.events import NO_TIME, Events, Origin, apply
from zbroker.streams.operators.base import Context, KeyedOperator, Links, StepPlan
from zbroker.streams.operators.join import RIGHT, Pair
from zbroker.streams.operators.key_queues import KeyQueues
from zbroker.streams.operators.null_keys import matchable
from zbroker.streams.state_store import KEPT_RECORD_MAX, time_bytes

LOST = (
    "a key has appeared in the table {table}, and the join lacks earlier records of that key, which exceeded "
    "App(history=…) or had values that state cannot hold; to join them too, compute the results again with "
    "`zbroker app run FILE --afresh`"
)

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, int, Origin]).decode
"""Returns a waiting record's time, its entry of `Events.watermarks`, and its origin, which has its value."""


class TableJoin(KeyedOperator):
    """Pairs each record with the table's present value for its key."""

    def __init__(
        self, topic: str, decode: Callable[[bytes], Any], keeps_left: bool, has_key_parts: bool, plan: StepPlan
    ) -> None:
        super().__init__(plan)
        self._topic = topic
        self._decode = decode
        self._keeps_left = keeps_left
        self._has_key_parts = has_key_parts

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self._with_row_headers = links.with_row_headers
        self._tally = context.join_tally(prefix)
        self._tally.needs_right = not self._keeps_left
        self._queues = KeyQueues(self.store, prefix + b"w", context.history)
        appeared = self.store.local.scan(prefix + b"a", prefix + b"b")
        self._appeared = dict.fromkeys(stored[len(prefix) + 1 :] for stored in appeared)
        """The keys of the table for which records still wait, as an ordered set."""

    def process(self, events: Events, side: int) -> None:
        keys = self._load(events)
        if not self._tally.has_matched:
            self._count(events, keys, side)
        if side == RIGHT:
            self._update_table(events, keys)
            return
        rows = list(map(self.store.values.__getitem__, keys))
        waiting = [] if self._keeps_left else [index for index, row in enumerate(rows) if row is None]
        if self._appeared:
            waiting += self._behind_queues(events)
        if not waiting:
            self._emit_pairs(events, rows)
            return
        paired = sorted(set(range(len(events))).difference(waiting))
        self._emit_pairs(events.take(paired), [rows[index] for index in paired])
        # Only now is it known whether a later step has put records back into their input.
        self._keep(self.context.before_cut(events.take(waiting)))

    def _behind_queues(self, events: Events) -> list[int]:
        """Returns the indexes of the records that have a match, but must queue behind earlier records of their keys.

        A record that cannot be stored is left out, and so is paired at once.
        """
        indexes = [index for index, key in enumerate(events.keys) if key in self._appeared]
        return list(compress(indexes, self._encoded(events.take(indexes))))

    def _emit_pairs(self, events: Events, rows: list[bytes | None]) -> None:
        rights = apply(self._show, rows, events.origins)
        self.emit(events.with_values(list(map(Pair, events.values, rights))))

    def _update_table(self, events: Events, keys: list[bytes]) -> None:
        values = self.store.values
        newest = dict(zip(keys, (origin.value for origin in events.origins), strict=True))
        values.update(newest)
        present = []
        for key, stored in zip(events.keys, keys, strict=True):
            if values[stored] is not None:
                present.append(key)
            elif key in self._appeared:
                self._end_release(key)
        for key in self._queues.with_records(present):
            self._appeared[key] = None
            self.store.put(self.prefix + b"a" + key, True)
            self._tally.has_matched = True
        if self._queues.take_losses(present):
            self.context.warn(LOST.format(table=self._topic))

    def _count(self, events: Events, keys: list[bytes], side: int) -> None:
        """Adds events to the tally. `keys` are their loaded keys of the store."""
        tally = self._tally
        if side == RIGHT:
            for key, origin in zip(events.keys, events.origins, strict=True):
                if origin.value is not None:
                    tally.on_right(key, self.watermark)
        elif any(self.store.values[key] is not None for key in keys):
            tally.has_matched = True
        else:
            if tally.right_key is None:  # an earlier version may have read the table
                start = self.prefix + b"k"
                for stored in self.store.local.scan(start, self.prefix + b"l", 1):
                    tally.on_right(stored[len(start) :], self.watermark)
            tally.on_left(events.keys[0], len(events))

    def _show(self, value: Any) -> Any:
        return None if value is None else self._decode(value)

    # Waiting records ---

    def _keep(self, events: Events) -> None:
        """Stores records. A record that cannot be stored is no error, since its key may never appear."""
        events = self._with_row_headers(matchable(events, has_parts=self._has_key_parts))
        records = self._encoded(events)
        if not all(records):
            self._queues.remember_losses([key for key, record in zip(events.keys, records, strict=True) if not record])
            events = events.take([index for index, record in enumerate(records) if record])
            records = list(filter(None, records))
        self._queues.append(events.keys, _names(events), records)

    def _encoded(self, events: Events) -> list[bytes]:
        """Returns each event as a waiting record, or b"" if it cannot be stored."""
        pack = new_packer()
        records = []
        marks = events.watermarks or repeat(NO_TIME)
        rows = zip(events.keys, events.values, events.times, marks, events.origins, strict=False)
        for key, value, time, mark, origin in rows:
            if not (events.unchanged and origin.topic in self.plan.decoders):
                try:
                    origin = msgspec.structs.replace(origin, value=pack(value), packed=True, number=crc32(key))
                except Exception:  # packing can run code of the value's class
                    records.append(b"")
                    continue
            record = _encode((time, mark, origin))
            records.append(record if len(record) <= KEPT_RECORD_MAX else b"")
        return records

    def withdraw(self, events: Events, _side: int) -> None:
        self.withdraw_rows(events)
        self.emit(events)

    def withdraw_rows(self, events: Events) -> None:
        self._queues.remove(_names(events))

    def is_behind(self, _until: int) -> bool:
        return bool(self._appeared) or self._queues.is_full

    def advance(self, _until: int, limit: int) -> int:
        done = self._release(limit) if self._appeared and limit > 0 else 0
        done += self._queues.make_room(limit - done)  # nothing is left of the limit while records with a match wait
        self._queues.save()
        return done

    def _release(self, limit: int) -> int:
        """Pairs up to `limit` records whose keys have appeared. Returns their number."""
        events = Events(isolated=True)
        marks = []
        done = 0
        for key in list(self._appeared):
            records = self._queues.take(key, limit - done)
            done += len(records)
            for time, mark, origin in map(_decode, records):
                if self.context.admit(origin, None):
                    events.append(key, None, time, origin)
                    marks.append(mark)
            if self._queues.with_records([key]):
                break
            self._end_release(key)
        events.values = apply(self._value_of, events.origins, events.origins)
        events.watermarks = marks
        self._emit_pairs(events, [self.store.values[stored] for stored in self._load(events)])
        return done

    def _end_release(self, key: bytes) -> None:
        del self._appeared[key]
        self.store.put(self.prefix + b"a" + key, None)

    def _value_of(self, origin: Origin) -> Any:
        if origin.value is None:
            return None
        return unpack(origin.value) if origin.packed else self.plan.decoders[origin.topic](origin.value)


def _names(events: Events) -> list[bytes]:
    """Returns what each event has in common with its withdrawal (`corrections`); b"" for an event that is final."""
    rows = zip(events.times, events.origins, strict=True)
    return [time_bytes(time) + origin.result if origin.result else origin.row for time, origin in rows]
