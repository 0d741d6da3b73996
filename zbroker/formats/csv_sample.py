"""Parses the first rows of a CSV file, and tells whether a row looks like column names or like data. Pure.

The search for a file's header builds on these tests. They go by two observations: a name is hardly ever a number or a
time, and data recurs within a column while a name does not.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Sequence
from typing import NamedTuple

from zbroker.formats.cells import NUMBERS, Kind, kind_of

NO_READING = re.compile(r"err(or)?|fail(ed)?|fault|off(line)?|timeout|none|na|#.*|\W+", re.IGNORECASE)
"""What stands in the place of a reading, and could be taken for a column's name."""

_DATE = re.compile(r"\d{1,4}[-/.]\d\d?[-/.]\d{1,4}\b|\d\d?:\d\d")
_LABEL = re.compile(r"[1-9][0-9]*[-.]")
"""A rare spelling of a number that is also a column's name, such as `1.` or `18-`."""
_FAILED_READINGS = ("n/a", "#n/a", "#nv", "nan")
"""Missing values that are never a column's name, unlike `Na` or `none`."""


class Row(NamedTuple):
    """A row that is not empty, with its first and last line."""

    line: int
    end: int
    cells: list[str]


def read_rows(lines: Sequence[str], delimiter: str, first: int) -> list[Row]:
    """Returns the rows from line `first` on."""
    reader = csv.reader(lines[first - 1 :], delimiter=delimiter, skipinitialspace=True)
    rows = []
    line = first
    for cells in reader:
        end = first - 1 + reader.line_num
        if any(stripped := [cell.strip() for cell in cells]):
            rows.append(Row(line, end, stripped))
        line = end + 1
    return rows


def filled(row: Row) -> set[int]:
    """Returns the columns in which a row has text."""
    return {at for at, cell in enumerate(row.cells) if cell}


def is_time(cell: str) -> bool:
    """Returns whether a cell begins with a date or a time of day."""
    return _DATE.match(cell) is not None


def is_value(cell: str) -> bool:
    """Returns whether a cell is a number, digits or a time."""
    return kind_of(cell) in (*NUMBERS, Kind.CODE, Kind.DOUBTFUL) or is_time(cell)


def is_data(row: Row) -> bool:
    """Returns whether a row has a cell that is hardly a name."""
    cells = [cell for cell in row.cells if cell and not _LABEL.fullmatch(cell)] or row.cells
    return any(is_value(cell) or cell.lower() in _FAILED_READINGS for cell in cells)


def recurs(row: Row, rows: list[Row]) -> set[int]:
    """Returns the columns in which another row has the same text. Data recurs; names recur only all together."""
    texts = list(filter(None, row.cells))
    found: set[int] = set()
    for other in rows:
        if list(filter(None, other.cells)) != texts:
            found.update(
                at for at, (cell, same) in enumerate(zip(row.cells, other.cells, strict=False)) if cell == same
            )
    return {at for at in found if kind_of(row.cells[at]) is not Kind.MISSING}
