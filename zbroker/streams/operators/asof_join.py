"""The as-of join: each left record with the right value that held for its key at its time.

A left record waits until the watermark has passed its time, so that the speed of the two inputs decides nothing. Every
right record is a *version*. Their times are negated in the store, so that the first one found is the newest.

============================== ===============================================================
key in the store               value
============================== ===============================================================
`v` length of key, key, -time  a version's packed value
`t` time, serial               a waiting left record: key, time, origin
`e` key                        the time of the newest left record that was emitted
`x` time, key                  True: a version has replaced the earlier ones for `ttl`
============================== ===============================================================
"""

from __future__ import annotations

from collections.abc import Callable
from zlib import crc32

import msgspec

from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, Origin, apply
from zbroker.streams.operators.base import Context, KeyedOperator, require_keys
from zbroker.streams.operators.join import LEFT, Pair
from zbroker.streams.state_store import Series

_decode_origin = msgspec.msgpack.Decoder(Origin).decode
_VERSION_IS_LATE = (
    "is not after that of records which the as-of join has paired already; it holds from now on, and a replay after "
    "`zbroker app reset` corrects the earlier results; send such records sooner, or raise the join's grace="
)


class AsOfJoin(KeyedOperator):
    """A version counts if it is at most `before` older than the left record. It is kept `ttl` after it is replaced."""

    def __init__(self, before: int | None, ttl: int | None, grace: int, late: str | None) -> None:
        self._before, self._ttl, self.grace, self._late = before, ttl, grace, late

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self._versions = Series(self.store, prefix + b"v")

    def process(self, events: Events, side: int) -> None:
        require_keys(events)
        packed = apply(new_packer(), events.values, events.origins)
        late = self._hold(events, packed) if side == LEFT else self._keep(events, packed)
        self.context.report_late(events.take(late), self._late, None if side == LEFT else _VERSION_IS_LATE)

    def _hold(self, events: Events, packed: list[bytes]) -> list[int]:
        """Stores left records. Returns those that are from the future, or older than the versions that are kept."""
        serials, late = self._serial_numbers(len(events)), []
        for index, (key, time, watermark) in enumerate(
            zip(events.keys, events.times, self._watermarks(events), strict=True)
        ):
            if watermark == END_OF_TIME or (self._ttl is not None and time + self._ttl + self.grace < watermark):
                late.append(index)
                continue
            origin = msgspec.structs.replace(
                events.origins[index],
                value=packed[index],
                packed=True,
                number=crc32(key),
                watermark=events.watermarks[index] if events.watermarks else NO_TIME,
            )
            waiting = [key, time, msgspec.msgpack.encode(origin)]
            self.store.insert(self.index.key(time + self.grace + 1, serials[index]), waiting)
        return late

    def _keep(self, events: Events, packed: list[bytes]) -> list[int]:
        """Stores versions. Returns those that results have been given without; they count for all later ones."""
        store, late = self.store, []
        store.load(self.prefix + b"e" + key for key in events.keys)
        store.load(self._versions.key(key, -time) for key, time in zip(events.keys, events.times, strict=True))
        for index, (key, time) in enumerate(zip(events.keys, events.times, strict=True)):
            self._versions.put(key, -time, packed[index])
            if self._ttl is not None:
                store.put(self.expiry.key(time + self._ttl + self.grace + 1, key), True)
            if (emitted := store.values[self.prefix + b"e" + key]) is not None and time <= emitted:
                late.append(index)
        return late

    def advance(self, until: int, limit: int) -> int:
        store, due = self.store, self.index.take_due(until, limit)
        waiting = [store.values[stored] for stored in due]
        store.values.update(dict.fromkeys(due))
        store.load(self.prefix + b"e" + key for key, _, _ in waiting)
        results, watermarks = Events(isolated=True), []
        for (key, time, encoded), version in zip(waiting, self._find_versions(waiting), strict=True):
            origin = _decode_origin(encoded)
            if self.context.admit(origin, None):
                left, right = apply(unpack, [origin.value, version], [origin, origin])
                results.append(key, Pair(left, right), time, origin)
                watermarks.append(origin.watermark)
                store.values[self.prefix + b"e" + key] = max(time, store.values[self.prefix + b"e" + key] or 0)
        results.watermarks = watermarks  # a window behind the join finds the same records late as without it
        self.emit(results)
        return len(due) + self._clean_up(limit - len(due))

    def _find_versions(self, waiting: list[tuple[bytes, int, bytes]]) -> list[bytes]:
        """The packed right value for each record. They are in the order of time, so most share the next one's."""
        known: dict[bytes, tuple[int, bytes]] = {}
        found, nothing = [], (NO_TIME, new_packer()(None))
        for key, time, _ in reversed(waiting):
            if key not in known or known[key][0] > time:
                newest = self._versions.between(key, -time, END_OF_TIME, 1)
                known[key] = (-newest[0][0], newest[0][1]) if newest else nothing
            since, packed = known[key]
            found.append(packed if self._before is None or time - since <= self._before else nothing[1])
        return found[::-1]

    def _expire(self, entries: list[tuple[int, bytes]]) -> None:
        for key, expires in {key: expires for expires, key in entries}.items():
            replaced_at = expires - (self._ttl or 0) - self.grace - 1
            for negated, _ in self._versions.between(key, -replaced_at + 1, END_OF_TIME):
                self._versions.put(key, negated, None)
