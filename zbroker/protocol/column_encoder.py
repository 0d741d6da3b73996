"""Encodes a batch's payload from columns: all values, all keys, all headers.

The result equals that of `batch.encode_batch` for the same records, but no object is made for a record. MessagePack
puts an array's elements behind its head, so one flat list of cells, with a raw head for each record, has the same bytes
as a list of records.

Where all values have the same length and there are no keys and headers, as with measured data, this costs little more
than copying: only the value differs from record to record, so that `bytes.join` can put the bytes between two values.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import chain, repeat
from operator import sub
from typing import TypeVar

import msgspec

from zbroker.protocol.batch import HEADER_SIZE, Headers, array_head

RUN_LENGTH_MIN = 8
"""Average number of records in a run from which on `bytes.join` is faster."""

_Item = TypeVar("_Item")

_RECORD = b"\x94"
_RECORD_HEAD = msgspec.Raw(_RECORD)
_CELLS = 5
"""Cells of a record: the head of its array, its timestamp's delta, its key, its value and its headers."""
_NIL = b"\xc0"
_NO_HEADERS = b"\x90"
_HEADER_ROOM = bytes(HEADER_SIZE)

_encode = msgspec.msgpack.Encoder().encode
_encode_into = msgspec.msgpack.Encoder().encode_into


class TimestampRuns(msgspec.Struct, gc=False):
    """The timestamps of a batch. A run is one or more consecutive records that share a timestamp."""

    starts: Sequence[int]
    """The index of each run's first record, ascending from 0."""
    times: Sequence[int]

    @classmethod
    def of(cls, marks: dict[int, int], count: int) -> TimestampRuns:
        """Returns the runs of the first `count` records. `marks` has the runs' timestamps by their starts."""
        return cls(*runs_of(marks, count))

    def at(self, index: int) -> int:
        """Returns the timestamp of the record at an index."""
        return self.times[bisect_right(self.starts, index) - 1]

    def expand(self, count: int) -> Iterable[int]:
        """Returns a timestamp for each of the batch's `count` records."""
        return expand_runs(self.starts, self.times, count)


def runs_of(marks: dict[int, _Item], count: int) -> tuple[list[int], list[_Item]]:
    """Returns the starts and the items of the runs of the first `count` records. `marks` has the items by start."""
    starts, items = list(marks), list(marks.values())
    end = bisect_left(starts, count)
    del starts[end:], items[end:]
    return starts, items


def expand_runs(starts: Sequence[int], items: Sequence[_Item], count: int) -> Iterable[_Item]:
    """Returns the item of each of `count` records. The first run starts at 0."""
    if len(items) == count:
        return items
    lengths = map(sub, [*starts[1:], count], starts)
    return chain.from_iterable(map(repeat, items, lengths))


def encode_columns(
    values: Sequence[bytes | None],
    keys: Sequence[bytes | None] | None,
    headers: Sequence[Headers] | None,
    runs: TimestampRuns,
    *,
    same_length: bool = False,
    size_hint: int = 0,
) -> bytearray:
    """Encodes a payload, behind room for the batch's header.

    Args:
        values: at least one.
        keys: one for each value; None: no record has a key.
        headers: one for each value; None: no record has headers.
        runs: the records' timestamps. The first timestamp must become the batch's base timestamp.
        same_length: no value is None, and all have the same length.
        size_hint: about how many bytes the payload needs.
    """
    count = len(values)
    base = runs.times[0]
    deltas = TimestampRuns(runs.starts, [time - base for time in runs.times])
    if same_length and keys is None and headers is None and len(runs.starts) * RUN_LENGTH_MIN <= count:
        return _join_values(values, deltas)  # type: ignore[arg-type]
    cells: list[object] = [_RECORD_HEAD, 0, None, None, []] * count
    cells[1::_CELLS] = deltas.expand(count)
    if keys is not None:
        cells[2::_CELLS] = keys
    cells[3::_CELLS] = values
    if headers is not None:
        cells[4::_CELLS] = _header_cells(headers)
    return _encode_cells(cells, count, size_hint)


def _header_cells(headers: Sequence[Headers]) -> Sequence[Headers | msgspec.Raw]:
    """Returns the column of headers. Headers that all records share are encoded once."""
    first = headers[0]
    if first is headers[-1] and headers.count(first) == len(headers):
        return [msgspec.Raw(_encode(first))] * len(headers)
    return headers


def _encode_cells(cells: list[object], count: int, size_hint: int) -> bytearray:
    """Encodes the cells of `count` records, and replaces the head of their array with that of the records' array."""
    start = _HEADER_ROOM + array_head(count)
    payload = bytearray(HEADER_SIZE + size_hint)
    _encode_into(cells, payload, len(start) - len(array_head(len(cells))))
    payload[: len(start)] = start
    return payload


def _join_values(values: Sequence[bytes], deltas: TimestampRuns) -> bytearray:
    count, before = len(values), _binary_head(len(values[0] or b""))
    parts: list[bytes] = [_HEADER_ROOM, array_head(count)]
    for first, end, delta in zip(deltas.starts, [*deltas.starts[1:], count], deltas.times, strict=True):
        head = b"".join((_RECORD, _encode(delta), _NIL, before))
        parts += head, (_NO_HEADERS + head).join(values[first:end]), _NO_HEADERS
    return bytearray().join(parts)


def _binary_head(length: int) -> bytes:
    if length < 1 << 8:
        return b"\xc4" + length.to_bytes(1, "big")
    if length < 1 << 16:
        return b"\xc5" + length.to_bytes(2, "big")
    return b"\xc6" + length.to_bytes(4, "big")
