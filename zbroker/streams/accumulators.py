"""Computes sums, means, deviations and quantiles so that the result does not depend on the order of the numbers.

Partial aggregates and panes group the numbers by chance, and a replay has to give the same digits as the live run.
Plain floats would not: `(1e16 + 1.0) - 1e16` is 0.0, whereas `(1e16 - 1e16) + 1.0` is 1.0. So each kind of accumulator
keeps more than a float:

- A sum of floats also keeps what rounding has taken from it. That gives about 32 digits, so its last digit can depend
  on the order only if the numbers differ by a factor of 10 ** 15.
- A deviation keeps the sum and the sum of squares as exact integers. For arrays it uses floats.
- A quantile keeps a count for each *bucket* of similar numbers. If there are too many buckets, neighbours are joined.

`add_…` may change its accumulator. `merge_…` changes neither of its two, and returns a new one.
"""

from __future__ import annotations

import math
import struct
import sys
from bisect import bisect_right
from decimal import Decimal
from fractions import Fraction
from itertools import accumulate
from typing import Any

from zbroker.streams.values import is_numpy, widened


def _check_shape(kept: Any, item: Any) -> None:
    """Raises `ValueError` unless both are numbers, or arrays of one shape. NumPy would repeat the smaller one."""
    expected = getattr(kept, "shape", ())
    found = getattr(item, "shape", ())
    if found != expected:
        raise ValueError(f"it is {_describe_shape(found)}, and each value before it was {_describe_shape(expected)}")


def _describe_shape(shape: tuple[int, ...]) -> str:
    return f"an array of shape {shape}" if shape else "a single number"


# Sums: a number, or for floats [the rounded sum, all that rounding has taken from it] ---

EXACT_MAX = 2**53
"""A float holds every integer up to this size."""


def add_to_sum(kept: Any, item: Any) -> Any:
    """The sum with one more number. The error of each addition is found by Knuth's TwoSum."""
    if type(kept) is list:
        high, low = kept
        if type(item) is not float:
            if not isinstance(item, int):
                return _add_other(sum_of(kept), item)
            if abs(item) > EXACT_MAX:
                item, rest = _as_floats(item)
                low += rest
    elif type(item) is float and isinstance(kept, int | float):
        high, low = _as_floats(kept) if isinstance(kept, int) else (kept, 0.0)
    elif type(item) is int is type(kept):
        return kept + item
    else:
        return _add_other(kept, item)
    rounded = high + item
    taken = rounded - high
    return [rounded, low + ((high - (rounded - taken)) + (item - taken))]


def _as_floats(whole: int) -> tuple[float, float]:
    """Returns the float that is nearest to an integer, and the difference."""
    rounded = float(whole)
    return rounded, float(whole - int(rounded))


def _add_other(kept: Any, item: Any) -> Any:
    if not _is_empty(kept):
        _check_shape(kept, item)
    item = widened(item)
    if {type(kept), type(item)} == {Decimal, float}:  # Python refuses to add these
        return Decimal(str(kept)) + Decimal(str(item))
    whole = kept + item
    if is_numpy(type(whole)) and whole.dtype.kind in "iu" and ((whole < kept) != (item < 0)).any():
        raise ValueError("the sum does not fit into 64 bits; convert the items to floats")
    return whole


def _is_empty(kept: Any) -> bool:
    """Whether a sum is as it begins, so that it has no shape yet."""
    return type(kept) is int and kept == 0


def sum_all(items: list[Any]) -> Any:
    """The sum of finite integers and floats."""
    if type(whole := sum(items)) is int:
        return whole
    if max(items) > EXACT_MAX or min(items) < -EXACT_MAX:
        items = [part for item in items for part in (_as_floats(item) if type(item) is int else (item,))]
    rounded = math.fsum(items)
    return [rounded, math.fsum([*items, -rounded])]


def merge_sums(one: Any, other: Any) -> Any:
    """The sum of two sums."""
    if type(other) is not list:
        if _is_empty(other) and type(one) is not list:
            return add_to_sum(other, one)
        return add_to_sum(one, other)
    merged = add_to_sum(one, other[0])
    return add_to_sum(merged, other[1]) if math.isfinite(other[1]) else merged


def sum_of(kept: Any) -> Any:
    """A sum as a number."""
    if type(kept) is not list:
        return kept
    return kept[0] + kept[1] if math.isfinite(kept[1]) else kept[0]


# Means: [sum, count] ---


def add_to_mean(kept: list[Any], item: Any) -> list[Any]:
    """Returns the sum and the count with one more number."""
    if type(item) is not float and type(item) is not int and kept[1]:
        _check_shape(kept[0], item)  # also behind numbers whose sum is 0
    return [add_to_sum(kept[0], item), kept[1] + 1]


def merge_means(one: list[Any], other: list[Any]) -> list[Any]:
    """Returns the sum and the count of the numbers of both."""
    if type(one[0]) is not type(other[0]) and one[1] and other[1]:
        _check_shape(one[0], other[0])
    return [merge_sums(one[0], other[0]), one[1] + other[1]]


# Moments: [count, scale, sum, sum of squares], exact, with each number as a multiple of 2 ** -scale. For arrays:
# [count, means, sums of squared deviations] in floats, merged as by Chan, Golub and LeVeque ---

_OF_ARRAYS = 3
"""The length of the moments of arrays."""


def _finite(item: Any) -> float:
    if not math.isfinite(item):
        raise ValueError("it is not finite; filter such values out")
    return float(item)


def add_to_moments(kept: list[Any], item: Any) -> list[Any]:
    """The moments with one more number or array."""
    if type(item) is not float and type(item) is not int and is_numpy(type(item)) and item.shape:
        return merge_moments(kept, _moments_of_array(item))
    numerator, denominator = (item, 1) if type(item) is int else _finite(item).as_integer_ratio()
    return merge_moments(kept, [1, denominator.bit_length() - 1, numerator, numerator * numerator])


def _moments_of_array(item: Any) -> list[Any]:
    numpy = sys.modules["numpy"]
    if item.dtype.kind not in "biuf":
        raise TypeError(f"it has items of {item.dtype}, expected real numbers")
    if numpy.isinf(item).any():
        raise ValueError("it has items that are not finite; filter such values out")
    return [1, item.astype(float), numpy.zeros(item.shape)]


def _merge_moments_of_arrays(one: list[Any], other: list[Any]) -> list[Any]:
    if not one[0] or not other[0]:
        return list(one if one[0] else other)
    _check_shape(one[1], other[1])
    count = one[0] + other[0]
    step = other[1] - one[1]
    squares = one[2] + other[2] + step * step * (one[0] * other[0] / count)
    return [count, one[1] + step * (other[0] / count), squares]


def merge_moments(one: list[Any], other: list[Any]) -> list[Any]:
    """Merges two states of count, scale, sum and sum of squares."""
    if len(one) == _OF_ARRAYS or len(other) == _OF_ARRAYS:
        return _merge_moments_of_arrays(one, other)
    if one[1] < other[1]:
        one, other = other, one
    shift = one[1] - other[1]
    return [one[0] + other[0], one[1], one[2] + (other[2] << shift), one[3] + (other[3] << 2 * shift)]


def deviation_of(kept: list[Any]) -> Any:
    """The sample standard deviation, of arrays item by item; None for fewer than two numbers."""
    if kept[0] < 2:
        return None
    if len(kept) == _OF_ARRAYS:
        return (kept[2] / (kept[0] - 1)) ** 0.5
    count, scale, first, second = kept
    # The root is taken of an integer with 128 more bits, so that no float overflows on the way.
    root = Fraction(math.isqrt(((count * second - first * first) << 256) // (count * (count - 1))), 1 << (scale + 128))
    return float(root) if root <= sys.float_info.max else math.inf


# Histograms: [bits, count by bucket, least, greatest]. A bucket is a float without its last `bits` bits ---

BUCKETS_MAX = 512
"""With more buckets, neighbours are joined, as in UDDSketch (Epicoco et al., 2020)."""
BITS_MAX = 46
"""Leaves 64 buckets from one power of two to the next. A bucket's middle is within 1/128 of all its numbers."""
_FLOAT, _BITS = struct.Struct("<d"), struct.Struct("<q")


def new_histogram() -> list[Any]:
    """A histogram without numbers."""
    return [0, {}, math.inf, -math.inf]


def add_to_histogram(kept: list[Any], item: Any) -> list[Any]:
    """The histogram with one more number."""
    number, counts = _finite(item), kept[1]
    bucket = _BITS.unpack(_FLOAT.pack(abs(number)))[0] >> kept[0]
    if number < 0:
        bucket = ~bucket
    counts[bucket] = counts.get(bucket, 0) + 1
    if not kept[2] <= number <= kept[3]:
        kept[2:] = min(kept[2], number), max(kept[3], number)
    return _shrunk(kept) if len(counts) > BUCKETS_MAX else kept


def merge_histograms(one: list[Any], other: list[Any]) -> list[Any]:
    """The histogram of the numbers of both."""
    if one[0] < other[0]:
        one, other = other, one
    counts = _add_counts(one[1].copy(), other[1], one[0] - other[0])
    return _shrunk([one[0], counts, min(one[2], other[2]), max(one[3], other[3])])


def _add_counts(counts: dict[int, int], finer: dict[int, int], bits: int) -> dict[int, int]:
    for bucket, count in finer.items():
        counts[bucket >> bits] = counts.get(bucket >> bits, 0) + count
    return counts


def _shrunk(kept: list[Any]) -> list[Any]:
    while len(kept[1]) > BUCKETS_MAX and kept[0] < BITS_MAX:
        kept[:2] = kept[0] + 1, _add_counts({}, kept[1], 1)
    return kept


def quantile_of(share: float, kept: list[Any]) -> float | None:
    """A quantile, interpolated between its two neighbours as NumPy does by default; None without numbers."""
    bits, counts, least, greatest = kept
    if not counts:
        return None
    buckets = sorted(counts)
    below = list(accumulate(counts[bucket] for bucket in buckets))

    def number_at(rank: int) -> float:
        if rank in (0, below[-1] - 1):
            return float(greatest if rank else least)
        bucket = buckets[bisect_right(below, rank)]
        size = ~bucket if bucket < 0 else bucket
        middle = _FLOAT.unpack(_BITS.pack(size and (size << bits | (1 << bits) >> 1)))[0]
        return float(min(greatest, max(least, -middle if bucket < 0 else middle)))

    position: float = share * (below[-1] - 1)
    lower, upper = number_at(math.floor(position)), number_at(math.ceil(position))
    return lower + (upper - lower) * (position % 1)
