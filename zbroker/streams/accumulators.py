"""Accumulators for sums, deviations and quantiles whose result does not depend on the order of the numbers.

Partial aggregates and panes group the numbers by chance, and a replay has to give the same digits as the live run.
`add_…` may change its accumulator. `merge_…` changes neither, and returns a new one.
"""

from __future__ import annotations

import math
import struct
from bisect import bisect_right
from fractions import Fraction
from itertools import accumulate
from typing import Any

from zbroker.streams.values import widened

# Sums: a number, or for floats [the rounded sum, all that rounding has taken from it] ---


def add_to_sum(kept: Any, item: Any) -> Any:
    """The sum with one more number. The error of each addition is found by Knuth's TwoSum."""
    if type(kept) is list:
        if type(item) is not float and not isinstance(item, int):
            return sum_of(kept) + widened(item)
        high, low = kept
    elif type(item) is float and isinstance(kept, int | float):
        high, low = kept, 0.0
    else:
        return kept + (item if type(item) is int else widened(item))
    rounded = high + item
    taken = rounded - high
    return [rounded, low + ((high - (rounded - taken)) + (item - taken))]


def sum_all(items: list[Any]) -> Any:
    """The sum of finite integers and floats."""
    if type(whole := sum(items)) is int:
        return whole
    rounded = math.fsum(items)
    return [rounded, math.fsum([*items, -rounded])]


def merge_sums(one: Any, other: Any) -> Any:
    """The sum of two sums."""
    if type(other) is not list:
        return add_to_sum(one, other)
    merged = add_to_sum(one, other[0])
    return add_to_sum(merged, other[1]) if math.isfinite(other[1]) else merged


def sum_of(kept: Any) -> Any:
    """A sum as a number."""
    if type(kept) is not list:
        return kept
    return kept[0] + kept[1] if math.isfinite(kept[1]) else kept[0]


# Moments: [count, scale, sum, sum of squares], exact, with each number as a multiple of 2 ** -scale ---


def _finite(item: Any) -> float:
    if not math.isfinite(item):
        raise ValueError("it is not finite; filter such values out")
    return float(item)


def add_to_moments(kept: list[int], item: Any) -> list[int]:
    """The moments with one more number."""
    numerator, denominator = (item, 1) if type(item) is int else _finite(item).as_integer_ratio()
    return merge_moments(kept, [1, denominator.bit_length() - 1, numerator, numerator * numerator])


def merge_moments(one: list[int], other: list[int]) -> list[int]:
    """The moments of the numbers of both."""
    if one[1] < other[1]:
        one, other = other, one
    shift = one[1] - other[1]
    return [one[0] + other[0], one[1], one[2] + (other[2] << shift), one[3] + (other[3] << 2 * shift)]


def deviation_of(kept: list[int]) -> float | None:
    """The sample standard deviation; None for fewer than two numbers."""
    count, scale, first, second = kept
    if count < 2:
        return None
    # The root is taken of an integer with 128 more bits, so that no float overflows on the way.
    return float(
        Fraction(math.isqrt(((count * second - first * first) << 256) // (count * (count - 1))), 1 << (scale + 128))
    )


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
