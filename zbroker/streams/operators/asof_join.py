"""Runs the as-of join, which pairs each left record with the right value that was valid for its key at its time.

Every right record is a *version* of its key's value. If a sensor has calibrations from 09:00 and 11:00, its reading of
10:30 is paired with that of 09:00, and its reading of 08:00 with None.

A left record waits until the watermark has passed its time by the grace, so that it does not matter which input is read
faster. A version may still come later than that. A calibration from 10:00 then *outdates* the pair of 10:30, and one of
three things happens:

- If an input has corrections (`lateness`), the left records are still in the `l` rows. Their pairs are withdrawn, and
  they wait to be paired again.
- If the join has a history, the left records are in `PairedRecords`. `advance` withdraws and replaces their pairs.
- Otherwise the pairs stay as they are, and the version is reported as late. That also happens if the left records are
  no longer kept.

In each case the version is stored, and counts for all pairs from then on. Without `ttl`, versions stay for ever. With
`ttl`, a version is deleted that long after the next one has replaced it, and left records of that age are late.

The times of versions are negated in the store, so that a forward scan from a left record's time finds its version
first. The `l` and `c` rows exist only if an input has corrections.

============================== ===============================================================
key in the store               value
============================== ===============================================================
`v` length of key, key, -time  a version's packed value
`t` time, serial               a waiting left record: key, time, origin
`e` key                        the time of the newest left record that was emitted; with a
                               history, also that of the newest whose pair is final
`x` time, key                  True: a version was replaced, or got too old, `ttl` ago
`y` time, key                  True: the key's `e` is to be looked at, for `ttl`
`f`                            the newest time of the `e` keys and null versions `ttl` deleted
`w`                            the first `e` key that may lack a `y` key; empty if there is none
`l` …                          `CorrectableRows` by serial: `Origin.result` and origin of each
                               left record
`c` …                          `CorrectableRows` by `Origin.result`: the versions that may be
                               corrected
`P` …                          the `PairedRecords`, which are the join's history
`F` …                          the `FutureWindows`, for the waiting left records
`h`                            as in `row_history`
============================== ===============================================================
"""

from __future__ import annotations

import msgspec

from zbroker.streams.codec import new_packer, unpack
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, Origin, apply, decode_origin
from zbroker.streams.operators.base import Context, KeyedOperator, Links, StepPlan, require_keys
from zbroker.streams.operators.corrections import CorrectableRows, append_withdrawal
from zbroker.streams.operators.future import BEYOND_FUTURE, FutureWindows
from zbroker.streams.operators.history import BEYOND_HISTORY
from zbroker.streams.operators.join import LEFT, Pair
from zbroker.streams.operators.key_clocks import is_unset
from zbroker.streams.operators.paired_records import LeftRecord, PairedRecords
from zbroker.streams.operators.row_history import ENTRY_BYTES, store_has_history
from zbroker.streams.state_store import Series, TimeIndex

_PACKED_NONE = new_packer()(None)
_VERSION_IS_LATE = (
    "is not after that of records which the as-of join has paired already; it holds from now on, and "
    "a run with --afresh corrects the earlier results, which this pipeline cannot take back; send such records "
    "sooner, or raise the join's grace="
)
_BEYOND_TTL = "is older than the as-of join's ttl=, so it corrects no earlier results; raise ttl="
_TIMES_ARE_OLD = (
    "this pipeline began before 0.5.0, so its as-of join treats a window's result as 1 ms earlier than the same join "
    "does without a window after it; if the other stream changes exactly at the ends of windows, run the app "
    "with --afresh"
)


class AsOfJoin(KeyedOperator):
    """The as-of join of one task.

    Args:
        before: a version counts only if it is at most so many ms older than the left record. None: any age.
        ttl: for how many ms a version is kept after it was replaced. None: for ever.
    """

    def __init__(self, before: int | None, ttl: int | None, late: str | None, plan: StepPlan) -> None:
        super().__init__(plan)
        self._before, self._ttl, self._late = before, ttl, late

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self._tally = context.join_tally(prefix)
        self._versions = Series(self.store, prefix + b"v")
        self._lefts = CorrectableRows(self.store, prefix + b"l")
        self._named_versions = CorrectableRows(self.store, prefix + b"c")
        self._paired_keys = TimeIndex(self.store, prefix + b"y")
        self._has_history = self.plan.rule == "history"
        self._paired = PairedRecords(self.store, prefix + b"P", self.plan.budget)
        self._future = FutureWindows(context, prefix)
        self._paired.history.extra = self._future.size
        self._unindexed = b""
        if self._ttl is not None and self.plan.lacks_expiry_index:
            self._unindexed = self.store.get(prefix + b"w")
            if self._unindexed is None:
                self._unindexed = prefix + b"e"

    def is_behind(self, until: int) -> bool:
        expires = min(self._lefts.expiry.earliest, self._named_versions.expiry.earliest, self._paired_keys.earliest)
        has_work = expires + self.lateness <= self.watermark or bool(self._unindexed) or self._paired.has_work
        return super().is_behind(until) or has_work

    @property
    def takes_any_since(self) -> int | None:
        if not self._has_history:
            return None
        return max(self._paired.history.horizon, NO_TIME if self._ttl is None else self.watermark - self._expiry_of(0))

    def process(self, events: Events, side: int) -> None:
        require_keys(events)
        if self.plan.follows_window and self.plan.has_early_results:
            self.context.warn(_TIMES_ARE_OLD)
        packed = apply(new_packer(), events.values, events.origins)
        refused = self._hold(events, packed) if side == LEFT else self._keep(events, packed)
        for why, late in refused.items():
            self.context.report_late(events.take(late), self._late, why)

    def _hold(self, events: Events, packed: list[bytes]) -> dict[str | None, list[int]]:
        """Stores left records until they are due. Returns the indexes of the late ones, by the cause.

        A record is late if `ttl` may have deleted its version, or if it is from the future and finds no room.
        """
        serials = self._serial_numbers(len(events))
        late: dict[str | None, list[int]] = {}
        for index, (key, time, watermark) in enumerate(
            zip(events.keys, events.times, self._watermarks(events), strict=True)
        ):
            if self._ttl is not None and self._expiry_of(time) + self.lateness <= watermark:
                late.setdefault(None, []).append(index)
                continue
            if events.is_future(index):
                arrival, size = events.origins[index].append_time, ENTRY_BYTES + len(key) + len(packed[index])
                if not self._future.admit(key, [time], arrival, serials[index], size):
                    late.setdefault(BEYOND_FUTURE, []).append(index)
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

    def _keep(self, events: Events, packed: list[bytes]) -> dict[str | None, list[int]]:
        """Stores all versions. Returns, by the cause, the indexes of those that outdate pairs which stay wrong."""
        store = self.store
        late: dict[str | None, list[int]] = {}
        self._tally.on_right(events.keys[0], self.watermark)
        forgotten = store.get(self.prefix + b"f") or NO_TIME
        store.load(self.prefix + b"e" + key for key in events.keys)
        store.load(self._versions.key(key, -time) for key, time in zip(events.keys, events.times, strict=True))
        for index, (key, time) in enumerate(zip(events.keys, events.times, strict=True)):
            emitted, final = self._emitted(key) or (forgotten, forgotten)
            is_outdating = time <= emitted and not (self._has_history and self._holds(key, time, packed[index]))
            self._versions.put(key, -time, packed[index])
            if self._ttl is not None:
                store.put(self.expiry.key(self._expiry_of(time), key), True)
            if self.lateness and (name := events.origins[index].result):
                self._named_versions.append(key, time, name, packed[index], time + self.grace + 1)
            if is_outdating and (why := self._correct(key, time, emitted, final)):
                late.setdefault(why, []).append(index)
        return late

    def _emitted(self, key: bytes) -> tuple[int, int] | None:
        """Returns the times of a key's newest pair, and of its newest pair that is final. `e` must be loaded."""
        stored = self.store.values[self.prefix + b"e" + key]
        if stored is None:
            return None
        return (stored, stored) if type(stored) is int else (stored[0], stored[1])

    def _holds(self, key: bytes, time: int, packed: bytes) -> bool:
        """Returns whether a new version would change no pair, as when a file is loaded again."""
        for negated, held in self._versions.between(key, -time, END_OF_TIME, 1):
            return bool(held == packed and (self._before is None or -negated == time))
        return False

    def _correct(self, key: bytes, time: int, emitted: int, final: int) -> str | None:
        """Has the pairs corrected that a version has outdated. Returns the cause if some of them stay wrong."""
        if self.lateness:
            self._pair_again(key, time)
            return _VERSION_IS_LATE if time + self.grace + self.lateness < self.watermark else None
        if not self._has_history:
            return _VERSION_IS_LATE
        if self._ttl is not None and self._expiry_of(time) <= self.watermark:
            return _BEYOND_TTL  # the version that has replaced it may be gone
        self._paired.outdate(key, time, min(emitted + 1, self._end_of(key, time)))
        return BEYOND_HISTORY if time <= final or self._paired.history.may_have_dropped(time, key) else None

    def _end_of(self, key: bytes, since: int) -> int:
        """Returns the time of a key's first version after a time."""
        later = self._versions.between(key, -END_OF_TIME, -since)
        return -later[-1][0] if later else END_OF_TIME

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
        for time, serial, [(_, encoded)] in self._lefts.between(key, since, self._end_of(key, since)):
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
        outdated = self._paired.take_outdated(limit)
        self._replace_pairs(outdated)
        due = self.index.take_due(until, limit - len(outdated))
        waiting = []
        for stored in due:
            key, time, encoded = self.store.values[stored]
            waiting.append((key, time, stored[-8:], encoded))
        self.store.values.update(dict.fromkeys(due))
        self._give_pairs(waiting)
        done = len(outdated) + len(due)
        self._paired.history.extra = self._future.size
        done += self._paired.save(limit - done)
        store_has_history(self.store, self.prefix, has_history=self._has_history)
        done += self._clean_up(limit - done)
        for rows in (self._lefts, self._named_versions):
            done += len(rows.expire(self.watermark - self.lateness, limit - done))
        done += self._future.release(self.watermark, limit - done)
        done += self._index_former_keys(limit - done)
        return done + self._forget_keys(limit - done)

    def _give_pairs(self, records: list[LeftRecord]) -> None:
        """Emits the first pairs of left records, and keeps those records whose pairs may be corrected."""
        origins = [decode_origin(encoded) for _, _, _, encoded in records]
        newest = {key: time for key, time, _, _ in records}
        self.store.load(self.prefix + b"e" + key for key in newest)
        finals = newest
        if self._has_history:
            finals, kept = {}, []
            for index, record in enumerate(records):
                key, time, serial, _ = record
                # A later window must refuse the time of an unset clock, and would not refuse a named pair.
                if is_unset(time, max(self.watermark, origins[index].watermark)):
                    finals[key] = time
                else:
                    origins[index] = msgspec.structs.replace(origins[index], result=serial + self.plan.place)
                    kept.append(record)
            self._paired.add(kept)
        for key, time in newest.items():
            self._store_emitted(key, time, finals.get(key, NO_TIME))
        self._emit_pairs(records, origins)

    def _store_emitted(self, key: bytes, time: int, final: int) -> None:
        """Raises the times in a key's `e` row, by which a later version can tell whether it outdates pairs."""
        if former := self._emitted(key):
            time, final = max(time, former[0]), max(final, former[1])
        elif self._ttl is not None:
            self.store.put(self._paired_keys.key(self._expiry_of(time), key), True)
        self.store.values[self.prefix + b"e" + key] = time if time == final else [time, final]

    def _replace_pairs(self, records: list[LeftRecord]) -> None:
        """Withdraws the pairs of left records, and emits them again with the versions that hold now."""
        withdrawals, origins = Events(), []
        for key, time, serial, encoded in records:
            origin = msgspec.structs.replace(decode_origin(encoded), result=serial + self.plan.place, corrects=True)
            append_withdrawal(withdrawals, key, time, origin.result, origin.ends_window)
            origins.append(origin)
        self.emit(withdrawals)
        self._emit_pairs(records, origins)

    def _emit_pairs(self, records: list[LeftRecord], origins: list[Origin]) -> None:
        results = Events(isolated=True)
        for (key, time, _, _), origin, version in zip(records, origins, self._find_versions(records), strict=True):
            if self.context.admit(origin, None):
                results.append(key, version, time, origin)
                if version == _PACKED_NONE:
                    self._tally.on_left(key)
                else:
                    self._tally.has_matched = True
        origins = results.origins
        lefts = apply(unpack, [origin.value for origin in origins], origins)
        results.values = list(map(Pair, lefts, apply(unpack, results.values, origins)))
        # A window behind the join finds the same records late as without it.
        results.watermarks = [origin.watermark for origin in origins]
        self.emit(results)

    def _index_former_keys(self, limit: int) -> int:
        """Adds the `y` keys that old state lacks, for up to `limit` of its `e` keys. Returns for how many."""
        if not self._unindexed:
            return 0
        found = self.store.committed_keys(self._unindexed, self.prefix + b"f", limit + 1)
        for stored in found[:limit]:
            key = stored[len(self.prefix) + 1 :]
            if times := self._emitted(key):
                self.store.put(self._paired_keys.key(self._expiry_of(times[0]), key), True)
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
            if (times := self._emitted(key)) is None:
                continue
            emitted = times[0]
            if self._expiry_of(emitted) > until:
                store.put(self._paired_keys.key(self._expiry_of(emitted), key), True)
            else:
                store.values[self.prefix + b"e" + key] = None
                store.put(self.prefix + b"f", max(emitted, store.get(self.prefix + b"f") or 0))
        return len(due)

    def _find_versions(self, waiting: list[LeftRecord]) -> list[bytes]:
        """The packed right value for each record. They are in the order of time, so most share the next one's."""
        known: dict[bytes, tuple[int, bytes]] = {}
        found, nothing = [], (NO_TIME, _PACKED_NONE)
        for key, time, _, _ in reversed(waiting):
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
