"""Remembers to which keys a stage has sent the results that may be corrected, so that their withdrawals follow them.

A correction may get another key than the earlier result, or none. It may then reach a later task by another way than
the withdrawal, and before it. So each task that sends a result on adds its own place to the result's name.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from zbroker.streams.events import NO_TIME, Events
from zbroker.streams.operators.base import Context, Operator
from zbroker.streams.operators.corrections import append_withdrawal
from zbroker.streams.operators.history import Budget
from zbroker.streams.operators.result_log import ResultLog, log_names

PREFIX = b"routes/"


def source_of(result: bytes) -> bytes:
    """Returns the key of the window that has named a result. The name ends with a time and a place."""
    return result[:-16]


def _names(events: Events) -> list[bytes]:
    return log_names(events, [source_of(origin.result) for origin in events.origins])


class Routes(Operator):
    """The last operator in front of a repartition topic. The items of its log are keys."""

    def __init__(self, lateness: int, budget: Budget) -> None:
        self.lateness = lateness
        self._budget = budget

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        super().open(context, prefix, emit)
        self.log = ResultLog(context, prefix + b"M", self._budget)

    @property
    def takes_any_since(self) -> int | None:
        horizon = self.log.history.horizon
        return horizon if horizon > NO_TIME else None

    def process(self, events: Events, _side: int) -> None:
        if not any(origin.result for origin in events.origins):
            self.emit(events)
            return
        events, names = self.log.admit(events, _names(events))
        origins = list(events.origins)
        admitted, sent = [], []
        for index, origin in enumerate(events.origins):
            if origin.result:
                origins[index] = msgspec.structs.replace(origin, result=origin.result + self.place)
                if not self.context.admit(origins[index], events.values[index]):
                    continue
                if events.keys[index] is not None:
                    sent.append(index)
            admitted.append(index)
        events = msgspec.structs.replace(events, origins=origins)
        if len(sent) == len(events):
            self.log.append(names, events.keys, origins)
            self.emit(events)
            return
        named = events.take(sent)
        self.log.append([names[index] for index in sent], named.keys, named.origins)
        self.emit(events.take(admitted))

    def withdraw(self, events: Events, _side: int) -> None:
        withdrawals = Events()
        for index, keys in self.log.withdraw(events, _names(events)).items():
            origin = events.origins[index]
            for key in dict.fromkeys(keys):
                append_withdrawal(withdrawals, key, events.times[index], origin.result + self.place, origin.ends_window)
        self.emit(withdrawals)

    def advance(self, _until: int, limit: int) -> int:
        done, _ = self.log.history.discard(self.final_until, limit)
        self.log.save()
        return done

    def is_behind(self, _until: int) -> bool:
        return self.log.history.is_full(self.final_until)
