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


class ProcessWithTimer(ProcessFunction):
    """Calls one function for each event and another for each timer, in the order of event time."""

    def __init__(self, function: Function, on_timer: Function, ttl: int | None) -> None:
        super().__init__(function, ttl)
        self._on_timer = on_timer
        self._record_times: list[int] = []
        """During `advance`, once they are needed: the times of the next waiting records, in order."""

    def process(self, events: Events, _side: int) -> None:
        require_keys(events)
        packed, serials = apply(new_packer(), events.values, events.origins), self._serial_numbers(len(events))
        future = []
        # A record waits for the highest time before it, so that the records of a partition keep their order.
        for index, (time, watermark) in enumerate(zip(events.times, self._watermarks(events), strict=True)):
            if watermark == END_OF_TIME:
                future.append(index)
                continue
            origin = msgspec.structs.replace(
                events.origins[index], value=packed[index], packed=True, number=crc32(events.keys[index])
            )
            waiting = [events.keys[index], time, msgspec.msgpack.encode(origin)]
            self.store.insert(self.index.key(max(time, watermark), b"r" + serials[index]), waiting)
        self.context.report_late(events.take(future), None)

    def advance(self, until: int, limit: int) -> int:
        due, done = self.index.take_due(until, limit), 0
        called, results, watermarks = Events(), [], []
        self._record_times = []
        while due and done < limit and not (done and self.context.halt.is_set):
            done += 1
            stored = heapq.heappop(due)
            waiting, self.store.values[stored] = self.store.values[stored], None
            if waiting is None:  # a timer that an earlier record has changed
                continue
            now, rest = self.index.split(stored)
            if waiting is True:
                function, key, time, value = self._on_timer, rest[1:], now, None
                origin = Origin(function.name, -1, -1, time, key)
                self.store.put(self.prefix + b"d" + key, None)
            else:
                function, (key, time, encoded) = self._function, waiting
                origin = _decode_origin(encoded)
                value = unpack(origin.value or b"")
            if self._lifetimes.has_expired(key, now):
                self.store.put(self.prefix + b"k" + key, None)
            if waiting is not True:
                self._lifetimes.renew([key], [now])
            timer = Timer(key, now, self.store.get(self.prefix + b"d" + key))
            event = Events([key], [value], [time], [origin], isolated=True)
            if self.context.admit(origin, None) and (succeeded := self._run(function, event, timer)[1]):
                called.append(key, value, time, origin)
                results += succeeded
                watermarks.append(now)
                if waiting is True and time > self.watermark:
                    timer.cancel()  # the input has ended, and a timer that repeats itself never would
                elif waiting is True:
                    self._skip_gap(timer)
                self._schedule(timer, due, until)
        if due:
            self.index.earliest = min(self.index.earliest, self.index.split(due[0])[0])
        called.watermarks = watermarks
        self._emit_results(called, results)
        # Records that still wait may renew their keys.
        cleanups_max = limit - done if self.index.earliest > until else 0
        return done + self._lifetimes.clean_up(self.watermark, cleanups_max)

    def _skip_gap(self, timer: Timer) -> None:
        """Moves a timer that has set itself again behind a gap in which it would repeat beyond all reason."""
        if timer.due is None:
            return
        period = max(1, timer.due - timer.now)
        if self.watermark - timer.now < period * SKIPPED_REPEATS_MIN:
            return
        gap = min(self.watermark, self._next_record_time(timer.now)) - timer.now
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
