"""Finds the delimiter and the header in the first lines of a CSV file. Pure."""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple

from zbroker.cli.files.columns import NUMBERS, Kind, kind_of
from zbroker.cli.files.rows import BadInput, ReadOptions, folded, shown

DELIMITERS = "\t;|,"
"""Where two fit equally well, the earlier wins: a comma is the likeliest to be part of a cell."""
SAMPLE_LINES = 500
INDEX = "index"
"""The name of a first column that has none."""

_STATED = re.compile(r'"?sep=(.)"?[\t;,]*\n?', re.IGNORECASE)
_DATE = re.compile(r"\d{1,4}[-/.]\d\d?[-/.]\d{1,4}\b|\d\d?:\d\d")
_JSON = re.compile(r'\s*(\[\s*)?\{\s*"')


class Row(NamedTuple):
    """A row that is not empty, with its first and last line."""

    line: int
    end: int
    cells: list[str]


class Layout(NamedTuple):
    """How a file is read.

    Attributes:
        header: a name for each column; an empty one where there is no column.
        title: the lines above the header that have text.
    """

    delimiter: str
    header: Row
    title: list[int]


def find_layout(lines: Sequence[str], options: ReadOptions) -> Layout | None:
    """None if there is no text.

    Raises:
        BadInput: no line is a header.
    """
    lines = list(lines[: (options.header_line or 0) + SAMPLE_LINES])
    if _JSON.match("".join(lines[:3])):
        raise BadInput(1, "the input looks like JSON; use --jsonl")
    delimiters = options.delimiter or DELIMITERS
    if lines and (stated := _STATED.fullmatch(lines[0])):
        delimiters, lines[0] = options.delimiter or stated[1], "\n"
    tables = {delimiter: _rows(lines, delimiter, options.header_line or 1) for delimiter in delimiters}
    if not all(tables.values()):
        if options.header_line:
            raise BadInput(options.header_line, "there is no header from here on; check --header-line")
        return None
    headers = {delimiter: _find_header(rows, options) for delimiter, rows in tables.items()}
    delimiter = max(delimiters, key=lambda each: _fit(tables[each], headers[each]))
    rows, header = tables[delimiter], headers[delimiter]
    if not options.header_line and _is_data(header) and not _has_named_fields(header, options):
        if _is_one_column(lines, rows, header):
            return Layout(";", rows[0], [])
        raise BadInput(
            header.line,
            f"found {shown(delimiter.join(header.cells))}, expected the columns' names; add a line with them, or give "
            "the number of their line with --header-line",
        )
    return Layout(delimiter, _with_names(header, rows), [row.line for row in rows if row.line < header.line])


def _rows(lines: Sequence[str], delimiter: str, first: int) -> list[Row]:
    reader, rows, line = csv.reader(lines[first - 1 :], delimiter=delimiter, skipinitialspace=True), [], first
    for cells in reader:
        end = first - 1 + reader.line_num
        if any(stripped := [cell.strip() for cell in cells]):
            rows.append(Row(line, end, stripped))
        line = end + 1
    return rows


def _filled(row: Row) -> set[int]:
    return {at for at, cell in enumerate(row.cells) if cell}


def _is_value(cell: str) -> bool:
    return kind_of(cell) in (*NUMBERS, Kind.CODE) or bool(_DATE.match(cell))


def _is_data(row: Row) -> bool:
    return any(map(_is_value, row.cells))


def _has_named_fields(row: Row, options: ReadOptions) -> bool:
    named = {folded(name) for name in (options.key_field, *options.time_fields) if name}
    return bool(named) and named <= set(map(folded, row.cells))


def _find_header(rows: list[Row], options: ReadOptions) -> Row:
    """The first row that is as wide as the table, unless the named fields or an empty row point to a later one."""
    if options.header_line:
        return rows[0]
    body = rows[len(rows) // 2 :]
    uses = Counter(at for row in body for at in _filled(row))
    usual = {at for at, count in uses.items() if 2 * count > len(body)}
    wide = [row for row in rows if len(_filled(row)) >= len(usual) or _filled(row) == usual - {0} != set()]
    if len(usual) > 1 and len(wide) > 1 and _is_data(wide[0]):  # perhaps a header that lacks a name
        wide = [row for row in rows if row is wide[0] or (len(_filled(row)) > 1 and not _is_data(row))][:1] + wide[1:]
    if named := next((row for row in wide if _has_named_fields(row, options)), None):
        return named
    for before, row, after in zip(rows, rows[1:], rows[2:], strict=False):
        if row.line > before.end + 1 and not _is_data(row) and _filled(row) >= usual and _is_data(after):
            above = [each for each in wide if each.line < row.line]
            if len(usual) <= 2 and not (above and _is_table(above)):
                return row
    if len(usual) <= 1 and len(_filled(rows[0])) == 1:  # a title above a table that is mostly empty
        return next((row for row in takewhile(lambda row: not _is_data(row), rows) if len(_filled(row)) > 1), rows[0])
    return (wide or rows)[0]


def _is_table(rows: list[Row]) -> bool:
    """Whether rows are more than a list of an instrument's settings."""
    return len(rows) > 1 and all(_is_data(row) for row in rows[1:]) and not _is_data(rows[0])


def _fit(rows: list[Row], header: Row) -> tuple[bool, bool, float]:
    """How well a delimiter fits: the header has several names, and the rows are as long."""
    table = [row for row in rows if row.line >= header.line]
    width = max(_filled(header)) + 1
    fitting = sum(max(_filled(row)) < width <= len(row.cells) for row in table)
    is_table = (
        width > 1 and (len(table) > 1 or len(rows) == 1) and 2 * sum(len(row.cells) > 1 for row in rows) >= len(table)
    )
    return is_table, not _is_data(header), fitting / len(table)


def _is_one_column(lines: Sequence[str], rows: list[Row], header: Row) -> bool:
    """Whether it is a name above numbers with decimal commas."""
    return (
        header is not rows[0]
        and not _is_data(rows[0])
        and all(kind_of(lines[row.line - 1].strip()) is not Kind.WORD for row in rows[1:])
    )


def _with_names(header: Row, rows: list[Row]) -> Row:
    """The header with a name for a data frame's index, which has none."""
    names = list(header.cells)
    if not names[0] and any(row.cells[0] for row in rows if row.line > header.line):
        names[0] = INDEX
    for name, count in Counter(filter(None, names)).items():
        if count > 1:
            raise BadInput(header.line, f"{count} columns are called {shown(name)}; give them different names")
    return header._replace(cells=names)
