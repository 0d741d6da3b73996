"""Finds the delimiter and the header in the first lines of a CSV file. Pure.

Files from spreadsheets and instruments often have a title or settings above the header, and units below it. Unless
options say otherwise, the lines are split with each of `DELIMITERS`. For each, the header is as a rule the first row
that is as wide as the table. The delimiter wins with which that header has several names, looks like no data, and fits
most rows. In this file, that is `;` with the header in line 2:

    Oven 3, May
    time;celsius
    10:00;81,5
    10:01;82,0

Excel's line `sep=;`, the TOA5 files of data loggers and R's row names are recognized too. A wrong guess would silently
give wrong records, so a doubtful one is refused or gets a note that names the option to use.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise, takewhile
from typing import NamedTuple

from zbroker.formats.cells import NUMBERS, Kind, kind_of
from zbroker.formats.csv_doubts import (
    advice_on_units,
    is_above_numbers,
    is_above_values,
    note_time_of_day,
    refuse_spaces,
    rows_in_doubt,
)
from zbroker.formats.csv_headers import SecondHeaders
from zbroker.formats.csv_sample import NO_READING, Row, filled, is_data, is_time, is_value, read_rows, recurs
from zbroker.formats.rows import BadInput, ReadOptions, folded, shown

DELIMITERS = "\t;|,"
"""Where two fit equally well, the earlier wins: a comma is the likeliest to be part of a cell."""
SAMPLE_LINES = 500
INDEX = "index"
"""The name of a first column that has none."""

_STATED = re.compile(r'"?sep=(.)"?[\t;,]*\n?', re.IGNORECASE)
_TOA5 = re.compile(r'"?TOA5"?[,;\t]')
"""The first cell of a Campbell Scientific logger's file. Names follow in the next row, and then units and methods."""
_TOA5_DATA = re.compile(r'"?[-0-9]')
_JSON = re.compile(r'\s*(\[\s*)?\{\s*"')


class Layout(NamedTuple):
    """How a file is read.

    Attributes:
        header: a name for each column; an empty one where there is no column. Without a header, its line is 0.
        notes: the messages that tell the user what was assumed about the layout.
        skip_rows: how many rows below the header are left out.
        doubts: the lines below the header that seem to be no data, each with the question to the user.
        advice: by line, what is added to the problem of a row that may have units.
        is_provisional: whether the first row of data may be still to come.
        second_headers: recognises the header of another table further down.
    """

    delimiter: str
    header: Row
    notes: list[str]
    skip_rows: int
    doubts: dict[int, str]
    advice: dict[int, str]
    is_provisional: bool
    second_headers: SecondHeaders


def find_layout(lines: Sequence[str], options: ReadOptions) -> Layout | None:
    """Returns how to read a file, or None if it has no text.

    Raises:
        BadInput: no line is a header, or the delimiter is in doubt.
    """
    lines = list(lines[: (options.header_line or 0) + SAMPLE_LINES])
    if _JSON.match("".join(lines[:3])):
        raise BadInput(1, "the input looks like JSON; use --jsonl")
    stated = _STATED.fullmatch(lines[0]) if lines else None
    if stated:
        options = replace(options, delimiter=options.delimiter or stated[1])
        lines[0] = "\n"
    if lines and _TOA5.match(lines[0]):
        if not any(map(str.strip, lines[1:])):
            return None
        options = _for_toa5(lines, options)
    if (with_row_names := _for_row_names(lines, options)) is not None:
        layout = find_layout(lines, with_row_names)
        note = f"the header has no name for the first column, as with R's row names; it is called {INDEX!r}"
        return layout and layout._replace(notes=[note, *layout.notes])
    tables = {each: read_rows(lines, each, options.header_line or 1) for each in options.delimiter or DELIMITERS}
    if not all(tables.values()):
        if options.header_line:
            raise BadInput(options.header_line, "there is no header from here on; check --header-line")
        return None
    if options.columns:
        delimiter, header = _stated_header(tables, options.columns, has_header=bool(options.header_line))
    else:
        delimiter, header = _detected_header(lines, tables, options)
    if stated and not header.end:
        header = header._replace(end=1)
    rows = read_rows(lines, delimiter, options.header_line or 1)
    skip_rows = options.skip_rows or 0
    start, _ = skip(lines, header.end, skip_rows, delimiter)
    body = [row for row in rows if row.line > start]
    if delimiter == " " and not options.columns:
        header = _spaced_header(header, body)
    header = _with_names(header, rows)
    doubts = rows_in_doubt(header, body, options)
    notes = _notes(header, rows, start)
    if body and not notes and not doubts:
        notes = _notes_on_guesses(header, body, options)
    notes += note_time_of_day(header, body, options)
    advice = {} if doubts else advice_on_units(body, skip_rows)
    is_provisional = _may_precede_table(header, body, options)
    second_headers = SecondHeaders(header, read_rows(lines, delimiter, 1), start, doubts)
    return Layout(delimiter, header, notes, skip_rows, doubts, advice, is_provisional, second_headers)


def _for_toa5(lines: list[str], options: ReadOptions) -> ReadOptions:
    """Returns the options that a TOA5 file implies. Its rows of units and methods may have been deleted."""
    below = [line for line in lines[1:] if line.strip()][:3]
    not_data = list(takewhile(lambda line: not _TOA5_DATA.match(line), below))
    if not not_data or options.header_line not in (None, 2):
        return options
    if options.skip_rows is None:
        options = replace(options, skip_rows=len(not_data) - 1)
    return replace(options, header_line=2)


def _for_row_names(lines: list[str], options: ReadOptions) -> ReadOptions | None:
    """Returns the options for a table of R's `write.table`, or None if the table may be something else.

    R quotes all names. Each row has one cell more than the header, and begins with a name that no other row has.
    """
    first = options.header_line or 1
    if options.columns or len(lines) <= first or not lines[first - 1].startswith('"'):
        return None
    for delimiter in options.delimiter or DELIMITERS + " ":
        header, *body = read_rows(lines, delimiter, first) or [Row(0, 0, [])]
        is_quoted = lines[first - 1].strip() == delimiter.join(f'"{name}"' for name in header.cells)
        if not (body and is_quoted and all(header.cells)):
            continue
        whole = body if len(lines) < SAMPLE_LINES else body[:-1]  # the sample may end within a row
        are_wider = all(len(row.cells) == len(header.cells) + 1 for row in whole) and any(
            row.cells[-1] for row in whole
        )
        names = [row.cells[0] for row in whole]
        are_names = len(set(names)) == len(names) and not any(map(is_time, names))
        if are_wider and are_names and all(_begins_with_row_name(lines[row.line - 1], row) for row in whole):
            return replace(options, delimiter=delimiter, header_line=first, columns=(INDEX, *header.cells))
    return None


def _begins_with_row_name(line: str, row: Row) -> bool:
    """Returns whether the first cell is quoted as R does it. Other programs quote all cells, even numbers."""
    has_quoted_number = any(kind_of(cell) in NUMBERS and f'"{cell}"' in line[1:] for cell in row.cells[1:])
    return line.startswith('"') and not has_quoted_number


def _notes_on_guesses(header: Row, body: list[Row], options: ReadOptions) -> list[str]:
    """Returns a note if nothing in the rows confirms the delimiter or the header."""
    if not options.delimiter and len(header.cells) == 1 and all(" " in row.cells[0] for row in (header, *body)):
        return [f"the table has only the column {shown(header.cells[0])}; --delimiter space splits it"]
    if options.header_line or options.columns or _has_named_fields(header, options):
        return []
    if is_above_values(header, body) or is_above_numbers(header, body):
        return []
    note = (
        f"line {header.line} is used as the header, although no column below it has only numbers or times; give "
        "--header-line to confirm or change that, --skip-rows for units, or --columns if there is no header"
    )
    return [note]


def _may_precede_table(header: Row, body: list[Row], options: ReadOptions) -> bool:
    """Returns whether the lines may be only a title and a header, with the first row of data still to come."""
    if not body:
        return True
    if len(header.cells) > 1 or options.delimiter or options.header_line or options.columns:
        return False
    with_delimiter = [row for row in body if any(mark in row.cells[0] for mark in DELIMITERS)]
    return with_delimiter == body[-1:] and not is_data(body[-1])


def _notes(header: Row, rows: list[Row], start: int) -> list[str]:
    """Returns notes on the rows that are left out. The data begins after line `start`."""
    notes = []
    if rows and rows[0].line < header.line:
        notes.append(f"the header is in line {header.line}, and what is above it is left out; see --header-line")
    skipped = [row.line for row in rows if header.line < row.line <= start and is_data(row)]
    if skipped and header.line:
        notes.append(f"--skip-rows counts from below the header, and leaves out the values of line {skipped[0]}")
    return notes


def skip(lines: Sequence[str], start: int, count: int, delimiter: str) -> tuple[int, int]:
    """Returns the index after `count` rows from `lines[start]` on, and how many of them the lines do not have.

    A blank line is no row, but a row of empty cells is.
    """
    reader = csv.reader(lines[start:] if count else (), delimiter=delimiter, skipinitialspace=True)
    while count and (cells := next(reader, None)) is not None:
        if cells:
            count -= 1
    return start + reader.line_num, count


def _stated_header(tables: dict[str, list[Row]], names: Sequence[str], *, has_header: bool) -> tuple[str, Row]:
    """Returns the delimiter that gives a cell for each of the names, and the header with those names."""

    def fit(delimiter: str) -> tuple[int, int]:
        rows = tables[delimiter]
        return sum(max(filled(row)) < len(names) <= len(row.cells) for row in rows), sum(len(row.cells) for row in rows)

    delimiter = max(tables, key=fit)
    replaced = tables[delimiter][0] if has_header else Row(0, 0, [])
    return delimiter, replaced._replace(cells=list(names))


def _detected_header(lines: Sequence[str], tables: dict[str, list[Row]], options: ReadOptions) -> tuple[str, Row]:
    """Returns the delimiter that fits best, and its header."""
    headers = {delimiter: _find_header(rows, options) for delimiter, rows in tables.items()}
    data_lines = {line for each, rows in tables.items() for line in _data_lines(rows, headers[each])}
    candidates = [each for each in tables if headers[each].line not in data_lines]
    delimiter = max(candidates, key=lambda each: _fit(tables[each], headers[each]))
    rows = tables[delimiter]
    header = headers[delimiter]
    is_stated = options.header_line or _has_named_fields(header, options)
    lacks_names = not is_stated and (is_data(header) or recurs(header, rows) == filled(header))
    if not options.delimiter and len(rows[0].cells) == 1 and (lacks_names or len(header.cells) == 1):
        refuse_spaces(lines, rows)
    if not lacks_names:
        return delimiter, header
    if _is_one_column(lines, rows, header):
        return ";", rows[0]
    raise BadInput(
        header.line,
        f"found {shown(delimiter.join(header.cells))}, expected the columns' names; name them with --columns, or give "
        "the number of their line with --header-line",
    )


def _spaced_header(header: Row, body: list[Row]) -> Row:
    """Returns the header of a table with spaces, without the # that NumPy and gnuplot begin it with."""
    width = max((len(row.cells) for row in body), default=len(header.cells))
    if header.cells[0] == "#" and (not body or len(header.cells) > width):
        header = header._replace(cells=header.cells[1:] or [""])
    if max(filled(header), default=width) >= width:
        raise BadInput(
            header.line,
            f"the header has more words than the rows have cells; give --header-line {header.line}, and {width} names "
            "with --columns",
        )
    return header


def _has_named_fields(row: Row, options: ReadOptions) -> bool:
    named = {folded(name) for name in (*options.key_names, *options.time_fields)}
    return bool(named) and named <= set(map(folded, row.cells))


def _find_header(rows: list[Row], options: ReadOptions) -> Row:
    """The first row that is as wide as the table, unless the named fields or an empty row point to a later one."""
    if options.header_line:
        return rows[0]
    body = rows[len(rows) // 2 :]
    uses = Counter(at for row in body for at in filled(row))
    usual = {at for at, count in uses.items() if 2 * count > len(body)}
    wide = [row for row in rows if len(filled(row)) >= len(usual) or filled(row) == usual - {0} != set()]
    if len(usual) > 1 and len(wide) > 1 and is_data(wide[0]):  # perhaps a header that lacks a name
        wide = [row for row in rows if row is wide[0] or (len(filled(row)) > 1 and not is_data(row))][:1] + wide[1:]
    if named := next((row for row in wide if _has_named_fields(row, options)), None):
        return named
    if len(usual) <= 2 and not options.skip_rows and (found := _after_empty_row(rows, wide, usual)):
        return found
    if len(usual) <= 1 and len(filled(rows[0])) == 1:  # a title above a table that is mostly empty
        return next((row for row in takewhile(lambda row: not is_data(row), rows) if len(filled(row)) > 1), rows[0])
    return _with_unnamed_column(rows, wide[0]) if wide else rows[0]


def _with_unnamed_column(rows: list[Row], full: Row) -> Row:
    """Returns the row above the first full row if that may be a header which lacks names, and else the full row.

    In a table of text, nothing shows that the full row has names. Taking it for the header could lose a record.
    """
    at = rows.index(full)
    if at == 0 or is_data(full):
        return full
    has_failed_reading = any(cell.isalpha() and NO_READING.fullmatch(cell) for cell in full.cells)
    lacks_one_name = len(filled(rows[at - 1])) == len(full.cells) - 1 > 1
    if is_above_values(full, rows[at + 1 :]) and not (has_failed_reading and lacks_one_name):
        return full
    header = full
    below = rows[at + 1 :]
    is_mostly_text = 2 * sum(map(is_data, below)) < len(below)
    resembles_data = is_mostly_text or bool(recurs(full, rows[at:]))
    for above in reversed(rows[:at]):
        is_title = len(above.cells) < len(full.cells) or (filled(above) == {0} and len(above.cells) > 2)
        may_be_names = not is_title or (resembles_data and header is full and len(above.cells) > 1)
        if not may_be_names or is_data(above) or above.end + 1 < header.line:
            break
        header = above
    return header


def _after_empty_row(rows: list[Row], wide: list[Row], usual: set[int]) -> Row | None:
    """Returns the names that stand between an empty row and the data, below settings as wide as the table."""
    gaps = [row.line - before.end for before, row in pairwise(rows)]
    usual_gap = min(gaps, default=1)  # 2 if each line ends with CR CR LF
    for gap, row, after in zip(gaps, rows[1:], rows[2:], strict=False):
        if gap <= usual_gap or is_data(row) or not filled(row) >= usual or not is_data(after):
            continue
        if any(map(NO_READING.fullmatch, row.cells)) and not all(map(is_value, after.cells)):
            continue
        if not _is_table([each for each in wide if each.line < row.line]) and not recurs(row, rows):
            return row
    return None


def _is_table(rows: list[Row]) -> bool:
    """Whether rows are more than a list of an instrument's settings."""
    return len(rows) > 1 and all(is_data(row) for row in rows[1:]) and not is_data(rows[0])


def _fit(rows: list[Row], header: Row) -> tuple[bool, bool, float]:
    """How well a delimiter fits: the header has several names, and the rows are as long."""
    table = [row for row in rows if row.line >= header.line]
    width = max(filled(header)) + 1
    fitting = sum(max(filled(row)) < width <= len(row.cells) for row in table)
    has_columns = width > 1 or all(len(row.cells) == len(header.cells) > 1 for row in table)
    is_table = (
        has_columns and (len(table) > 1 or len(rows) == 1) and 2 * sum(len(row.cells) > 1 for row in rows) >= len(table)
    )
    return is_table, not is_data(header), fitting / len(table)


def _data_lines(rows: list[Row], header: Row) -> list[int]:
    """Returns the lines that fill a header's columns with several values. No other delimiter finds names there."""
    if is_data(header):
        return []
    whole = [row for row in rows if row.line > header.line and len(row.cells) == len(header.cells)]
    return [row.line for row in whole if sum(map(is_value, row.cells)) > 1]


def _is_one_column(lines: Sequence[str], rows: list[Row], header: Row) -> bool:
    """Whether it is a name above numbers with decimal commas."""
    return (
        header is not rows[0]
        and not is_data(rows[0])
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
