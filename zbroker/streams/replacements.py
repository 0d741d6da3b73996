"""Replaces one item in an accumulator by its correction, without looking at the accumulator's other items.

If a window corrects its result, a later aggregate has to exchange the old value for the new one (`operators.members`).
Adding all items again is always right, but slow. These functions are the shortcuts. A sum can subtract the old item.
`greatest` of 5 and 9 can replace the 5 by anything, or the 9 by 12. But if the 9 becomes 4, it cannot know the answer,
since it has not kept the 5.

Each function gets the accumulator, the old item and the new item, which is None if the old item is only removed. It
returns the new accumulator, or `UNKNOWN` if the caller has to add all items again.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from zbroker.streams.accumulators import add_to_moments, add_to_sum, merge_moments, sum_of
from zbroker.streams.codec import pack

UNKNOWN: Any = object()
CANCELLATION_MAX = 1e9
"""If a removed float is more than so many times the remaining sum, it may have rounded digits of other items away."""

Add = Callable[[Any, Any], Any]


def are_same(one: Any, other: Any) -> bool:
    """Returns whether two items are equal and have the same types. Unlike `==`, it works for arrays."""
    return pack(one) == pack(other)


def never(_kept: Any, _old: Any, _new: Any) -> Any:
    """Returns `UNKNOWN`."""
    return UNKNOWN


def in_sum(kept: Any, old: Any, new: Any) -> Any:
    """Replaces a number in a sum. If a float goes and none comes, the sum may be an integer again."""
    if type(old) is int and (new is None or type(new) in (int, float)):
        return add_to_sum(add_to_sum(kept, -old), new or 0)
    if type(old) is not float or type(new) is not float:
        return UNKNOWN
    replaced = add_to_sum(add_to_sum(kept, -old), new)
    total = sum_of(replaced)
    return replaced if math.isfinite(total) and abs(old) <= abs(total) * CANCELLATION_MAX else UNKNOWN


def in_mean(kept: list[Any], old: Any, new: Any) -> Any:
    """Replaces a number in a sum and a count."""
    total = in_sum(kept[0], old, new)
    return UNKNOWN if total is UNKNOWN else [total, kept[1] - (new is None)]


def in_moments(kept: list[Any], old: Any, new: Any) -> Any:
    """Replaces a number in the moments of `stddev`."""
    if type(old) not in (int, float):
        return UNKNOWN
    _, scale, first, second = add_to_moments([0, 0, 0, 0], old)
    rest = merge_moments(kept, [-1, scale, -first, -second])
    return rest if new is None else add_to_moments(rest, new)


def in_extreme(add: Add, kept: Any, old: Any, new: Any) -> Any:
    """Replaces an item of `least` or `greatest`."""
    chosen = add(kept, new)
    return UNKNOWN if chosen == old else chosen


def in_timed(add: Add, kept: Any, old: Any, new: Any) -> Any:
    """Replaces an item of `first` or `last`."""
    if new is not None and are_same(kept, old):
        return new if new[0] == old[0] else UNKNOWN
    return UNKNOWN if are_same(kept, old) else add(kept, new)


def in_ranking(add: Add, rank: Callable[[Any], Any], kept: list[Any], old: Any, new: Any) -> Any:
    """Replaces an item of `top`. A ranked item that falls below the last place may make room for an unknown item."""
    place = next((place for place, item in enumerate(kept) if item[0] == old[0] and are_same(item, old)), None)
    if place is None:
        if not kept or rank(old) >= rank(kept[-1]):  # a set in the item may have another order
            return UNKNOWN
        return kept if new is None else add(kept, new)
    if new is None or rank(new) < rank(kept[-1]):
        return UNKNOWN
    return add(kept[:place] + kept[place + 1 :], new)
