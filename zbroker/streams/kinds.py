"""Decides which values an aggregate takes, and in which order values of different types rank.

Devices and programs send untidy data: one field may have 9.5, "9.5", "n/a" and true. An aggregate must not stop at such
a value, and should give the same result as an SQL query of the same topic. So it follows the rules of queries:

- `total`, `mean` and other calculations take 9.5 and "9.5" as numbers, and leave "n/a" out (`as_number`).
- `least`, `greatest` and `top` compare "9.5" as a number, and prefer any number to any other text (`rank`).
- `distinct` counts 17 and "17" as one value (`as_member`).

Each function looks at one value alone. So no value can make an aggregate refuse another, whichever comes first.
"""

from __future__ import annotations

import re
import sys
from datetime import datetime, time
from decimal import Decimal
from numbers import Number, Real
from typing import Any

import msgspec

from zbroker.streams.values import is_numpy

FLOAT_MAX = sys.float_info.max
SIZE_MAX = 1e300
"""Numbers below this cannot make an aggregate fail."""
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*)(\.[0-9]+)?").fullmatch
_SORTS_AS_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?").fullmatch
_NUMBERS, _BOOLS, _OTHERS, _TEXTS, _LISTS, _NOTHING = range(6)


def _is_finite(number: Any) -> bool:
    """Returns whether a number is within the range of floats."""
    return bool(-FLOAT_MAX <= number <= FLOAT_MAX)


def _parsed(spelling: re.Match[str] | None) -> int | float | None:
    """Returns the number that a text spells, or None."""
    if spelling is None or not _is_finite(number := float(spelling[0])):
        return None
    return number if spelling.lastindex else int(Decimal(spelling[0]))


def as_number(item: Any) -> Any:
    """Returns an item as a calculation takes it, or None if the item is neither a finite number nor an array."""
    if isinstance(item, str):
        item = _parsed(_NUMBER(item))
    if isinstance(item, int | float | Decimal):
        if not _is_finite(item):
            return None
        return float(item) if isinstance(item, int) and abs(item) >= SIZE_MAX else item  # a sum could leave the range
    return item if isinstance(item, Number) or is_numpy(type(item)) else None


def as_ranked(item: Any) -> Any:
    """Returns an item if it has a place in an order, or else None."""
    has_no_place = isinstance(item, dict) or (isinstance(item, int | float | Decimal) and not _is_finite(item))
    return None if has_no_place else item


def as_member(item: Any) -> Any:
    """Returns the same item for all values that are spelt alike, such as 17 and "17", for the set of `distinct`.

    True and False become texts, because a Python set would take them for 1 and 0.
    """
    if isinstance(item, str):
        number = _parsed(_NUMBER(item))
        return number if number is not None and str(number) == item and not item.endswith(".0") else item
    return ("true" if item else "false") if type(item) is bool else as_hashable(item)


def as_hashable(item: Any) -> Any:
    """Returns an item as a set can hold it. A list or an object becomes its JSON text."""
    return msgspec.json.encode(item, order="sorted").decode() if type(item) in (list, dict) else item


def rank(sign: int, item: Any) -> tuple[Any, ...]:
    """Returns the key by which an item compares with items of any kind.

    Args:
        sign: 1 if the least key wins, and -1 if the greatest key wins. Either way, a number wins against a text.
    """
    if isinstance(item, bool):
        return sign * _BOOLS, item
    if as_ranked(item) is None:  # a part of a list, or from the state of a version before 0.27
        return (sign * _NOTHING,)
    if isinstance(item, Real | Decimal):
        return sign * _NUMBERS, item, 0
    if isinstance(item, str):
        number = _parsed(_SORTS_AS_NUMBER(item))
        return (sign * _TEXTS, item) if number is None else (sign * _NUMBERS, number, sign, item)
    if isinstance(item, list | tuple):
        return sign * _LISTS, [rank(sign, part) for part in item]
    is_naive = isinstance(item, datetime | time) and item.tzinfo is None
    return sign * _OTHERS, type(item).__name__, is_naive, item
