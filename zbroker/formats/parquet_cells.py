"""Converts the cells of a Parquet column to values that msgspec can write as JSON, for `produce --parquet`. Pure.

JSON lacks many of Parquet's types. Times and durations become text in ISO 8601, UUIDs become text, and decimals become
numbers with all their digits. A *leaf* is a column as Parquet stores it, of which a struct has one for each field.

Arrow turns times into text, since Python's own types have no nanoseconds. Nested columns are converted a level at a
time, so that their items get the same forms.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from decimal import Decimal
from functools import partial
from itertools import islice
from typing import Any
from uuid import UUID

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from zbroker.formats.record_table import text_of
from zbroker.formats.rows import Note
from zbroker.formats.values import UNREADABLE, standard_json

UTC_TIME = "UTC_TIME"
"""The stored type of Spark's times, which are in UTC although Arrow gives them no zone."""
ZONED_TIME = "ZONED_TIME"
"""The stored type of other INT96 times that are in UTC, as only the metadata of Arrow or pandas show."""

_DIGITS = {"s": 0, "ms": 3, "us": 6, "ns": 9}
_INTERVAL = struct.Struct("<III")
_TEXTS = (pa.string(), pa.large_string(), pa.binary(), pa.large_binary())
_SCALAR_BYTES_MAX = 100
_ESCAPE_BYTES = len(r"\u0000")


@dataclass(frozen=True)
class ParquetColumn:
    """Converts one column.

    Attributes:
        stored_types: Parquet's logical type for each leaf of the column, since Arrow's types leave some out.
        is_text: whether its values become strings.
    """

    name: str
    note: Note
    stored_types: tuple[str, ...]
    is_text: bool = False

    def as_compared(self) -> ParquetColumn:
        """Returns this column's conversion in the form from which `produce --once` computes its checksums.

        A load stores these checksums to recognize the rows that it has sent. So this form must never change.
        """
        stored_types = tuple("NONE" if kind == ZONED_TIME else kind for kind in self.stored_types)
        return replace(self, stored_types=stored_types, is_text=False)

    def cells(self, array: Any) -> list[Any]:
        """Returns the values of some of the column's rows."""
        return self._convert(array, iter(self.stored_types))

    def _convert(self, array: Any, stored_types: Iterator[str]) -> list[Any]:
        kind = array.type
        if isinstance(kind, pa.BaseExtensionType):
            return self._convert(array.storage, stored_types)
        if pa.types.is_dictionary(kind):
            return self._convert(array.dictionary_decode(), stored_types)
        if kind.num_fields:
            return self._nested(array, partial(self._convert, stored_types=stored_types))
        cells = self._leaves(array, next(stored_types))
        return list(map(_as_text, cells)) if self.is_text else cells

    def _leaves(self, array: Any, stored_type: str) -> list[Any]:
        kind = array.type
        if pa.types.is_decimal(kind):
            return _each(lambda number: msgspec.Raw(f"{number:f}"), array)
        if pa.types.is_duration(kind):
            return _each(lambda count: _duration(count, kind.unit), array.cast(pa.int64()))
        if convert := _LOGICAL_TYPES.get(stored_type):
            return _each(convert, array)
        if pa.types.is_floating(kind):
            array = self._doubles(array)
        elif pa.types.is_temporal(kind):
            array = self._times(array, is_utc=stored_type in (UTC_TIME, ZONED_TIME))
        found: list[Any] = array.to_pylist()
        return found

    def _nested(self, array: Any, convert: Callable[[Any], list[Any]]) -> list[Any]:
        kind = array.type
        found: list[Any]
        if pa.types.is_struct(kind):
            found = to_objects([field.name for field in kind], [convert(inner) for inner in array.flatten()])
        elif pa.types.is_map(kind):
            entries = array.view(pa.list_(pa.struct([kind.key_field, kind.item_field])))
            keys, items = map(convert, entries.flatten().flatten())
            pairs = zip(map(cell_text, keys), items, strict=True)
            found = [dict(islice(pairs, length or 0)) for length in entries.value_lengths().to_pylist()]
        else:
            rest = iter(convert(array.flatten()))
            found = [list(islice(rest, length or 0)) for length in array.value_lengths().to_pylist()]
        return [one if is_valid else None for one, is_valid in zip(found, array.is_valid().to_pylist(), strict=True)]

    def _doubles(self, array: Any) -> Any:
        if pa.types.is_float32(array.type):
            array = array.cast(pa.string())  # a direct cast makes 0.10000000149011612 of 0.1
        array = array.cast(pa.float64())
        if pc.is_inf(array).true_count:
            self.note(f"{self.name!r} has an infinite number, which becomes null, since JSON has no infinity")
        return array

    def _times(self, array: Any, *, is_utc: bool) -> Any:
        """Returns times in ISO 8601. All have the digits of the column's unit, so that they also sort as text."""
        kind = array.type
        if pa.types.is_timestamp(kind):
            texts = array.view(pa.timestamp(kind.unit)).cast(pa.string())
            texts = pc.replace_substring(texts, " ", "T")
            if kind.tz or is_utc:
                texts = pc.utf8_replace_slice(texts, _SCALAR_BYTES_MAX, _SCALAR_BYTES_MAX, "Z")  # appends
        else:
            texts = array.cast(pa.string())
        is_out_of_range = pc.starts_with(texts, "<")  # Arrow writes a remark in place of such a time
        if is_out_of_range.true_count:
            self.note(f"{self.name!r} has a time that is infinite or out of range, which becomes null")
            return pc.if_else(is_out_of_range, pa.nulls(len(texts), pa.string()), texts)
        return texts

    def longest(self, array: Any) -> int:
        """Returns an upper limit for the bytes of the column's field in a row's JSON."""
        if array.type in _TEXTS:
            size = _ESCAPE_BYTES * (pc.max(pc.binary_length(array)).as_py() or 0)
        elif pa.types.is_primitive(array.type) or pa.types.is_decimal(array.type):
            size = 0
        else:
            size = max(map(len, map(msgspec.json.encode, self.cells(array))))
        return size + _SCALAR_BYTES_MAX + _ESCAPE_BYTES * len(self.name)


def to_objects(names: list[str], columns: list[list[Any]]) -> list[dict[str, Any]]:
    """Returns a dict for each row of some columns."""
    return [dict(zip(names, row, strict=True)) for row in zip(*columns, strict=True)]


def cell_text(cell: Any) -> str:
    """Returns a cell as its JSON shows it, without quotes. The text of null is empty."""
    if type(cell) is str:
        return cell
    text = msgspec.json.encode(cell).decode()
    return "" if text == "null" else text.strip('"')


def _as_text(cell: Any) -> str | None:
    text = msgspec.json.encode(cell)
    return None if text == b"null" else text_of(text)


def _each(convert: Callable[[Any], Any], array: Any) -> list[Any]:
    return [None if cell is None else convert(cell) for cell in array.to_pylist()]


def _duration(count: int, unit: str) -> str:
    """Returns a duration in ISO 8601, which msgspec and pydantic read as a `timedelta`."""
    return f"{'-' if count < 0 else ''}PT{_seconds(abs(count), unit)}S"


def _interval(cell: bytes) -> str:
    months, days, milliseconds = _INTERVAL.unpack(cell)
    date = "".join(f"{count}{unit}" for count, unit in ((months, "M"), (days, "D")) if count)
    return f"P{date}T{_seconds(milliseconds, 'ms')}S"


def _seconds(count: int, unit: str) -> str:
    return f"{Decimal(count).scaleb(-_DIGITS[unit]).normalize():f}"


def _json(cell: str | bytes) -> Any:
    """Returns a cell of JSON with its digits unchanged. A cell that is no JSON stays as it is."""
    try:
        text = cell if isinstance(cell, str) else cell.decode()
        return msgspec.Raw(msgspec.json.format(standard_json(text), indent=-1))
    except UNREADABLE:
        return cell


_LOGICAL_TYPES: dict[str, Callable[[Any], Any]] = {
    "UUID": lambda cell: str(UUID(bytes=cell)),
    "INTERVAL": _interval,
    "JSON": _json,
    "ENUM": lambda cell: cell if isinstance(cell, str) else cell.decode(),
}
