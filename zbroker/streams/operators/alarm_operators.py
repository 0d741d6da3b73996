"""The operators of `Stream.alarm`. They run `alarm_backlogs` in a task.

When a key's backlog has waited for long enough, the operator gives itself a record whose value is a signal. So the
signal is in order with the key's readings, and can set the timer of a value that holds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from zbroker.client.records import Record
from zbroker.streams.events import NO_TIME, Events, Origin
from zbroker.streams.functions import Function, State, Timer
from zbroker.streams.operators.alarm import AlarmRule, Excursion, Notice, is_counting
from zbroker.streams.operators.alarm_backlogs import Backlogs, KeyAlarm
from zbroker.streams.operators.base import FLUSH, Context, KeyedOperator, Operator
from zbroker.streams.operators.key_timers import KeyTimers
from zbroker.streams.operators.process import ProcessWithTimer

PAUSED = "paused"
ENDED = "ended"
"""The signals: the key's backlog has paused, or the whole input has ended."""

Results = tuple[list[Notice], list[Notice]]
"""The results of readings that have waited, and those of the present call."""


def _give(alarm: KeyAlarm, reading: Record) -> list[Notice]:
    if type(reading.value) is not str:
        return alarm.take(reading)
    alarm.wake(has_input_ended=reading.value == ENDED)
    return []


class _AlarmOperator(KeyedOperator):
    """Sends the signals, and gives each delayed result the time of its own reading."""

    rule: AlarmRule

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self._backlogs = Backlogs(self.rule, context, prefix)

    @property
    def next_wake(self) -> int:
        return min(super().next_wake, self._backlogs.wakes.earliest)

    def _load(self, events: Events) -> list[bytes]:
        keys = super()._load(events)
        self._backlogs.load(events)
        return keys

    def _wakes_until(self, until: int) -> int:
        return FLUSH if until == FLUSH else self.context.timing.listened

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or self._backlogs.wakes.earliest <= self._wakes_until(until)

    def advance(self, until: int, limit: int) -> int:
        done = super().advance(until, limit)
        if done >= limit or super().is_behind(until):
            return done
        keys = self._backlogs.take_due(self._wakes_until(until), limit - done)
        if not keys:
            return done
        signals = Events()
        for key, arrival in keys.items():
            origin = Origin("alarm", -1, -1, arrival, key, append_time=arrival)
            signals.append(key, ENDED if until == FLUSH else PAUSED, NO_TIME, origin)
        self.process(signals, 0)
        return done + max(len(keys), super().advance(until, limit - done))

    def _emit_results(self, events: Events, results: list[list[Any]]) -> None:
        out = Events()
        causes: list[int] = []
        for index, returned in enumerate(results):
            for delayed, own in returned:
                key = events.keys[index]
                for time, value in delayed:
                    # With the origin of the present reading, a failure in a later step would be blamed on that reading.
                    origin = Origin("alarm", -1, -1, time, key, number=int("cleared" in value))
                    if self.context.admit(origin, value):
                        out.append(key, value, time, origin)
                for _, value in own:
                    out.append(key, value, events.times[index], events.origins[index])
                causes += [index] * (len(out) - len(causes))
        marks = events.watermarks and [events.watermarks[index] for index in causes]
        self.emit(msgspec.structs.replace(out, watermarks=marks))


class Alarm(_AlarmOperator):
    """An alarm that only readings raise."""

    def __init__(self, rule: AlarmRule) -> None:
        self.rule = rule

    def process(self, events: Events, _side: int) -> None:
        stored = dict(zip(events.keys, self._load(events), strict=True))
        states = {key: State(key, self.store.values[name]) for key, name in stored.items()}
        alarms = {key: KeyAlarm(self._backlogs, state) for key, state in states.items()}
        results: list[list[Results]] = []
        for key, reading in zip(events.keys, events.records(), strict=True):
            alarm = alarms[key]
            own = [] if reading.value is None else _give(alarm, reading)
            results.append([(alarm.delayed, own)] if own or alarm.delayed else [])
            alarm.delayed = []
        self.store.values.update({stored[key]: state.value for key, state in states.items()})
        self._emit_results(events, results)


class _HeldOperator(_AlarmOperator):
    """The functions for a value that holds."""

    def _on_reading(self, reading: Record, state: State[Excursion], timer: Timer) -> Results | None:
        """Returns the results of a reading or a signal, and sets the timer for an alarm that is yet to be raised."""
        if reading.value is None:
            return None
        alarm = KeyAlarm(self._backlogs, state)
        own = _give(alarm, reading)
        if is_counting(live := state.value):
            # Each call ends the key's silence, for which its timer waits. Old readings must not put the alarm off.
            waited = max(0, alarm.heard - live["arrival"]) if live["arrival"] else 0
            remaining = live["since"] + self.rule.after - live["last"] - waited
            if remaining <= 0 and waited >= self.context.timing.idle and not alarm.holds_newer_readings:
                own += self.rule.raise_held(live)
            # Counted from `now`, which may be ahead of the reading: the rest of an upload must get its turn first.
            due = timer.now + max(remaining, 1)
            timer.due = due if alarm.is_changed or timer.due is None else min(due, timer.due)
        if not is_counting(state.value) or alarm.holds_newer_readings:
            timer.cancel()
        return (alarm.delayed, own) if own or alarm.delayed else None

    def _on_held(self, state: State[Excursion]) -> Results | None:
        """Returns the alarm for a value that has held for long enough."""
        return None if state.value is None else ([], self.rule.raise_held(state.value))


class HeldAlarm(_HeldOperator, ProcessWithTimer):
    """An alarm for a value that holds, whose timers follow the shared clock."""

    def __init__(self, rule: AlarmRule) -> None:
        super().__init__(Function(self._on_reading), Function(self._on_held), None, own_clock_only=True)
        self.rule = rule


class KeyHeldAlarm(_HeldOperator, KeyTimers):
    """A `HeldAlarm` with a clock for each key."""

    def __init__(self, rule: AlarmRule, *, is_on: bool) -> None:
        super().__init__(Function(self._on_reading), Function(self._on_held), None, own_clock_only=True, is_on=is_on)
        self.rule = rule


class StampHeldAlarms(Operator):
    """Gives each alarm of a value that holds the timestamp `since + after`, whether a timer or a reading raised it."""

    def __init__(self, after: int) -> None:
        self._after = after

    def process(self, events: Events, _side: int) -> None:
        rows = zip(events.values, events.timestamps(), strict=True)
        stamps = [value["since"] + self._after if "alarm" in value else own for value, own in rows]
        if self.follows_window:  # a result's timestamp may be its window's start, which is too early for an event time
            pairs = zip(events.origins, stamps, strict=True)
            origins = [msgspec.structs.replace(origin, stamp=stamp) for origin, stamp in pairs]
            self.emit(msgspec.structs.replace(events, origins=origins))
        else:
            self.emit(msgspec.structs.replace(events, times=stamps))
