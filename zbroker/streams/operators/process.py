"""Plain functions with state and a timer for each key: `@app.each` and `Stream.process`.

A function with a timer gets records and timers in the order of event time. So its records wait in the store until the
watermark reaches them. Otherwise a replay would reset timers that had fired on the day itself.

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
                self._schedule(timer, due, until)
        if due:
            self.index.earliest = min(self.index.earliest, self.index.split(due[0])[0])
        called.watermarks = watermarks
        self._emit_results(called, results)
        # Records that still wait may renew their keys.
        return done + self._lifetimes.clean_up(self.watermark, (limit - done) * (self.index.earliest > until))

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
