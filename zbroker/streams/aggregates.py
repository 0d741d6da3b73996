"""The aggregates of `Stream.aggregate`: `count()`, `total("amount")`, and so on.

Most take a *field*: the name of an attribute or of a dict's item, or a function of the value. Without a field they take
the value itself. As in SQL, a field that is None is left out.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

import msgspec

from zbroker.errors import InvalidApp
from zbroker.streams.codec import pack, snapshot, unpack
from zbroker.streams.functions import FIELD

Field = str | Callable[[Any], Any] | None


def _same(value: Any) -> Any:
    return value


class Aggregate(msgspec.Struct, frozen=True):
    """How values are combined into an accumulator, which is stored, and how the accumulator becomes a result.

    Attributes:
        description: stands in the stage's fingerprint.
        get: the item that is added for a value. None: the number 1.
        merge: combines two accumulators when a record joins two sessions.
        timed: whether items are added as (event time, item).
    """

    description: str
    get: Callable[[Any], Any] | None
    initial: Callable[[], Any]
    add: Callable[[Any, Any], Any]
    merge: Callable[[Any, Any], Any] | None
    result: Callable[[Any], Any] = _same
    timed: bool = False


def getter(field: Field) -> Callable[[Any], Any]:
    """The function that reads a field."""
    if isinstance(field, str):
        return _field_reader(field)
    if field is not None and not callable(field):
        raise InvalidApp(f"found {field!r}, expected a field's name or a function")
    return field or _same


def _field_reader(field: str) -> Callable[[Any], Any]:
    def read(value: Any) -> Any:
        try:
            return value[field] if isinstance(value, dict) else getattr(value, field)
        except (KeyError, AttributeError) as error:
            if hasattr(type(value), field) and not isinstance(value, dict):  # a property has raised it
                raise
            raise type(error)(f"the value has no field {field!r}: {value!r:.200}") from None

    setattr(read, FIELD, field)
    return read


def field_name(field: Field) -> str:
    """A field in a fingerprint."""
    return "function" if callable(field) else field or ""


def _describe(kind: str, field: Field) -> str:
    return f"{kind}({field_name(field)})"


def count() -> Aggregate:
    """The number of records."""
    return Aggregate("count()", None, int, operator.add, operator.add)


def total(field: Field = None) -> Aggregate:
    """The sum of a field: `total("amount")`."""
    return Aggregate(_describe("total", field), getter(field), int, operator.add, operator.add)


def mean(field: Field = None) -> Aggregate:
    """The average of a field; None if every record's field is None."""
    return Aggregate(
        _describe("mean", field),
        getter(field),
        initial=lambda: [0, 0],
        add=lambda kept, item: [kept[0] + item, kept[1] + 1],
        merge=lambda one, other: [one[0] + other[0], one[1] + other[1]],
        result=lambda kept: kept[0] / kept[1] if kept[1] else None,
    )


def _best(kind: str, field: Field, replaces: Callable[[Any, Any], bool], *, timed: bool = False) -> Aggregate:
    def add(kept: Any, item: Any) -> Any:
        return item if kept is None or (item is not None and replaces(item, kept)) else kept

    result = (lambda kept: kept and snapshot(kept[1])) if timed else snapshot
    return Aggregate(_describe(kind, field), getter(field), lambda: None, add, add, result, timed)


def least(field: Field = None) -> Aggregate:
    """The smallest value of a field."""
    return _best("least", field, operator.lt)


def greatest(field: Field = None) -> Aggregate:
    """The largest value of a field."""
    return _best("greatest", field, operator.gt)


def first(field: Field = None) -> Aggregate:
    """The field of the record with the earliest event time; of several such records, the one that arrived first."""
    return _best("first", field, lambda item, kept: item[0] < kept[0], timed=True)


def last(field: Field = None) -> Aggregate:
    """The field of the record with the latest event time; of several such records, the one that arrived last."""
    return _best("last", field, lambda item, kept: item[0] >= kept[0], timed=True)


def top(n: int, by: Field = None, *, ties: bool = False) -> Aggregate:
    """A list of the `n` values whose field is largest, the largest first: `top(3, by="price")`.

    Args:
        ties: also keep all values whose field equals that of the last one.
    """
    if not isinstance(n, int) or n < 1:
        raise InvalidApp(f"top: found {n!r}, expected a number of values first, as in top(3, by='price')")
    rank = getter(by)

    def merge(one: list[Any], other: list[Any]) -> list[Any]:
        ranked = sorted(one + other, key=operator.itemgetter(0), reverse=True)
        return ranked[:n] + [item for item in ranked[n:] if ties and item[0] == ranked[n - 1][0]]

    return Aggregate(
        _describe(f"top{n}+ties" if ties else f"top{n}", by),
        get=lambda value: None if (score := rank(value)) is None else [score, value],
        initial=list,
        add=lambda kept, item: kept if len(kept) >= n and item[0] < kept[-1][0] else merge(kept, [item]),
        merge=merge,
        result=lambda kept: [snapshot(value) for _, value in kept],
    )


def distinct(field: Field = None) -> Aggregate:
    """The exact number of different values of a field. All of them are stored until the window closes."""

    def add(kept: set[Any], item: Any) -> set[Any]:
        kept.add(item)
        return kept

    return Aggregate(_describe("distinct", field), getter(field), set, add, operator.or_, len)


def fold(
    initial: Any,
    add: Callable[[Any, Any], Any],
    *,
    merge: Callable[[Any, Any], Any] | None = None,
    result: Callable[[Any], Any] = _same,
) -> Aggregate:
    """An aggregate of your own.

        median = fold([], lambda seen, reading: [*seen, reading.celsius], result=statistics.median)

    Args:
        initial: the accumulator before the first record. Each key and window gets a copy.
        add: takes the accumulator and a value, and returns the next accumulator.
        merge: takes two accumulators, and returns one. Only session windows need it.
        result: takes the last accumulator, and returns the result.

    Raises:
        SerializationError: `initial` is of a type that cannot be stored.
    """
    packed = pack(initial)
    description = f"fold({type(initial).__name__})"
    return Aggregate(description, _same, lambda: unpack(packed), add, merge, lambda kept: snapshot(result(kept)))
