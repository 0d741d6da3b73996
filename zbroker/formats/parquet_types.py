"""Chooses the type of a column in an exported Parquet file, and converts a field's JSON to cells of that type. Pure.

A field's values may differ in type, and a column has one. `preferred_types` are tried first, against all values. If
none holds them all, `plain_type` chooses by the values' *kinds*: boolean, integer, float, text, and `long` for an
integer that a double would round. A mix of integers and floats gives doubles, but a mix of longs and floats gives text,
so that no digit is lost.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

import pyarrow as pa

from zbroker.formats.record_table import text_of
from zbroker.shared.schemas.fields import ProtobufType

HOLDS_JSON = {b"zbroker.content": b"json"}
"""Marks a text column of objects and lists, so that `produce --parquet` loads them as such."""

_TIME = re.compile(rb'"(\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[-+]\d\d:\d\d)"')
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_SECOND = timedelta(seconds=1)


class CellType(NamedTuple):
    """A type of Arrow, the function that converts JSON to it, and the column's metadata."""

    arrow: Any
    convert: Callable[[bytes], Any]
    metadata: dict[bytes, bytes] | None = None

    def holds(self, values: Iterable[bytes]) -> bool:
        """Returns whether all values can be converted."""
        try:
            for value in values:
                self.convert(value)
        except ValueError:
            return False
        return True


def plain_type(found: set[str], declared: set[str]) -> CellType:
    """Returns the type that holds the values' and the schemas' kinds without a loss."""
    kinds = found | declared
    if "long" in found:  # a double would round these numbers
        kinds = found | (declared - {"float"})
    if kinds == {"boolean"}:
        return CellType(pa.bool_(), b"true".__eq__)
    if kinds and kinds <= {"integer", "long"}:
        return CellType(pa.int64(), int)
    if kinds and kinds <= {"integer", "float"}:
        return CellType(pa.float64(), float)
    return CellType(pa.string(), text_of)


def preferred_types(found: set[str], declared: ProtobufType | None) -> list[CellType]:
    """Returns the types to try before `plain_type`. A column gets the first that holds all its values."""
    unsigned = CellType(pa.uint64(), _unsigned)
    if declared == "unsigned":
        return [unsigned]
    if declared == "timestamp":
        return [
            CellType(pa.timestamp("us", "UTC"), _exact_microseconds),
            CellType(pa.timestamp("ns", "UTC"), _nanoseconds),
            # One device whose clock says the year 1 must not turn the times of all devices into text.
            CellType(pa.timestamp("us", "UTC"), _rounded_microseconds),
        ]
    if "text" in found:  # this kind includes objects, lists, and numbers beyond a signed integer
        return [unsigned, CellType(pa.string(), _object_or_list, HOLDS_JSON)]
    return []


def _object_or_list(raw: bytes) -> str:
    if raw[0] not in b"{[":
        raise ValueError("the value is no object or list")
    return text_of(raw)


def _unsigned(raw: bytes) -> int:
    number = int(raw)
    if not 0 <= number < 2**64:
        raise ValueError("the number is out of range")
    return number


def _since_epoch(raw: bytes) -> int:
    """Returns a time of RFC 3339 in nanoseconds. Raises `ValueError` for any other value."""
    found = _TIME.fullmatch(raw)
    if found is None:
        raise ValueError("the value is no time with a zone")
    whole, fraction, zone = found.groups(b"")
    seconds = (datetime.fromisoformat((whole + zone).decode()) - _EPOCH) // _SECOND
    return seconds * 10**9 + int(fraction.ljust(9, b"0"))


def _exact_microseconds(raw: bytes) -> int:
    microseconds, rest = divmod(_since_epoch(raw), 1000)
    if rest:
        raise ValueError("the time has nanoseconds")
    return microseconds


def _nanoseconds(raw: bytes) -> int:
    nanoseconds = _since_epoch(raw)
    if abs(nanoseconds) >= 2**63:
        raise ValueError("the time is outside the years 1677 to 2262")
    return nanoseconds


def _rounded_microseconds(raw: bytes) -> int:
    return _since_epoch(raw) // 1000
