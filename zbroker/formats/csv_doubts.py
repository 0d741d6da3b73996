"""Notices when the first rows of a CSV file can be read in two ways, so that the user is asked. Pure.

`csv_layout` guesses the delimiter and the header, and a wrong guess would silently store wrong records. For example, in
a column with the cells `temp`, `°C`, `21.5` and `21.7`, the second cell may be a unit, the real name, or data. If a
guess is probably wrong, the input or the doubtful rows are refused. If it may as well be right, the user gets a note.
Both name the options that settle the question.

A *value* here is a cell that is a number, digits or a time, and a *word* is any other cell that is not missing. The
*body* is the rows below the header.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise, takewhile

from zbroker.formats.cells import MISSING, NUMBERS, Kind, kind_of
from zbroker.formats.csv_sample import Row, filled, is_data, is_time, is_value, recurs
from zbroker.formats.rows import BadInput, ReadOptions, folded, shown

_WORD = re.compile(r'"[^"]*"|[^ \n]+')
_BEGINS_WITH_DIGIT = re.compile(r"[-+]?[0-9]")
_DAY = re.compile(r"\d{1,4}[-/.]\d\d?[-/.]\d{1,4}")
_TIME_OF_DAY = re.compile(r"\d\d?:\d\d[\d:.,]*( ?[AP]M)?", re.IGNORECASE)
_TIME_NAME = re.compile("(?<![a-z])(time|date|zeit|uhrzeit|datum|hh|yy)", re.IGNORECASE)


def refuse_spaces(lines: Sequence[str], rows: list[Row]) -> None:
    """Raises `BadInput` if what seems to be one column is a table of values with spaces between them."""
    words = [_WORD.findall(lines[row.line - 1]) for row in rows]
    start = max(1, len(words) // 2)
    while start < len(words) and not any(map(is_value, words[start])):  # a long title above a short table
        start += 1
    body = words[start:]
    width = min(map(len, body), default=0)
    if width < 2:
        return
    has_only_values = all(is_value(word) or word.lower() in MISSING for row in body for word in row)
    has_codes = any(kind_of(word) is Kind.CODE for word in body[0])  # such as a telephone number
    has_numbers = any(kind_of(word) in NUMBERS for word in body[0])
    is_header_as_wide = any(len(row) >= width for row in words[:start] if row is words[0] or not is_value(row[0]))
    if has_only_values and has_numbers and is_header_as_wide and not has_codes:
        raise BadInput(
            rows[start].line,
            f"found {shown(' '.join(body[0]))}, which may be several cells; give --delimiter space, or --delimiter ';' "
            "if it is one cell",
        )


def rows_in_doubt(header: Row, body: list[Row], options: ReadOptions) -> dict[int, str]:
    """Returns the first rows if they have words above a column of values, each with the question to the user.

    They may be an instrument's settings and the real header, or units.
    """
    texts = set(map(folded, options.text_fields))
    columns = {at: _words_and_values(body, at) for at, name in enumerate(header.cells) if name}
    is_in_all_columns = len(columns) > 1 and all(words and values for words, values in columns.values())
    for at, (words, values) in columns.items():
        name = header.cells[at]
        if folded(name) in texts or not words or not values or is_data(words[-1]):
            continue
        names = words[-1]
        # A column of text may well have words and then some numbers, or a word and then dates.
        are_numbers = all(kind_of(cell) in NUMBERS for cell in values)
        are_readings = are_numbers and (is_in_all_columns or len(values) > len(words))
        has_name_of_times = not options.header_line and _TIME_NAME.search(names.cells[at])
        are_times = has_name_of_times and 2 * sum(map(is_time, values)) > len(values)
        if not (are_readings or are_times) or recurs(names, body):
            continue
        last = max([names, *takewhile(lambda row: not is_data(row), body)])
        lines = [row.line for row in body if row.line <= last.line]
        question = (
            f"{name!r} has {shown(names.cells[at])} above its values; give --header-line {names.line} if that is the "
            f"column's name, --skip-rows {len(lines) + (options.skip_rows or 0)} if it is a unit, or --text-field "
            f"{name!r} if it is data"
        )
        return dict.fromkeys(lines, question)
    return {}


def advice_on_units(body: list[Row], skip_rows: int) -> dict[int, str]:
    """Returns advice for the first row's line, if a cell there lacks the digit with which the last row's cell begins.

    The advice refuses nothing by itself. It only adds to the cause for which that row is refused.
    """
    if not body:
        return {}
    pairs = zip(body[0].cells, body[-1].cells, strict=False)
    if not any(_BEGINS_WITH_DIGIT.match(below) and not _BEGINS_WITH_DIGIT.match(cell) for cell, below in pairs):
        return {}
    return {body[0].line: f". If this row has units, --skip-rows {skip_rows + 1} leaves it out"}


def is_above_values(header: Row, body: list[Row]) -> bool:
    """Returns whether a column has only values below the header, which shows that it is the header."""
    for at in filled(header):
        words, rest = _words_and_values(body, at)
        if rest and not words and all(map(is_value, rest)):
            return True
        if not rest and words and all(kind_of(row.cells[at]) is Kind.BOOLEAN for row in words):
            return True
    return False


def is_above_numbers(header: Row, body: list[Row]) -> bool:
    """Returns whether a column has mostly numbers from its start. A word among them, like `ERR`, gets its own error."""
    columns = (_words_and_values(body, at) for at in filled(header))
    return any(not words and 2 * sum(kind_of(cell) in NUMBERS for cell in rest) > len(rest) for words, rest in columns)


def note_time_of_day(header: Row, body: list[Row], options: ReadOptions) -> list[str]:
    """Returns a note if the only time field has dates without times, and the next column has times of day."""
    if len(options.time_fields) != 1:
        return []
    for at, (name, following) in enumerate(pairwise(header.cells)):
        if folded(name) != folded(options.time_fields[0]):
            continue
        pairs = [row.cells[at : at + 2] for row in body if {at, at + 1} <= filled(row)]
        if pairs and all(_DAY.fullmatch(day) and _TIME_OF_DAY.fullmatch(time) for day, time in pairs):
            note = (
                f"{shown(name)} has only dates, so every timestamp is at midnight; to add the times of day in "
                f"{shown(following)}, give --time-field a second time, with that name"
            )
            return [note]
    return []


def _words_and_values(body: list[Row], at: int) -> tuple[list[Row], list[str]]:
    """Returns the rows that have words in column `at` above its first value, and its cells from that value on."""
    rows = [row for row in body if at < len(row.cells) and row.cells[at].lower() not in MISSING]
    words = list(takewhile(lambda row: not is_value(row.cells[at]), rows))
    return words, [row.cells[at] for row in rows[len(words) :]]
