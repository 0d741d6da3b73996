"""Turns rows of raw JSON fields into columns, for the exports to CSV and Parquet. Pure.

Python is slow to visit each cell. So a column is one `bytes` object, with its cells joined by `SEPARATOR`, which an
export can search and convert in a few calls. The rows `{"a": 1}`, `{}` and `{"a": 2}` give `a` the cells 1, null and 2.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import chain
from typing import TypeVar

import msgspec

from zbroker.formats.record_json import RawFields

T = TypeVar("T")
Cell = TypeVar("Cell", bound=Hashable)

NULL = b"null"
SEPARATOR = b"\0"
"""JSON never contains this byte, not even in a string."""


def field_names(rows: Iterable[Mapping[str, object]]) -> dict[str, None]:
    """Returns the names of the rows' fields, in the order of their first appearance."""
    return dict.fromkeys(chain.from_iterable(rows))


def json_column(rows: Iterable[RawFields], name: str) -> bytes:
    """Returns a field's JSON in each row, joined by `SEPARATOR`. A row without the field has `NULL`."""
    return SEPARATOR.join([row.get(name, NULL) for row in rows])


def sparse_columns(rows: Iterable[RawFields]) -> dict[str, tuple[list[int], bytes]]:
    """Returns for each field the numbers of the rows that have it, and the `json_column` of only those rows."""
    columns: defaultdict[str, dict[int, msgspec.Raw]] = defaultdict(dict)
    for number, row in enumerate(rows):
        for name, raw in row.items():
            columns[name][number] = raw
    return {name: (list(cells), SEPARATOR.join(cells.values())) for name, cells in columns.items()}


def map_distinct(function: Callable[[Cell], T], cells: Sequence[Cell]) -> list[T]:
    """Returns a function's result for each cell, with one call for all equal cells."""
    distinct = set(cells)
    results = dict(zip(distinct, map(function, distinct), strict=True))
    return [results[cell] for cell in cells]
