"""Plain functions with state and a timer for each key: `@app.each` and `Stream.process`.

A function with a timer gets records and timers in the order of event time. So its records wait in the store until the
watermark reaches them. Otherwise a replay would reset timers that had fired on the day itself.

A timer that sets itself again fires for each of its periods, also in a replay. The exception is a gap of over a year
without any record, which comes from a clock that was not set: there the timer leaves its repetitions out.

========================== ====================================
key in the store           value
========================== ====================================
`k` key                    `State.value`
`d` key                    `Timer.due`
`t` time, `a`, key         True: the key's timer is due
`t` time, `r`, serial      a waiting record: key, time, origin
========================== ====================================
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Callable, Sequence
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any
from zlib import crc32

import msgspec

from zbroker.streams.codec import IMMUTABLE, new_packer, snapshot, unpack
from zbroker.streams.events import END_OF_TIME, Events, Origin, apply
from zbroker.streams.functions import Function, Out, State, Timer
from zbroker.streams.operators.base import Context, KeyedOperator, require_keys
from zbroker.streams.operators.lifetimes import Lifetimes
from zbroker.streams.operators.stateless import flatten
from zbroker.streams.operators.waiting_room import WaitingRoom
from zbroker.streams.state_store import time_bytes
from zbroker.topics import DAY

SKIPPED_GAP_MS = 366 * DAY
SKIPPED_REPEATS_MIN = 10_000
"""A timer leaves its repetitions out if they are so many, in a gap between records of at least `SKIPPED_GAP_MS`."""
ANNOUNCED_REPEATS_MIN = 100_000
"""So many repetitions in a shorter gap are worth a warning."""

_decode_origin = msgspec.msgpack.Decoder(Origin).decode


class ProcessFunction(KeyedOperator):
    """Calls a function for each event, and emits what the function yields or returns."""

    def __init__(self, function: Function, ttl: int | None) -> None:
        self._function = function
        self._ttl = ttl

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self._lifetimes = Lifetimes(self.store, prefix, self._ttl)
        self._waiting = WaitingRoom(self, self._lifetimes)

    def is_behind(self, until: int) -> bool:
        is_behind = super().is_behind(until) or self._lifetimes.is_behind(self.watermark)
        return is_behind or (not self._function.timer and self._waiting.is_behind(until))

    def process(self, events: Events, _side: int) -> None:
        self._take(*self._waiting.enter(events))

    def _take(self, events: Events, moments: list[int]) -> None:
        if events.values:
            self._emit_results(*self._run(self._function, events, moments=moments))

    def advance(self, until: int, limit: int) -> int:
        events, moments, done = self._waiting.release(until, limit)
        self._take(events, moments)
        if self._waiting.is_behind(until):  # records that still wait may renew their keys
            return done
        return done + self._lifetimes.clean_up(self.watermark, limit - done)

    def _run(
        self, function: Function, events: Events, timer: Timer | None = None, moments: Sequence[int] = ()
    ) -> tuple[Events, list[Any]]:
        """The results of a function for each event. They are copies, since a later call may change the state."""
        values, call, state_name = self.store.values, function.call, function.state
        keys = self._load(events) if state_name else []
        arguments = function.arguments(events)
        takes_value = function is self._function
        if moments:
            self._lifetimes.load(events.keys)

        def begin(index: int) -> tuple[Any, State[Any] | None]:
            extras: dict[str, Any] = {function.timer: timer} if function.timer else {}
            if moments and self._lifetimes.renew([events.keys[index]], [moments[index]]):
                values[keys[index]] = None
            if state_name:
                extras[state_name] = State(events.keys[index], values[keys[index]])
            return call(arguments[index], **extras) if takes_value else call(**extras), extras.get(state_name)

        def run(index: int) -> list[Any]:
            called, state = begin(index)
            results = [snapshot(item) for item in called] if type(called) is GeneratorType else _returned(called)
            if state is not None:
                values[keys[index]] = state.value
            return results

        async def run_async(index: int) -> list[Any]:
            called, state = begin(index)
            yields = hasattr(called, "__aiter__")
            results = [snapshot(item) async for item in called] if yields else _returned(await called)
            if state is not None:
                values[keys[index]] = state.value
            return results

        return self._call_each(
            run_async if function.is_async else run, range(len(events)), events, is_async=function.is_async,
            left_no_trace=lambda index: not state_name or type(values[keys[index]]) in IMMUTABLE,
        )  # fmt: skip

    def _emit_results(self, events: Events, results: list[list[Any]]) -> None:
        out = flatten(events, results)
        for index, result in enumerate(out.values):
            if type(result) is Out:
                out.values[index] = result.value
                if result.key is not msgspec.UNSET:
                    (out.keys[index],) = apply(self._key_bytes, [result.key], [out.origins[index]])
        self.emit(out)


def _returned(value: Any) -> list[Any]:
    if isinstance(value, CoroutineType | AsyncGeneratorType):
        if isinstance(value, CoroutineType):
            value.close()
        raise TypeError("the function returned a coroutine; make it, and any decorator around it, `async def`")
    return [] if value is None else [snapshot(value)]


class Calls(msgspec.Struct):
    """The work of one `advance` of a function with a timer.

    Attributes:
        due: a heap of the index's keys that are still to be done. A timer that is due by `until` joins it.
        count: the pieces of work that are done.
        events, results, moments: for each call that has succeeded.
    """

    due: list[bytes]
    until: int
    count: int = 0
    events: Events = msgspec.field(default_factory=Events)
    results: list[list[Any]] = []
    moments: list[int] = []


class ProcessWithTimer(ProcessFunction):
    """Calls one function for each event and another for each timer, in the order of event time.

    Attributes:
        own_clock_only: whether, with key clocks, the times of other keys never fire a timer.
        arguments: the constructor's other arguments, for `KeyTimers`.
    """

    def __init__(
        self, function: Function, on_timer: Function, ttl: int | None, *, own_clock_only: bool = False
    ) -> None:
        super().__init__(function, ttl)
        self.own_clock_only = own_clock_only
        self.arguments = function, on_timer, ttl
        self._on_timer = on_timer
        self._record_times: list[int] = []
        """During `advance`, once they are needed: the times of the next waiting records, in order."""

    def process(self, events: Events, _side: int) -> None:
        require_keys(events)
        packed, serials = apply(new_packer(), events.values, events.origins), self._serial_numbers(len(events))
        future = []
        for index, (time, place) in enumerate(zip(events.times, self._places(events), strict=True)):
            if place == END_OF_TIME:
                future.append(index)
                continue
            origin = msgspec.structs.replace(
                events.origins[index], value=packed[index], packed=True, number=crc32(events.keys[index])
            )
            waiting = [events.keys[index], time, msgspec.msgpack.encode(origin)]
            self.store.insert(self.index.key(place, b"r" + serials[index]), waiting)
        self.context.report_late(events.take(future), None)

    def _places(self, events: Events) -> list[int]:
        """Returns the time for which each event waits; `END_OF_TIME` for an event from the future.

        A record waits for the highest time before it, so that the records of a partition keep their order.
        """
        return list(map(max, events.times, self._watermarks(events)))

    def advance(self, until: int, limit: int) -> int:
        due = self._take_due(until, limit)
        calls = Calls(due, until)
        self._record_times = []
        while due and calls.count < limit and not (calls.count and self.context.halt.is_set):
            stored = heapq.heappop(due)
            waiting, self.store.values[stored] = self.store.values[stored], None
            now, rest = self.index.split(stored)
            if waiting is None:  # a timer that an earlier record has changed
                calls.count += 1
            elif waiting is not True:
                if timer := self._call_for_record(calls, waiting, now, now):
                    self._schedule(timer, due, until)
            elif timer := self._call_for_timer(calls, rest[1:], now, now):
                if now > self.watermark:
                    timer.cancel()  # the input has ended, and a timer that repeats itself never would
                self._skip_gap(timer)
                self._schedule(timer, due, until)
        if due:
            self.index.earliest = min(self.index.earliest, self.index.split(due[0])[0])
        self._emit_calls(calls)
        # Records that still wait may renew their keys.
        cleanups_max = limit - calls.count if self.index.earliest > until else 0
        return calls.count + self._lifetimes.clean_up(self.watermark, cleanups_max)

    def _take_due(self, until: int, limit: int) -> list[bytes]:
        """Returns the due keys of the index, and loads what their calls need. One look for each would be slow."""
        due = self.index.take_due(until, limit)
        values = self.store.values
        at = len(self.prefix) + 10  # `t`, the time and `a`
        keys = dict.fromkeys([stored[at:] if values[stored] is True else values[stored][0] for stored in due])
        for kind in (b"d", b"k") if self._function.state else (b"d",):
            self.store.load([self.prefix + kind + key for key in keys])
        return due

    def _call_for_record(self, calls: Calls, waiting: list[Any], now: int, moment: int) -> Timer | None:
        """Calls the function for a record that has waited. Returns the key's timer, or None if the call has failed.

        Args:
            now: the time for `Timer.now`.
            moment: how far the time of all keys has got, for `ttl=` and for later steps.
        """
        key, time, encoded = waiting
        origin = _decode_origin(encoded)
        self._expire_state(key, moment)
        self._lifetimes.renew([key], [moment])
        event = Events([key], [unpack(origin.value or b"")], [time], [origin], isolated=True)
        return self._call(calls, self._function, event, now, moment)

    def _call_for_timer(self, calls: Calls, key: bytes, due: int, moment: int) -> Timer | None:
        """Unsets a key's timer, and calls `on_timer`. Returns the same as `_call_for_record`."""
        self.store.put(self.prefix + b"d" + key, None)
        self._expire_state(key, moment)
        event = Events([key], [None], [due], [Origin(self._on_timer.name, -1, -1, due, key)], isolated=True)
        return self._call(calls, self._on_timer, event, due, moment)

    def _expire_state(self, key: bytes, moment: int) -> None:
        if self._lifetimes.has_expired(key, moment):
            self.store.put(self.prefix + b"k" + key, None)

    def _call(self, calls: Calls, function: Function, event: Events, now: int, moment: int) -> Timer | None:
        calls.count += 1
        key, origin = event.keys[0], event.origins[0]
        timer = Timer(key, now, self.store.get(self.prefix + b"d" + key))
        if not (self.context.admit(origin, None) and (succeeded := self._run(function, event, timer)[1])):
            return None
        calls.events.append(key, event.values[0], event.times[0], origin)
        calls.results += succeeded
        calls.moments.append(moment)
        return timer

    def _emit_calls(self, calls: Calls) -> None:
        calls.events.watermarks = calls.moments
        self._emit_results(calls.events, calls.results)

    def _skip_gap(self, timer: Timer) -> None:
        """Moves a timer that has set itself again behind a gap in which it would repeat beyond all reason."""
        if timer.due is None:
            return
        period = max(1, timer.due - timer.now)
        if self.watermark - timer.now < period * SKIPPED_REPEATS_MIN:
            return
        self._skip_repeats(timer, min(self.watermark, self._next_record_time(timer.now)) - timer.now)

    def _skip_repeats(self, timer: Timer, gap: int) -> None:
        """Does the work of `_skip_gap` for a gap of so many ms after `timer.now`."""
        if timer.due is None:
            return
        period = max(1, timer.due - timer.now)
        repeats = gap // period
        if gap >= SKIPPED_GAP_MS and repeats >= SKIPPED_REPEATS_MIN:
            timer.due = timer.now + (repeats + 1) * period
            self.context.warn(
                f"event time leaps by over a year without a record, so the timer of {self._on_timer.name} leaves out "
                "its repetitions in that time; check the clocks of all producers"
            )
        elif repeats >= ANNOUNCED_REPEATS_MIN:
            self.context.warn(
                f"event time leaps ahead without a record, so the timer of {self._on_timer.name} repeats over "
                f"{ANNOUNCED_REPEATS_MIN:,} times for one key, which takes a while; check the clocks of all producers"
            )

    def _next_record_time(self, now: int) -> int:
        """Returns the time of the first waiting record from a time on, or `END_OF_TIME` if none is due."""
        if not self._record_times or self._record_times[-1] < now:
            self._record_times = self._scan_record_times(now)
        return self._record_times[bisect_left(self._record_times, now)]

    def _scan_record_times(self, earliest: int) -> list[int]:
        """Returns the times of some waiting records, in order, without changing the index."""
        low = self.prefix + b"t" + time_bytes(earliest)
        high = self.prefix + b"t" + time_bytes(self.watermark + 1)
        limit = len(self.store.values) + 1000  # a scan looks at all loaded keys anyway
        while True:
            keys = self.store.scan(low, high, limit)
            times = [time for time, rest in map(self.index.split, keys) if rest.startswith(b"r")]
            if len(keys) < limit:
                return [*times, END_OF_TIME]
            if times:
                return times
            limit *= 4

    def _schedule(self, timer: Timer, due: list[bytes], until: int) -> None:
        """Stores a timer. If it is due already, it joins the heap of the work that is being done."""
        old = self.store.get(self.prefix + b"d" + timer.key)
        if old == timer.due:
            return
        self.store.put(self.prefix + b"d" + timer.key, timer.due)
        if old is not None:
            self.store.put(self.index.key(old, b"a" + timer.key), None)
        if timer.due is not None:
            stored = self.index.key(timer.due, b"a" + timer.key)
            self.store.insert(stored, True)
            if timer.due <= until:
                heapq.heappush(due, stored)
