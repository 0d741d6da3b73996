"""Operators that look at one event at a time."""

from __future__ import annotations

import sys
from itertools import chain, compress
from types import CoroutineType, GeneratorType
from typing import Any

import msgspec

from zbroker.client.records import Record
from zbroker.streams.events import Events, EventsFailed
from zbroker.streams.functions import Function
from zbroker.streams.malformed import blame_record
from zbroker.streams.operators.base import Operator, StepPlan, is_pending, require_keys
from zbroker.streams.operators.key_rows import KeyRows


class FunctionOperator(Operator):
    """An operator around one function of the application."""

    refuses_generators = False

    def __init__(self, function: Function, plan: StepPlan) -> None:
        super().__init__(plan)
        self.function = function

    def key_rows(self) -> KeyRows | None:
        return {}

    def _call(self, events: Events) -> tuple[Events, list[Any]]:
        function = self.function
        events, results = self._call_each(function.call, function.arguments(events), events, is_async=function.is_async)
        kinds = set(map(type, results))
        if GeneratorType in kinds and self.refuses_generators:
            error = TypeError(
                f"{function.name} has returned a generator; return True or False, as any(…) and all(…) do"
            )
            raise EventsFailed({events.origins[list(map(type, results)).index(GeneratorType)]: error})
        if not any(map(is_pending, kinds)):
            return events, results
        try:  # a lambda or a decorator around an async function
            return self._call_each(lambda result: result, results, events, is_async=True)
        finally:
            for result in results:
                if isinstance(result, CoroutineType):
                    result.close()  # those that an error has left, of which Python would warn


class Filter(FunctionOperator):
    """Keeps the events for which the function is true."""

    refuses_generators = True  # each one is true

    def process(self, events: Events, _side: int) -> None:
        events, keep = self._call(events)
        if not {bool}.issuperset(map(type, keep)):
            events, keep = self._call_each(bool, keep, events)
        self.emit(events if all(keep) else events.select(lambda column: list(compress(column, keep))))


class Map(FunctionOperator):
    """Replaces each value by the function's result."""

    def process(self, events: Events, _side: int) -> None:
        events, results = self._call(events)
        self.emit(events.with_values(results))


class FlatMap(FunctionOperator):
    """Replaces each value by the items of the function's result."""

    def process(self, events: Events, _side: int) -> None:
        events, results = self._call(events)
        self.emit(flatten(*self._call_each(_items, results, events)))


class SelectKey(FunctionOperator):
    """Replaces each key by the function's result."""

    def key_rows(self) -> None:
        return None

    def process(self, events: Events, _side: int) -> None:
        results = self.function.read_field(events)
        if results is None:
            events, results = self._call(events)
        try:
            keys: list[Any] = list(map(str.encode, results))
        except (TypeError, ValueError):  # not all of them are text
            events, keys = self._call_each(self._usable_key, results, events)
        self.emit(msgspec.structs.replace(events, keys=keys))

    def _usable_key(self, key: Any) -> bytes | None:
        try:
            encoded = self._key_bytes(key)
        except Exception as error:
            blame_record(error)
            raise
        return self.plan.null_key if encoded is None else encoded


class RequireKey(Operator):
    """Fails the events without a key, and passes the others on."""

    def key_rows(self) -> KeyRows | None:
        return {}

    def process(self, events: Events, _side: int) -> None:
        require_keys(events)
        self.emit(events)


class Print(Operator):
    """Writes a line for each event to the standard output, and passes the event on."""

    def __init__(self, label: str, plan: StepPlan) -> None:
        super().__init__(plan)
        self._label = label

    def key_rows(self) -> KeyRows | None:
        return {}

    def process(self, events: Events, _side: int) -> None:
        text = "".join(map(self._line, events.records()))
        encoding = getattr(sys.stdout, "encoding", None) or "utf-8"  # a pipe on Windows lacks most characters
        print(text.encode(encoding, "backslashreplace").decode(encoding), end="", flush=True)
        self.emit(events)

    def _line(self, record: Record) -> str:
        key = None if record.key is None else record.key.decode(errors="backslashreplace")
        line = f"{key!r} {record.value!r}\n"
        return f"{self._label}: {line}" if self._label else line


def flatten(events: Events, results: list[list[Any]]) -> Events:
    """An event for each of each event's results."""
    indexes = [index for index, items in enumerate(results) for _ in items]
    flat = events.take(indexes).with_values(list(chain.from_iterable(results)))
    flat.isolated = False
    return flat


def _items(result: Any) -> list[Any]:
    if isinstance(result, str | bytes | dict):
        raise TypeError(f"flat_map's function returned a {type(result).__name__}; return a list of values, or use map")
    return [] if result is None else list(result)
