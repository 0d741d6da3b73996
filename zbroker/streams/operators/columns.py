"""Applies the aggregates of a step, such as `count()` and `mean("celsius")`, to many events at a time.

It works in two passes. `Aggregates.columns` reads each aggregate's field from all events into a `Column`, and puts None
in place of the values that the aggregate leaves out, such as NaN. `Aggregates.add` then adds each item to the
accumulators of its event's key or window. Working by column lets one check of the types serve a whole batch, and gives
counts and sums of integers a path without a function call for each record.

The module stores nothing: the operators own the accumulators. If an item cannot be read or added, `EventsFailed` names
its record.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Sequence
from decimal import Decimal
from operator import itemgetter
from typing import Any, NamedTuple

from zbroker.client.python_values import from_numpy, from_pandas
from zbroker.streams.aggregates import Aggregate
from zbroker.streams.codec import IMMUTABLE
from zbroker.streams.events import Events, EventsFailed, Origin, apply
from zbroker.streams.functions import Function
from zbroker.streams.kinds import SIZE_MAX

Accumulators = list[Any]
"""One accumulator for each aggregate.

If they have taken results of an earlier step that may still be corrected, one more item follows, with which the module
`members` keeps track of those results.
"""
INTEGERS_MAX = 1 << 99
"""Integers take the fast path if their sizes add up to less. Any bound far below the largest float would do."""
NUMBERS = frozenset((type(None), bool, int, float))
"""The types of the fields that need no conversion."""


class Column(NamedTuple):
    """For one aggregate: an item for each event, the types of the fields, and what adds an item to an accumulator."""

    items: Sequence[Any]
    kinds: set[type]
    add: Callable[[Any, Any], Any]


class Aggregates:
    """The named aggregates of a step, applied to columns of events.

    Most attributes matter only if the step's input has updates, as when a machine's total goes from 5 to 7. A sum that
    takes each update as a record gives 12, and so has to keep rows and replace the 5. `last` gives 7 either way, unless
    the row is withdrawn. `fold` runs the user's own function, which cannot be undone. From the attributes,
    `task.planner` decides whether the step keeps rows, and `task.flaws` whether to refuse the pipeline.

    Attributes:
        use_rows: whether any aggregate should count only the newest value of each row. All but `fold` should.
        need_rows: whether any aggregate is unreliable if it takes each update as a record, even if no row is ever
            withdrawn. All but `fold` and `last` are.
        take_updates: whether any aggregate is `fold` or `last`, which may keep a former value of a row.
        add_up: whether any aggregate, such as a sum, is surely wrong if it takes each update as a record.
        are_bounded: whether all accumulators have a bounded size.
    """

    def __init__(self, aggregates: dict[str, Aggregate]) -> None:
        self.by_name = aggregates
        self.all = list(aggregates.values())
        self.take_updates = any(one.of_updates == "right" for one in self.all)
        self.has_last = any(one.of_updates == "right" and not one.is_fold for one in self.all)
        self.use_rows = not all(one.is_fold for one in self.all)
        self.need_rows = any(one.of_updates != "right" for one in self.all)
        self.add_up = any(one.of_updates == "wrong" for one in self.all)
        self.are_bounded = all(one.splits for one in self.all)
        self._initials = [aggregate.initial for aggregate in self.all]
        self._results = [(name, aggregate.result) for name, aggregate in aggregates.items()]
        self._getters = [aggregate.get and Function(aggregate.get) for aggregate in self.all]

    def initial(self) -> Accumulators:
        """The accumulators before the first record."""
        return [initial() for initial in self._initials]

    def columns(self, events: Events, warn: Callable[[str], None]) -> list[Column]:
        """Returns what the events add. `warn` gets a sentence for each type of value that is left out."""
        columns = []
        for aggregate, get in zip(self.all, self._getters, strict=True):
            if get is None:
                columns.append(Column([1] * len(events), {int}, aggregate.add))
                continue
            items: Sequence[Any] = get.read_field(events) or apply(get.call, get.arguments(events), events.origins)
            kinds = set(map(type, items))
            are_plain = kinds <= NUMBERS and not (aggregate.is_set and bool in kinds)
            if not aggregate.is_fold and not (are_plain and are_moderate(items)):
                items = _accepted(aggregate, items, kinds, events.origins, warn)
                kinds = set(map(type, items))
            if aggregate.timed:
                items = [None if item is None else [time, item] for time, item in zip(events.times, items, strict=True)]
            elif aggregate.ranks:
                items = [None if item is None else [item, one] for item, one in zip(items, events.values, strict=True)]
            columns.append(Column(items, kinds, aggregate.add))
        return columns

    def partial_columns(self, events: Events) -> list[Column]:
        """Returns what events add whose values are `Partial`s.

        A `Partial` has the accumulators of several records, which the stage before a `.key()` has already added up so
        that it sends fewer records.
        """
        slots = zip(*[partial.accumulators for partial in events.values], strict=True)
        return [
            Column(items, set(map(type, items)), aggregate.merge or aggregate.add)
            for aggregate, items in zip(self.all, slots, strict=True)
        ]

    def add(self, targets: list[Accumulators], columns: list[Column], origins: list[Origin]) -> None:
        """Adds each event's items to its target."""
        for slot, (aggregate, (items, kinds, add)) in enumerate(zip(self.all, columns, strict=True)):
            if aggregate.get is None or (aggregate.is_sum and kinds == {int} and _cannot_fail(targets, slot, items)):
                _add_integers(targets, slot, items, add)
                continue
            for kept, item, origin in zip(targets, items, origins, strict=True):
                if item is not None:
                    try:
                        kept[slot] = add(kept[slot], item)
                    except Exception as error:
                        raise EventsFailed({origin: aggregate.explain(item, error)}) from error

    def add_rows(self, kept: Accumulators, rows: list[list[Any]], slots: Iterable[int] | None = None) -> None:
        """Adds rows, which have an item for each aggregate, to some accumulators or to all."""
        for slot in range(len(self.all)) if slots is None else slots:
            aggregate = self.all[slot]
            for row in rows:
                if row[slot] is not None:
                    try:
                        kept[slot] = aggregate.add(kept[slot], row[slot])
                    except Exception as error:
                        raise aggregate.explain(row[slot], error)  # noqa: B904 - it has the error as its cause

    def merge(self, one: Accumulators, other: Accumulators) -> Accumulators:
        """Returns new accumulators with the records of both.

        Each aggregate must have `splits`: merging its accumulators of two parts gives that of the whole, as for a sum.
        """
        return [
            aggregate.merge(first, second)  # type: ignore[misc]
            for aggregate, first, second in zip(self.all, one, other, strict=True)
        ]

    def result(self, kept: Accumulators) -> dict[str, Any]:
        """Returns the results by name."""
        return {name: result(item) for (name, result), item in zip(self._results, kept, strict=False)}


def are_moderate(numbers: Sequence[Any]) -> bool:
    """Returns whether numbers, among which None may be, are finite and too small to make an aggregate fail."""
    try:
        return math.fabs(sum(map(abs, filter(None, numbers)))) < SIZE_MAX
    except OverflowError:  # an integer beyond all floats
        return False


def _accepted(
    aggregate: Aggregate, fields: Sequence[Any], kinds: set[type], origins: list[Origin], warn: Callable[[str], None]
) -> Sequence[Any]:
    """Returns fields as an aggregate takes them, with None for those that it leaves out."""
    if not kinds <= IMMUTABLE:
        fields = list(map(_plain, fields))
    elif float in kinds:
        fields = [field if field == field else None for field in fields]
    items = apply(aggregate.accept, fields, origins)
    omitted = {type(field): field for field, item in zip(fields, items, strict=True) if item is None}
    for field in omitted.values():
        if field is not None:
            warn(aggregate.omission(field))
    return items


def _cannot_fail(targets: list[Accumulators], slot: int, items: Sequence[int]) -> bool:
    """Whether integers can surely be added to sums: they are not huge, and no sum is an array."""
    if "numpy" in sys.modules and not {int, list}.issuperset(map(type, map(itemgetter(slot), targets))):
        return False
    return sum(map(abs, items)) < INTEGERS_MAX


def _add_integers(targets: list[Accumulators], slot: int, items: Sequence[int], add: Callable[[Any, Any], Any]) -> None:
    """Adds integers to sums, without a function call for each as long as the sum is an integer too."""
    for kept, item in zip(targets, items, strict=True):
        try:
            kept[slot] += item
        except TypeError:  # the sum has floats
            kept[slot] = add(kept[slot], item)


def _plain(item: Any) -> Any:
    """Returns a field as aggregates take it. NumPy's small integers would overflow. NaN, NaT and NA are missing."""
    item = from_pandas(item)
    if getattr(item, "shape", None) == ():
        item = from_numpy(item)
    is_nan = item != item if isinstance(item, float) else isinstance(item, Decimal) and item.is_nan()
    return None if is_nan else item
