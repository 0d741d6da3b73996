"""Encodes a batch's payload from columns: all values, all keys, all headers.

The result equals that of `batch.encode_batch` for the same records. Where all values have the same length and there are
no keys and headers, as with measured data, this costs little more than copying: only the value differs from record to
record, so that `bytes.join` can put the bytes between two values.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, repeat

import msgspec

from zbroker.protocol.batch import HEADER_SIZE, Headers, PayloadRecord, array_head

TimestampRuns = Sequence[tuple[int, int]]
"""(index, timestamp delta in ms): the delta of the records from this index up to the next run. The first index is 0."""

RUN_LENGTH_MIN = 8
"""Average number of records in a run from which on `bytes.join` is faster."""

_RECORD = b"\x94"
_NIL = b"\xc0"
_NO_HEADERS = b"\x90"
_HEADER_ROOM = bytes(HEADER_SIZE)

_encode = msgspec.msgpack.Encoder().encode
_encode_into = msgspec.msgpack.Encoder().encode_into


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
        runs: the records' timestamps.
        same_length: no value is None, and all have the same length.
        size_hint: about how many bytes the payload needs.
    """
    count = len(values)
    if same_length and keys is None and headers is None and len(runs) * RUN_LENGTH_MIN <= count:
        return _join_values(values, runs)  # type: ignore[arg-type]
    payload = bytearray(HEADER_SIZE + size_hint)
    deltas: Iterable[int]
    if 1 < len(runs) == count and [first for first, _ in runs] == list(range(count)):  # each record has its own time
        deltas = [delta for _, delta in runs]
    else:
        deltas = chain.from_iterable(repeat(delta, end - first) for first, end, delta in _iter_runs(runs, count))
    rows = list(
        map(
            PayloadRecord,
            deltas,
            repeat(None) if keys is None else keys,
            values,
            repeat(()) if headers is None else headers,
        )
    )  # fmt: skip
    _encode_into(rows, payload, HEADER_SIZE)
    return payload


def _join_values(values: Sequence[bytes], runs: TimestampRuns) -> bytearray:
    count, before = len(values), _binary_head(len(values[0] or b""))
    parts: list[bytes] = [_HEADER_ROOM, array_head(count)]
    for first, end, delta in _iter_runs(runs, count):
        head = b"".join((_RECORD, _encode(delta), _NIL, before))
        parts += head, (_NO_HEADERS + head).join(values[first:end]), _NO_HEADERS
    return bytearray().join(parts)


def _iter_runs(runs: TimestampRuns, count: int) -> Iterable[tuple[int, int, int]]:
    """(first, end, delta) of each run that has records."""
    ends = [*(first for first, _ in runs[1:]), count]
    for (first, delta), end in zip(runs, ends, strict=True):
        if first < min(end, count):
            yield first, min(end, count), delta


def _binary_head(length: int) -> bytes:
    if length < 1 << 8:
        return b"\xc4" + length.to_bytes(1, "big")
    if length < 1 << 16:
        return b"\xc5" + length.to_bytes(2, "big")
    return b"\xc6" + length.to_bytes(4, "big")
