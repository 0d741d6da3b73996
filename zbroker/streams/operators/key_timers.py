"""Timers that follow the clocks of their keys (`key_clocks`).

Records wait for the watermark as with the shared clock, but a fast clock cannot make them wait for long. `timer.now` is
the key's highest time. A timer fires at the first of these moments:

- before the key's next record that is not earlier than the timer;
- when the key has been silent for `idle`, and its clock has run on to the timer;
- when the capped clock reaches the timer, if the key was not behind that clock by more than `idle` at its last record.
  The timer then waits for as much longer as the key was behind.

The last rule serves old data, in which other orders' times must fire an order's timer. Such data looks the same as that
of two devices with slow clocks, so only the program can tell: `own_clock_only` turns the rule off.

A slot has these items:

============ ======================================================================================
`QUEUED`     the latest time for which a record of the key waits, or has waited
`BEHIND`     the ms by which the key's last record was behind the capped clock
`INDEXED`    the time of the timer's key in the index. None: `Timer.due`, as with the shared clock
`WAKE`       the time of the key's entry in `wakes`, or None
============ ======================================================================================
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any

from zbroker.streams.events import END_OF_TIME, NO_TIME, Events
from zbroker.streams.functions import Function, Timer
from zbroker.streams.operators.base import FLUSH, Context
from zbroker.streams.operators.key_clocks import HEARD, HIGHEST, SLOT, Entry, KeyClocks, is_unset
from zbroker.streams.operators.process import Calls, ProcessWithTimer
from zbroker.streams.state_store import TimeIndex, time_bytes

QUEUED, BEHIND, INDEXED, WAKE = range(4)
ASIDE = END_OF_TIME // 2
"""Added to the time of a timer that does not follow the capped clock. Only the end of the input reaches it then."""


class KeyTimers(ProcessWithTimer):
    """A function with a timer, and a clock for each key.

    Attributes:
        wakes: the keys to look at when `listened` reaches a time.
    """

    def __init__(
        self, function: Function, on_timer: Function, ttl: int | None, *, own_clock_only: bool, is_on: bool
    ) -> None:
        super().__init__(function, on_timer, ttl, own_clock_only=own_clock_only)
        self._is_on = is_on

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self.clocks = KeyClocks(context, prefix, lambda: [NO_TIME, 0, None, None], is_on=self._is_on)
        self.wakes = TimeIndex(self.store, prefix + b"Cw")
        self._has_work_left = False
        self._knows_arrivals = self.clocks.is_on and context.timing.reads_sources

    @property
    def capped(self) -> int:
        """The capped clock of the operator's input."""
        return min(self.watermark, self.clocks.capped - self.lag) if self.clocks.is_on else self.watermark

    @property
    def next_wake(self) -> int:
        return self.wakes.earliest

    def _busy_times(self, keys: list[tuple[bytes, Entry]]) -> list[int]:
        self.store.load([self.prefix + b"d" + key for key, _ in keys])
        return [self._busy_until(key, entry) for key, entry in keys]

    def _busy_until(self, key: bytes, entry: Entry) -> int:
        waits_until: int = entry[SLOT][QUEUED] + self.lag
        due: int | None = self.store.get(self.prefix + b"d" + key)
        if due is None:
            return waits_until
        ahead: int = due - entry[HIGHEST] if entry[HIGHEST] > NO_TIME else 0
        return max(waits_until, self.clocks.capped + max(ahead, self.context.timing.idle))

    def is_behind(self, _until: int) -> bool:
        return self._has_work_left or self._lifetimes.is_behind(self._released_until)

    @property
    def _released_until(self) -> int:
        if not self._knows_arrivals:
            return self.watermark
        return min(self.watermark, self.capped + self.context.timing.idle)

    def _places(self, events: Events) -> list[int]:
        places = []
        heard = []
        rows = zip(events.times, self._watermarks(events), events.origins, self.clocks.load(events.keys), strict=True)
        for time, mark, origin, entry in rows:
            if mark == END_OF_TIME:
                places.append(mark)
                continue
            slot = entry[SLOT]
            place = max(time, mark)
            if self._knows_arrivals and 0 < (arrival := origin.append_time) < place:
                # Up to `idle`, a key's own lead counts. So the usual differences between clocks do not change the order
                # of its records from two topics.
                lead = min(max(time, slot[QUEUED]), place, arrival + self.context.timing.idle)
                place = max(arrival, lead)
            slot[QUEUED] = max(place, slot[QUEUED])
            heard.append(entry)
            places.append(place)
        self.clocks.hear(heard)
        return places

    def advance(self, until: int, limit: int) -> int:
        released = until if until == FLUSH else self._released_until
        timers_until = until if until == FLUSH else self.capped
        due = self._take_due(released, limit)
        calls = Calls(due, timers_until)
        self._record_times = []
        early = END_OF_TIME
        while due and calls.count < limit and not (calls.count and self.context.halt.is_set):
            stored = heapq.heappop(due)
            waiting = self.store.values[stored]
            place, rest = self.index.split(stored)
            if waiting is True and place > timers_until:  # only a fast clock has reached it
                early = min(early, place)
            elif waiting is True:
                self._fire(calls, rest[1:], place)
            elif waiting is None:  # a timer that an earlier record has changed
                calls.count += 1
            elif not self._take_record(calls, stored, waiting, place):
                heapq.heappush(due, stored)
        self._has_work_left = bool(due) or (self.index.earliest <= released and (calls.count > 0 or early > released))
        if due:
            early = min(early, self.index.split(due[0])[0])
        self.index.earliest = min(self.index.earliest, early)
        if not self._has_work_left:
            calls.until = NO_TIME  # the heap is done with
            self._wake(calls, released, limit)
            has_timers = self.index.earliest <= timers_until
            self._has_work_left = has_timers or self.wakes.earliest <= self.context.timing.listened
        self._emit_calls(calls)
        # Records that still wait may renew their keys.
        cleanups_max = 0 if self._has_work_left else limit - calls.count
        return calls.count + self._lifetimes.clean_up(self._released_until, cleanups_max)

    def _take_record(self, calls: Calls, stored: bytes, waiting: list[Any], place: int) -> bool:
        """Calls the function for a record. Returns False if it has fired the key's timer instead, which comes first."""
        key, time, _ = waiting
        entry = self.clocks.entry(key)
        follows_shared = not self.clocks.is_on or is_unset(time, place)
        now = place if follows_shared else max(time, entry[HIGHEST])
        due = self.store.get(self.prefix + b"d" + key)
        if due is not None and due <= now:
            self._fire(calls, key, min(place, due + entry[SLOT][BEHIND]), next_record=now)
            return False
        self.store.values[stored] = None
        if not follows_shared:
            entry[HIGHEST] = now
        entry[SLOT][BEHIND] = max(0, place - now)
        timer = self._call_for_record(calls, waiting, now, place)
        self._plan(calls, entry, timer or Timer(key, now, due), due)
        return True

    def _fire(self, calls: Calls, key: bytes, place: int, next_record: int | None = None) -> None:
        """Calls the function for a key's timer. `next_record` is the time of the record that has made it due."""
        entry = self.clocks.entry(key)
        due = self.store.get(self.prefix + b"d" + key)
        self._unindex(key, entry, due)
        is_aside = place > ASIDE // 2
        timer = self._call_for_timer(calls, key, due, self.watermark if is_aside else place)
        if timer is None:
            return
        if next_record is not None:
            self._skip_repeats(timer, next_record - due)
        elif place > self.watermark and calls.until == FLUSH:
            timer.cancel()  # the input has ended, and a timer that repeats itself never would
        elif calls.until != NO_TIME and timer.due is not None:
            by_watermark = Timer(key, place, timer.due + place - due)
            self._skip_gap(by_watermark)
            timer.due = (by_watermark.due or 0) - place + due
        self._plan(calls, entry, timer, None)

    def _unindex(self, key: bytes, entry: Entry, due: int) -> None:
        slot = entry[SLOT]
        indexed = due if slot[INDEXED] is None else slot[INDEXED]
        self.store.put(self.prefix + b"t" + time_bytes(indexed) + b"a" + key, None)
        slot[INDEXED] = None

    def _plan(self, calls: Calls, entry: Entry, timer: Timer, former: int | None) -> None:
        """Stores a timer, in place of the timer that was due at the time `former`."""
        slot = entry[SLOT]
        if former is not None:
            self._unindex(timer.key, entry, former)
        self.store.put(self.prefix + b"d" + timer.key, timer.due)
        if timer.due is None:
            return
        # Behind `.key()`, the task cannot tell silence from a backlog. Only the watermark moves a key's clock there.
        follows = not self._knows_arrivals or (slot[BEHIND] <= self.context.timing.idle and not self.own_clock_only)
        slot[INDEXED] = timer.due + (slot[BEHIND] if follows else ASIDE)
        stored = self.index.key(slot[INDEXED], b"a" + timer.key)
        self.store.insert(stored, True)
        if slot[INDEXED] <= calls.until:
            heapq.heappush(calls.due, stored)
        if self._knows_arrivals and entry[HIGHEST] > NO_TIME:
            self._plan_wake(timer.key, entry, timer.due)

    def _runs_out_at(self, entry: Entry, due: int) -> int:
        """Returns the time of `listened` at which a silent key's clock reaches a time."""
        silence: int = max(self.context.timing.idle, due - entry[HIGHEST])
        heard: int = entry[HEARD]
        return heard + silence + self.context.timing.tick  # `listened` was up to a tick old at the key's last record

    def _plan_wake(self, key: bytes, entry: Entry, due: int) -> None:
        """Has the key looked at when its clock reaches a time, or before. Most timers are put off before that."""
        slot = entry[SLOT]
        wake = self._runs_out_at(entry, due)
        if slot[WAKE] is None or wake < slot[WAKE]:
            self._cancel_wake(key, entry)
            slot[WAKE] = wake
            self.store.insert(self.wakes.key(wake, key), True)

    def _cancel_wake(self, key: bytes, entry: Entry) -> None:
        slot = entry[SLOT]
        if slot[WAKE] is not None:
            self.store.put(self.wakes.key(slot[WAKE], key), None)
            slot[WAKE] = None

    def _wake(self, calls: Calls, released: int, limit: int) -> None:
        """Fires the timers that the clocks of silent keys have reached."""
        woken = self.wakes.take_due(self.context.timing.listened, max(0, limit - calls.count))
        self.store.values.update(dict.fromkeys(woken))
        keys = [self.wakes.split(stored)[1] for stored in woken]
        self.store.load(self.prefix + b"d" + key for key in keys)
        for key, entry in zip(keys, self.clocks.load(keys), strict=True):
            slot = entry[SLOT]
            slot[WAKE] = None
            count = calls.count
            if slot[QUEUED] <= released:  # else a record waits, and plans the timer again
                self._run_on(calls, key, entry, released, max(limit, count + 1))
            calls.count = max(calls.count, count + 1)

    def _run_on(self, calls: Calls, key: bytes, entry: Entry, released: int, limit: int) -> None:
        """Fires a silent key's timer as often as the key's clock has reached it, and plans the next look."""
        while (due := self.store.get(self.prefix + b"d" + key)) is not None:
            is_halted = calls.count and self.context.halt.is_set
            if self._runs_out_at(entry, due) > self.context.timing.listened or calls.count >= limit or is_halted:
                self._plan_wake(key, entry, due)
                return
            self._fire(calls, key, min(due + entry[SLOT][BEHIND], released))

    def forget_keys(self, limit: int) -> int:
        """Forgets the clocks of keys that are too many. Returns at how many keys it has looked."""
        done, forgotten = self.clocks.forget(limit, self._busy_times)
        for key, entry in forgotten:
            self._cancel_wake(key, entry)
        return done
