"""Operators that look at one event at a time."""

from __future__ import annotations

from itertools import chain, compress
from typing import Any

import msgspec

from zbroker.streams.events import Events, apply, key_bytes
from zbroker.streams.functions import Function
from zbroker.streams.operators.base import Operator


class FunctionOperator(Operator):
    """An operator around one function of the application."""

    def __init__(self, function: Function) -> None:
        self.function = function


class Filter(FunctionOperator):
    """Keeps the events for which the function is true."""

    def process(self, events: Events, _side: int) -> None:
        keep = apply(bool, self._call(self.function, events), events.origins)
        self.emit(events if all(keep) else events.select(lambda column: list(compress(column, keep))))


class Map(FunctionOperator):
    """Replaces each value by the function's result."""

    def process(self, events: Events, _side: int) -> None:
        self.emit(events.with_values(self._call(self.function, events)))


class FlatMap(FunctionOperator):
    """Replaces each value by the items of the function's result."""

    def process(self, events: Events, _side: int) -> None:
        self.emit(flatten(events, apply(_items, self._call(self.function, events), events.origins)))


class SelectKey(FunctionOperator):
    """Replaces each key by the function's result."""

    def process(self, events: Events, _side: int) -> None:
        keys = apply(key_bytes, self._call(self.function, events), events.origins)
        self.emit(msgspec.structs.replace(events, keys=keys))


def flatten(events: Events, results: list[list[Any]]) -> Events:
    """An event for each of each event's results."""
    indexes = [index for index, items in enumerate(results) for _ in items]
    return events.take(indexes).with_values(list(chain.from_iterable(results)))


def _items(result: Any) -> list[Any]:
    if isinstance(result, str | bytes | dict):
        raise TypeError(f"flat_map's function returned a {type(result).__name__}; return a list of values, or use map")
    return [] if result is None else list(result)
