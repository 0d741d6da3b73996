"""The aggregates of `Stream.aggregate`: `count()`, `total("amount")`, and so on.

Most take a *field*: the name of an attribute or of a dict's item, or a function of the value. Without a field they take
the value itself. As in SQL, a field that is None is left out, and so are NaN and values of another kind (`kinds`).
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from decimal import Decimal
from functools import partial
from typing import Any, Literal

import msgspec

from zbroker.errors import InvalidApp
from zbroker.streams import accumulators, kinds, replacements
from zbroker.streams.codec import IMMUTABLE, identity, pack, snapshot, unpack
from zbroker.streams.functions import FIELD
from zbroker.streams.malformed import blame_record

Field = str | Callable[[Any], Any] | None
FILL_IN = ".map(lambda row: {{{field!r}: None, **row}}) before the window or aggregate"
FILTER_OUT = ".filter(lambda row: {field!r} in row) before .key()"
SMALL_SET_MAX = 100
"""A larger set of `distinct` has a key in the store for each member."""
_PLAIN = (int, float)


def _same(value: Any) -> Any:
    return value


class Aggregate(msgspec.Struct, frozen=True):
    """How values are combined into an accumulator, which is stored, and how the accumulator becomes a result.

    Attributes:
        description: stands in the stage's fingerprint.
        get: the item that is added for a value. None: the number 1.
        accept: returns an item as `add` takes it, or None to leave it out. It keeps finite numbers as they are.
        merge: combines two accumulators when a record joins two sessions.
        timed: whether items are added as (event time, item).
        ranks: whether items are added as (item, value).
        splits: whether merging the accumulators of parts gives that of the whole, and leaves them as they are.
        of_all: the accumulator of a list of finite numbers, if that is quicker than to add each.
        is_sum, is_set, is_fold: whether this is `total` or `count`, `distinct`, and `fold`.
        of_updates: what the result is if each update counts as a record. Only `fold` and `last` are meant for that.
        takes_each_update: whether it is a `fold` that keeps a withdrawn item, and also gets the item's correction.
        replace: puts a correction in the place of an item (`replacements`).
    """

    description: str
    get: Callable[[Any], Any] | None
    initial: Callable[[], Any]
    add: Callable[[Any, Any], Any]
    merge: Callable[[Any, Any], Any] | None
    result: Callable[[Any], Any] = _same
    accept: Callable[[Any], Any] = _same
    timed: bool = False
    ranks: bool = False
    splits: bool = True
    of_all: Callable[[list[Any]], Any] | None = None
    is_sum: bool = False
    is_set: bool = False
    is_fold: bool = False
    of_updates: Literal["wrong", "a matter of chance", "right"] = "wrong"
    takes_each_update: bool = False
    replace: Callable[[Any, Any, Any], Any] = replacements.never

    def explain(self, item: Any, error: Exception) -> Exception:
        """The error for an item that could not be added."""
        if self.is_fold:
            return error
        if not isinstance(error, TypeError | ValueError):
            return blame_record(error)
        field = item[0] if self.ranks and item else item
        explained = (TypeError if isinstance(error, TypeError) else ValueError)(
            f"{self.description} cannot take the {type(field).__name__} {field!r:.80}: {error}{self._advice(field)}"
        )
        explained.__cause__ = error
        return blame_record(explained)

    def omission(self, field: Any) -> str:
        """Returns the warning for a field that `accept` leaves out. It is the same for all fields of a type."""
        what = f"values of the type {type(field).__name__}"
        if isinstance(field, int | float | Decimal):
            what = "infinities, and numbers beyond the range of floats"
        elif isinstance(field, str):
            what = "texts that are no numbers, such as 'n/a' or '9,5'"
        return f"{self.description} leaves out {what}, as it does None{self._advice(field)}"

    def _advice(self, field: Any) -> str:
        """Returns the way out for a field that the aggregate cannot take, or empty text if none is known."""
        if isinstance(field, str):
            return "; to count them, convert them with a function"
        takes_arrays = self.description.startswith(("total(", "mean(", "stddev("))
        if takes_arrays and isinstance(field, list):
            return "; to work on a list item by item, declare its field as numpy.ndarray in the stream's type"
        if not takes_arrays and getattr(field, "ndim", 0) > 0:
            return (
                "; only total, mean and stddev work on arrays item by item, so make a number of the array with a "
                "function, or use fold, as in fold(-numpy.inf, lambda peaks, row: numpy.fmax(peaks, row.x))"
            )
        return ""


def getter(field: Field, way_out: str = FILL_IN) -> Callable[[Any], Any]:
    """Returns the function that reads a field. `way_out` is the step that its error advises for a dict without it."""
    if isinstance(field, str):
        return _field_reader(field, way_out.format(field=field))
    if field is not None and not callable(field):
        raise InvalidApp(f"found {field!r}, expected a field's name or a function")
    return field or _same


def _field_reader(field: str, way_out: str) -> Callable[[Any], Any]:
    def read(value: Any) -> Any:
        try:
            return value[field] if isinstance(value, dict) else getattr(value, field)
        except (KeyError, AttributeError) as error:
            if hasattr(type(value), field) and not isinstance(value, dict):  # a property has raised it
                raise
            missing = type(error)(f"the value has no field {field!r}: {value!r:.200}")
            if way_out and isinstance(value, dict):  # a function in place of the field's name would need a reset
                advice = f"if only some records lack it, put {way_out}, which keeps the state"
                missing.add_note(f"so check the spelling; {advice}")
            raise blame_record(missing) from None

    setattr(read, FIELD, field)
    return read


def field_name(field: Field) -> str:
    """A field in a fingerprint."""
    return "function" if callable(field) else field or ""


def _describe(kind: str, field: Field) -> str:
    return f"{kind}({field_name(field)})"


def count() -> Aggregate:
    """Counts the records."""
    return Aggregate("count()", None, int, operator.add, operator.add, is_sum=True, replace=replacements.in_sum)


def total(field: Field = None) -> Aggregate:
    """Sums a field: `total("amount")`. Floats are added with extra precision, and the sum is rounded at the end."""
    return Aggregate(
        _describe("total", field),
        getter(field),
        int,
        accumulators.add_to_sum,
        accumulators.merge_sums,
        accumulators.sum_of,
        accept=kinds.as_number,
        of_all=accumulators.sum_all,
        is_sum=True,
        replace=replacements.in_sum,
    )


def mean(field: Field = None) -> Aggregate:
    """Computes the average of a field. The result is None if the field is None in every record."""
    return Aggregate(
        _describe("mean", field),
        getter(field),
        initial=lambda: [0, 0],
        add=accumulators.add_to_mean,
        merge=accumulators.merge_means,
        result=lambda kept: accumulators.sum_of(kept[0]) / kept[1] if kept[1] else None,
        accept=kinds.as_number,
        of_all=lambda items: [accumulators.sum_all(items), len(items)],
        replace=replacements.in_mean,
    )


def stddev(field: Field = None) -> Aggregate:
    """Computes a field's sample standard deviation, like `statistics.stdev`. It is None for fewer than two values."""
    return Aggregate(
        _describe("stddev", field),
        getter(field),
        lambda: [0, 0, 0, 0],
        accumulators.add_to_moments,
        accumulators.merge_moments,
        accumulators.deviation_of,
        accept=kinds.as_number,
        replace=replacements.in_moments,
    )


def quantile(share: float, field: Field = None) -> Aggregate:
    """Computes a quantile of a field: `quantile(0.99, "latency")`. 0.5 gives the median.

    With up to 512 distinct values, the result equals that of `numpy.quantile`. With more distinct values, the result is
    interpolated between two approximate values, each with a relative error of at most 0.8 %. The error is smaller if
    the values are close together. The state holds up to 512 counters. If the values cover a wide range, the state can
    hold more counters. The limit is then 64 counters for each interval between consecutive powers of two (such as 4 to
    8) that contains values.
    """
    if isinstance(share, bool) or not isinstance(share, int | float) or not 0 <= share <= 1:
        raise InvalidApp(f"quantile: found {share!r}, expected a share from 0 to 1 first, as in quantile(0.99, 'x')")
    # The share is not in the description: another one needs no other state.
    return Aggregate(
        _describe("quantile", field),
        getter(field),
        accumulators.new_histogram,
        accumulators.add_to_histogram,
        accumulators.merge_histograms,
        partial(accumulators.quantile_of, share),
        accept=kinds.as_number,
    )


def _extreme(kind: str, field: Field, replaces: Callable[[Any, Any], bool], choose: Callable[..., Any]) -> Aggregate:
    rank = partial(kinds.rank, 1 if choose is min else -1)
    limit = kinds.FLOAT_MAX

    def add(kept: Any, item: Any) -> Any:
        if type(item) in _PLAIN and type(kept) in _PLAIN and -limit <= kept <= limit:  # earlier versions stored any
            return item if replaces(item, kept) else kept
        if kept is None or item is None:
            return kept if item is None else item
        return item if replaces(rank(item), rank(kept)) else kept

    def of_all(items: list[Any]) -> Any:
        chosen = choose(items, default=None)
        return choose(items, key=rank) if type(chosen) is bool else chosen

    return Aggregate(
        _describe(kind, field),
        getter(field),
        lambda: None,
        add,
        add,
        snapshot,
        accept=kinds.as_ranked,
        of_all=of_all,
        replace=partial(replacements.in_extreme, add),
        of_updates="a matter of chance",
    )


def _by_time(kind: str, field: Field, replaces: Callable[[int, int], bool]) -> Aggregate:
    def add(kept: Any, item: Any) -> Any:
        if kept is None or item is None:
            return kept if item is None else item
        if item[0] == kept[0] and len(kept) > 2:  # `present_rows` adds rows in any order, and numbers their arrivals
            return item if item[2:] >= kept[2:] else kept
        return item if replaces(item[0], kept[0]) else kept

    return Aggregate(
        _describe(kind, field),
        getter(field),
        lambda: None,
        add,
        add,
        lambda kept: kept and snapshot(kept[1]),
        timed=True,
        replace=partial(replacements.in_timed, add),
        of_updates="right" if kind == "last" else "a matter of chance",
    )


def least(field: Field = None) -> Aggregate:
    """Finds the smallest value of a field.

    As in queries, a text such as `"9.5"` ranks as its number, and other texts count only if there is no number.
    """
    return _extreme("least", field, operator.lt, min)


def greatest(field: Field = None) -> Aggregate:
    """Finds the largest value of a field. Texts are treated as in `least`."""
    return _extreme("greatest", field, operator.gt, max)


def first(field: Field = None) -> Aggregate:
    """Takes the field from the record with the earliest event time. In a tie, the first record to arrive wins."""
    return _by_time("first", field, operator.lt)


def last(field: Field = None) -> Aggregate:
    """Takes the field from the record with the latest event time. In a tie, the last record to arrive wins."""
    return _by_time("last", field, operator.ge)


def top(n: int, by: Field = None, *, ties: bool = False) -> Aggregate:
    """Lists the `n` record values with the largest `by` field, in descending order: `top(3, by="price")`.

    Texts are treated as in `least`.

    Args:
        ties: also keep all values that tie with the last value in the list. The list can then be longer than `n`.
    """
    if not isinstance(n, int) or n < 1:
        raise InvalidApp(f"top: found {n!r}, expected a number of values first, as in top(3, by='price')")

    def rank(item: list[Any]) -> tuple[Any, ...]:
        return kinds.rank(-1, item[0])

    def merge(one: list[Any], other: list[Any]) -> list[Any]:
        ranked = one + other
        are_plain = all(type(by) in _PLAIN and abs(by) <= kinds.FLOAT_MAX for by, _ in ranked)
        key = operator.itemgetter(0) if are_plain else rank
        ranked.sort(key=key, reverse=True)
        return ranked[:n] + [item for item in ranked[n:] if ties and key(item) == key(ranked[n - 1])]

    def add(kept: list[Any], item: Any) -> list[Any]:
        is_out = len(kept) >= n and type(item[0]) in _PLAIN and type(kept[-1][0]) in _PLAIN and item[0] < kept[-1][0]
        return kept if is_out and kept[-1][0] <= kinds.FLOAT_MAX else merge(kept, [item])

    return Aggregate(
        _describe(f"top{n}+ties" if ties else f"top{n}", by),
        get=getter(by),
        initial=list,
        add=add,
        merge=merge,
        result=lambda kept: [snapshot(value) for _, value in kept],
        accept=kinds.as_ranked,
        ranks=True,
        replace=partial(replacements.in_ranking, add, rank),
        of_updates="a matter of chance",
    )


def distinct(field: Field = None) -> Aggregate:
    """Counts the distinct values of a field exactly. All distinct values are stored."""

    def add(kept: Any, item: Any) -> Any:
        if type(kept) is list:  # see `DistinctSets`
            hash(item)  # refuses what a small set refuses
            kept[2].add(identity(item))
            return kept
        kept.add(item)
        if type(item) not in IMMUTABLE:
            identity(item)  # fails with its own record, and not with the one that makes the set large
        return kept if len(kept) <= SMALL_SET_MAX else [None, 0, set(map(identity, kept))]

    return Aggregate(
        _describe("distinct", field),
        getter(field),
        set,
        add,
        operator.or_,
        lambda kept: kept[1] + len(kept[2]) if type(kept) is list else len(kept),
        accept=kinds.as_member,
        splits=False,
        is_set=True,
        of_updates="a matter of chance",
    )


def fold(
    initial: Any,
    add: Callable[[Any, Any], Any],
    *,
    merge: Callable[[Any, Any], Any] | None = None,
    result: Callable[[Any], Any] = _same,
) -> Aggregate:
    """Creates a custom aggregate.

        median = fold([], lambda seen, reading: [*seen, reading.celsius], result=statistics.median)

    Args:
        initial: the accumulator before the first record. Each key and window gets a copy.
        add: takes the accumulator and a value, and returns the next accumulator.
        merge: takes two accumulators, and returns their combination. Only session windows need it.
        result: takes the last accumulator, and returns the result.

    Raises:
        SerializationError: `initial` is of a type that cannot be stored.
    """
    packed = pack(initial)
    description = f"fold({type(initial).__name__})"
    return Aggregate(
        description,
        _same,
        lambda: unpack(packed),
        add,
        merge,
        lambda kept: snapshot(result(kept)),
        splits=False,
        is_fold=True,
        of_updates="right",
    )
