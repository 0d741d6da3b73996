"""The as-of join: each left record with the right value that held for its key at its time.

A left record waits until the watermark has passed its time, so that the speed of the two inputs decides nothing. Every
right record is a *version*. Their times are negated in the store, so that the first one found is the newest.

============================== ===============================================================
key in the store               value
============================== ===============================================================
`v` length of key, key, -time  a version's packed value
`t` time, serial               a waiting left record: key, time, origin
`e` key                        the time of the newest left record that was emitted
`x` time, key                  True: a version was replaced, or got too old, `ttl` ago
`y` time, key                  True: the key's `e` is to be looked at, for `ttl`
`f`                            the newest time of the `e` keys and null versions `ttl` deleted
`w`                            the first `e` key that may lack a `y` key; empty if there is none
`l` …                          `Rows` by serial: `Origin.result` and origin of each left record
`c` …                          `Rows` by `Origin.result`: the versions that may be corrected
============================== ===============================================================

There are rows only where an input has corrections. Left records are then paired again when their version changes.
"""

from __future__ import annotations

import msgspec

from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, apply, decode_origin
from zbroker.streams.operators.base import Context, KeyedOperator, Links, StepPlan, require_keys
from zbroker.streams.operators.corrections import Rows, append_withdrawal
from zbroker.streams.operators.join import LEFT, Pair
from zbroker.streams.state_store import Series, TimeIndex

_PACKED_NONE = new_packer()(None)
_VERSION_IS_LATE = (
    "is not after that of records which the as-of join has paired already; it holds from now on, and "
    "a run with --afresh corrects the earlier results; send such records sooner, or raise the join's grace="
)
_TIMES_ARE_OLD = (
    "this pipeline began before 0.5.0, so its as-of join treats a window's result as 1 ms earlier than the same join "
    "does without a window after it; if the other stream changes exactly at the ends of windows, run the app "
    "with --afresh"
)


class AsOfJoin(KeyedOperator):
    """A version counts if it is at most `before` older than the left record. It is kept `ttl` after it is replaced."""

    def __init__(self, before: int | None, ttl: int | None, late: str | None, plan: StepPlan) -> None:
        super().__init__(plan)
        self._before, self._ttl, self._late = before, ttl, late

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self._tally = context.join_tally(prefix)
        self._versions = Series(self.store, prefix + b"v")
        self._lefts = Rows(self.store, prefix + b"l")
        self._named_versions = Rows(self.store, prefix + b"c")
        self._paired_keys = TimeIndex(self.store, prefix + b"y")
        self._unindexed = b""
        if self._ttl is not None and self.plan.lacks_expiry_index:
            self._unindexed = self.store.get(prefix + b"w")
            if self._unindexed is None:
                self._unindexed = prefix + b"e"

    def is_behind(self, until: int) -> bool:
        expires = min(self._lefts.expiry.earliest, self._named_versions.expiry.earliest, self._paired_keys.earliest)
        return super().is_behind(until) or expires + self.lateness <= self.watermark or bool(self._unindexed)

    def process(self, events: Events, side: int) -> None:
        require_keys(events)
        if self.plan.follows_window and self.plan.has_early_results:
            self.context.warn(_TIMES_ARE_OLD)
        packed = apply(new_packer(), events.values, events.origins)
        late = self._hold(events, packed) if side == LEFT else self._keep(events, packed)
        self.context.report_late(events.take(late), self._late, None if side == LEFT else _VERSION_IS_LATE)

    def _hold(self, events: Events, packed: list[bytes]) -> list[int]:
        """Stores left records. Returns those that are from the future, or older than the versions that are kept."""
        serials, late = self._serial_numbers(len(events)), []
        for index, (key, time, watermark) in enumerate(
            zip(events.keys, events.times, self._watermarks(events), strict=True)
        ):
            if watermark == END_OF_TIME or (
                self._ttl is not None and self._expiry_of(time) + self.lateness <= watermark
            ):
                late.append(index)
                continue
            origin = events.origin_to_store(index, packed[index])
            if self.lateness:
                origin = msgspec.structs.replace(origin, result=serials[index] + self.plan.place)
            encoded = msgspec.msgpack.encode(origin)
            self.store.insert(self.index.key(time + self.grace + 1, serials[index]), [key, time, encoded])
            if self.lateness:
                row = [events.origins[index].result, encoded]
                self._lefts.append(key, time, serials[index], row, time + self.grace + 1)
        return late

    def _expiry_of(self, time: int) -> int:
        """The watermark from which `ttl` makes left records of a time late."""
        return time + (self._ttl or 0) + self.grace + 1

    def _keep(self, events: Events, packed: list[bytes]) -> list[int]:
        """Stores versions. Returns those that results have been given without; they count for all later ones."""
        store, late = self.store, []
        self._tally.on_right(events.keys[0], self.watermark)
        forgotten = store.get(self.prefix + b"f") or NO_TIME
        store.load(self.prefix + b"e" + key for key in events.keys)
        store.load(self._versions.key(key, -time) for key, time in zip(events.keys, events.times, strict=True))
        for index, (key, time) in enumerate(zip(events.keys, events.times, strict=True)):
            self._versions.put(key, -time, packed[index])
            if self._ttl is not None:
                store.put(self.expiry.key(self._expiry_of(time), key), True)
            if self.lateness and (name := events.origins[index].result):
                self._named_versions.append(key, time, name, packed[index], time + self.grace + 1)
            emitted = store.values[self.prefix + b"e" + key]
            if time > (forgotten if emitted is None else emitted):
                continue
            if self.lateness:
                self._pair_again(key, time)
            if not self.lateness or time + self.grace + self.lateness < self.watermark:
                late.append(index)
        return late

    def withdraw(self, events: Events, side: int) -> None:
        for key, time, origin in zip(events.keys, events.times, events.origins, strict=True):
            if side == LEFT:
                self._remove_lefts(key, time, origin.result)
            elif self._named_versions.remove(key, time, origin.result):
                others = [packed for _, _, row in self._named_versions.between(key, time, time + 1) for packed in row]
                self._versions.put(key, -time, others[-1] if others else None)
                self._pair_again(key, time)

    def _remove_lefts(self, key: bytes, time: int, name: bytes) -> None:
        for _, serial, [(own_name, encoded)] in self._lefts.between(key, time, time + 1):
            if own_name == name:
                self._lefts.remove(key, time, serial)
                self.store.put(self._take_back(key, time, serial, encoded), None)

    def _pair_again(self, key: bytes, since: int) -> None:
        """Has the left records wait again for which the version of a time holds, or has held."""
        later = self._versions.between(key, -END_OF_TIME, -since)
        for time, serial, [(_, encoded)] in self._lefts.between(key, since, -later[-1][0] if later else END_OF_TIME):
            self.store.put(self._take_back(key, time, serial, encoded), [key, time, encoded])

    def _take_back(self, key: bytes, time: int, serial: bytes, encoded: bytes) -> bytes:
        """Withdraws a left record's pair, if it has one. Returns the key under which the record waits."""
        waiting = self.index.key(time + self.grace + 1, serial)
        if self.store.get(waiting) is None:
            origin = decode_origin(encoded)
            withdrawals = Events()
            append_withdrawal(withdrawals, key, time, origin.result, origin.ends_window)
            self.emit(withdrawals)
        return waiting

    def advance(self, until: int, limit: int) -> int:
        store, due = self.store, self.index.take_due(until, limit)
        waiting = [store.values[stored] for stored in due]
        store.values.update(dict.fromkeys(due))
        store.load(self.prefix + b"e" + key for key, _, _ in waiting)
        results, watermarks = Events(isolated=True), []
        for (key, time, encoded), version in zip(waiting, self._find_versions(waiting), strict=True):
            origin = decode_origin(encoded)
            if self.context.admit(origin, None):
                left, right = apply(unpack, [origin.value, version], [origin, origin])
                results.append(key, Pair(left, right), time, origin)
                if right is None:
                    self._tally.on_left(key)
                else:
                    self._tally.has_matched = True
                watermarks.append(origin.watermark)
                emitted = store.values[self.prefix + b"e" + key]
                store.values[self.prefix + b"e" + key] = max(time, emitted or 0)
                if emitted is None and self._ttl is not None:
                    store.put(self._paired_keys.key(self._expiry_of(time), key), True)
        results.watermarks = watermarks  # a window behind the join finds the same records late as without it
        self.emit(results)
        done = len(due) + self._clean_up(limit - len(due))
        for rows in (self._lefts, self._named_versions):
            done += len(rows.expire(self.watermark - self.lateness, limit - done))
        done += self._index_former_keys(limit - done)
        return done + self._forget_keys(limit - done)

    def _index_former_keys(self, limit: int) -> int:
        """Gives up to so many `e` keys of an earlier version their `y` keys. Returns how many."""
        if not self._unindexed:
            return 0
        found = self.store.committed_keys(self._unindexed, self.prefix + b"f", limit + 1)
        for stored in found[:limit]:
            if (emitted := self.store.values[stored]) is not None:
                self.store.put(self._paired_keys.key(self._expiry_of(emitted), stored[len(self.prefix) + 1 :]), True)
        self._unindexed = found[limit] if len(found) > limit else b""
        self.store.put(self.prefix + b"w", self._unindexed)
        return len(found[:limit])

    def _forget_keys(self, limit: int) -> int:
        """Deletes the `e` of keys that have had no left record for `ttl`. Returns at how many keys it has looked."""
        store, until = self.store, self.watermark - self.lateness
        due = self._paired_keys.take_due(until, limit)
        store.values.update(dict.fromkeys(due))
        keys = [self._paired_keys.split(stored)[1] for stored in due]
        store.load(self.prefix + b"e" + key for key in keys)
        for key in keys:
            if (emitted := store.values[self.prefix + b"e" + key]) is None:
                continue
            if self._expiry_of(emitted) > until:
                store.put(self._paired_keys.key(self._expiry_of(emitted), key), True)
            else:
                store.values[self.prefix + b"e" + key] = None
                store.put(self.prefix + b"f", max(emitted, store.get(self.prefix + b"f") or 0))
        return len(due)

    def _find_versions(self, waiting: list[tuple[bytes, int, bytes]]) -> list[bytes]:
        """The packed right value for each record. They are in the order of time, so most share the next one's."""
        known: dict[bytes, tuple[int, bytes]] = {}
        found, nothing = [], (NO_TIME, _PACKED_NONE)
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
            # The newest version stays, also if the version that has replaced it was withdrawn.
            versions = self._versions.between(key, -replaced_at, END_OF_TIME)
            for negated, _ in versions[1:]:
                self._versions.put(key, negated, None)
            if versions:
                self._forget_if_void(key, -versions[0][0], versions[0][1], replaced_at)

    def _forget_if_void(self, key: bytes, since: int, packed: bytes, late_until: int) -> None:
        """Deletes a key's oldest version if it gives None to all left records after `late_until`."""
        if packed == _PACKED_NONE:
            self._versions.put(key, -since, None)
            # An older version that comes now would hold again, so it has to be reported.
            self.store.put(self.prefix + b"f", max(since, self.store.get(self.prefix + b"f") or 0))
        elif self._before is not None and since + self._before <= late_until:
            self._versions.put(key, -since, None)
        elif self._before is not None:
            self.store.put(self.expiry.key(self._expiry_of(since + self._before), key), True)
