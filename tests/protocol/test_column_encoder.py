"""Records by columns become the bytes that the same records become as rows."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zbroker.protocol import column_encoder
from zbroker.protocol.batch import HEADER_SIZE, encode_batch, finish_batch, validate_batch
from zbroker.protocol.column_encoder import RUN_LENGTH_MIN, TimestampRuns, encode_columns

BYTES = st.none() | st.binary(max_size=40)
HEADERS = st.lists(st.tuples(st.text(max_size=8), BYTES), max_size=2).map(tuple)
DELTAS = st.integers(-(2**40), 2**40)


def rows_of(values: Any, keys: Any, headers: Any, runs: Any) -> list[Any]:
    """The same records as `encode_batch` takes them."""
    bounds = [*runs, (len(values), 0)]
    deltas = [
        delta for (first, delta), (end, _) in pairwise(bounds)
        for _ in range(min(end, len(values)) - min(first, len(values)))
    ]  # fmt: skip
    return [
        (delta - deltas[0], keys and keys[at], values[at], headers[at] if headers else ())
        for at, delta in enumerate(deltas)
    ]


def same(values: Any, keys: Any, headers: Any, runs: Any, *, same_length: bool) -> None:
    times = TimestampRuns.of(dict(runs), len(values))
    by_columns = encode_columns(values, keys, headers, times, same_length=same_length, size_hint=len(values))
    by_rows = encode_batch(rows_of(values, keys, headers, runs), base_timestamp=0, max_timestamp=0)
    assert by_columns[HEADER_SIZE:] == by_rows[HEADER_SIZE:]
    finished = finish_batch(by_columns, len(values), base_timestamp=0, max_timestamp=0)
    assert finished == by_rows
    validate_batch(finished, max_length=1 << 30)


@given(data=st.data())
@pytest.mark.slow
def test_columns_of_any_kind(data: st.DataObject) -> None:
    values = data.draw(st.lists(BYTES, min_size=1, max_size=30))
    count = len(values)
    keys = data.draw(st.none() | st.lists(BYTES, min_size=count, max_size=count))
    headers = data.draw(st.none() | st.lists(HEADERS, min_size=count, max_size=count))
    firsts = sorted(data.draw(st.lists(st.integers(0, count + 2), max_size=5)))
    runs = [(first, data.draw(DELTAS)) for first in [0, *firsts]]
    same(values, keys, headers, runs, same_length=False)


@given(
    length=st.sampled_from((0, 1, 255, 256, 300)),
    parts=st.lists(st.tuples(st.integers(0, 40), DELTAS), min_size=1, max_size=4),
)
def test_values_of_one_length(length: int, parts: list[tuple[int, int]]) -> None:
    runs, count = [], 0
    for more, delta in parts:
        runs.append((count, delta))
        count += more + RUN_LENGTH_MIN
    values = [bytes((at % 256,)) * length for at in range(count)]
    same(values, None, None, runs, same_length=True)


@pytest.mark.parametrize("length", [65_535, 65_536])
def test_long_values_of_one_length(length: int) -> None:
    same([bytes(length)] * RUN_LENGTH_MIN, None, None, [(0, 0)], same_length=True)


@pytest.mark.parametrize("count", [RUN_LENGTH_MIN, 15, 16, 65_535, 65_536])
def test_every_size_of_array(count: int) -> None:
    same([b"x"] * count, None, None, [(0, 1000)], same_length=True)


@pytest.mark.parametrize("count", [1, 3, 4, 15, 16, 13_107, 13_108, 65_535, 65_536])
def test_every_size_of_array_of_cells(count: int) -> None:
    same([b"x"] * count, [b"k"] * count, None, [(0, 1000)], same_length=False)


@pytest.mark.parametrize("middle", [(("h", b"1"),), (("h", b"2"),), ()])
def test_headers_that_the_first_and_the_last_record_share(middle: Any) -> None:
    shared = (("h", b"1"),)
    same([b"x"] * 3, None, [shared, middle, shared], [(0, 1000)], same_length=False)


def test_no_object_is_made_for_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    encoded: list[Any] = []
    monkeypatch.setattr(column_encoder, "_encode_into", lambda cells, *_: encoded.extend(cells))
    encode_columns([b"x"] * 100, [b"k"] * 100, [(("h", b"1"),)] * 100, TimestampRuns([0], [1000]))
    assert len(set(map(id, encoded))) == 5
