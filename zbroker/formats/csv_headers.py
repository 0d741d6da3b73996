"""Recognises the header of a second table below the first one in a CSV file. Pure.

Such a row must end the load. If it were skipped as a bad row, the rows below it would get the first table's names.
But a bad row of data must not pass for a header, so it takes two signs: a name of the first header, an empty line
above the row, or a word in a column of numbers or times. And the rows below it must fit it.

For example, below a table with the header `time,temp`, the row `time,pressure` has two signs: the name `time`, and
words in columns of times and numbers. The row `10:05,ERR` is only a bad row. A repetition of the first header, as in
files that were joined, is not a second header.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from itertools import pairwise, takewhile

from zbroker.formats.cells import MISSING
from zbroker.formats.csv_sample import NO_READING, Row, is_data, is_value
from zbroker.formats.rows import BadInput, folded, shown

ROWS_BELOW = 3
"""The rows below a header among which its data begins. Units or a ruler may come first."""

_ISO_TIME = re.compile(r"\d{4}-\d\d-\d\dT")
_NO_NAME = re.compile(r"missing|unknown|invalid|pending|tbd|n\.? ?[ad]\.?|no data|(over|under) ?(range|flow)?|[<>].*")
"""Further words that stand in the place of a number."""


class SecondHeaders:
    """What the first lines of a file say about later headers.

    Args:
        header: the columns' names, which `--columns` may have put in the place of the file's own.
        rows: the file's first rows, from its first line on.
        start: the line after which the data begins.
        doubts: the lines below the header that seem to belong to it.
    """

    def __init__(self, header: Row, rows: list[Row], start: int, doubts: Collection[int]) -> None:
        names = header.cells
        saved = next((row.cells for row in rows if row.line == header.line), names)
        body = [row for row in rows if row.line > start]
        self._header = [folded(cell) for cell in saved]
        self._width = len(_folded(names))
        self._names = {folded(name) for name in (*names, *saved) if name and not is_value(name)}
        self._has_values_as_names = _is_data(saved)
        # Joined files repeat their headers, units and titles.
        units = [row for row in rows if header.line < row.line <= start]
        units += [row for row in body if row.line in doubts and not self._begins_like_first(row.cells)]
        units += [row for row in body[:1] if row.line == start + 1 and not self._has_name(row.cells)]
        self._own = {_spelling(cells) for cells in (names, saved, *(row.cells for row in units))}
        # A row above two rows of data is no title, but the header of an earlier table.
        self._labels = {
            _folded(row.cells)[0]
            for at, row in enumerate(rows)
            if row.line < header.line and sum(_is_data(one.cells) for one in rows[at + 1 : at + 3]) < 2
        }
        self._texts = {one for row in body if _is_data(row.cells) for one in _words(row.cells)}
        first_run = list(takewhile(lambda row: _is_data(row.cells), body))
        self._mostly_values = {at for at in range(len(names)) if _has_mostly_values(body, at)}
        self._values = self._mostly_values | {
            at for at in range(len(names)) if len(first_run) > 1 and _has_mostly_values(first_run, at)
        }
        self._kept_as_text: Collection[int] = ()
        self._is_spaced = len(body) > 1 and all(row.line > above.end + 1 for above, row in pairwise(rows))

    def keep_as_text(self, places: Collection[int]) -> None:
        """Takes note of the columns in which the user expects words."""
        self._kept_as_text = places

    def may_be_among(self, columns: Sequence[Sequence[str]]) -> bool:
        """Returns whether a block without empty rows may have a header. This is quick for ordinary rows."""
        for at in self._values:
            # Numbers and times begin with a sign or a digit, and so sort before all letters.
            if at < len(columns) and min(columns[at]) >= "+" and max(columns[at]) < ":":
                return self._has_values_as_names and self._has_name(columns[0])
        if self._values and (at := min(self._values)) < len(columns):
            suspects = (row for row, cell in enumerate(columns[at]) if not cell[:1].isdigit())
            return any(self._has_signs([cells[row] for cells in columns], follows_gap=False) for row in suspects)
        return sum(map(self._has_name, columns)) > 1

    def is_like_header(self, cells: Sequence[str], *, follows_gap: bool) -> bool:
        """Returns whether a row is another table's header, provided that `refuse` finds a row of it below."""
        return self._has_signs(cells, follows_gap=follows_gap) and _spelling(cells) not in self._own

    def refuse(self, line: int, cells: Sequence[str], below: Sequence[Sequence[str]]) -> bool:
        """Raises `BadInput` for a row that `is_like_header`, unless it begins no table.

        Args:
            below: the next `ROWS_BELOW` rows, as far as they have arrived.

        Returns:
            Whether that is certain, even if more rows arrive.
        """
        shared = len(self._names.intersection(_folded(cells)))
        if shared < 2:
            for row in below:
                is_wider = len(_spelling(row)) > len(_spelling(cells))
                is_joined = _spelling(row) in self._own or _folded(row)[0] in self._labels
                if not shared and (is_wider or is_joined):
                    return True
                if shared or _is_data(row):
                    break
            else:
                return len(below) >= ROWS_BELOW
        raise BadInput(
            line,
            f"a second header begins here, with other columns: {shown(', '.join(filter(None, cells)))}; save "
            "each table as a file of its own. If the line is no header, delete it, or keep its words with --text-field",
        )

    def _has_name(self, cells: Iterable[str]) -> bool:
        return not self._names.isdisjoint(map(str.casefold, cells))

    def _begins_like_first(self, cells: Sequence[str]) -> bool:
        return self._has_name(cells[:1]) and folded(cells[0]) == self._header[0]

    def _has_signs(self, cells: Sequence[str], *, follows_gap: bool) -> bool:
        texts = _folded(cells)
        if len(set(texts)) < len(texts) or (len(texts) < 2 and self._width > 1):
            return False
        shared = len(self._names.intersection(texts))
        gap = follows_gap and not self._is_spaced
        is_title = not texts or texts[0] in self._labels
        if _is_data(cells):  # years as names, for example
            return not is_title and self._begins_like_first(cells) and (gap or self._has_values_as_names)
        if shared > 1:
            return True
        if (is_title and not shared) or not self._texts.isdisjoint(_words(cells)):
            return False
        words = {at for at in self._values if at < len(cells) and _is_name(cells[at])}
        words = {at for at in words if at not in self._kept_as_text or self._has_name([cells[at]])}
        if shared:
            is_in_place = any(cell and folded(cell) == name for cell, name in zip(cells, self._header, strict=False))
            return bool(words) or (gap and is_in_place)
        return len(words & self._mostly_values) + (gap and len(texts) > 1) > 1


def _folded(cells: Sequence[str]) -> list[str]:
    return [folded(cell) for cell in cells if cell]


def _spelling(cells: Sequence[str]) -> tuple[str, ...]:
    """Returns a row without its empty last cells, its case, and the byte order mark of a joined file."""
    end = max((at + 1 for at, cell in enumerate(cells) if cell), default=0)
    return tuple(folded(cell.lstrip("\ufeff").strip('"')) for cell in cells[:end])


def _words(cells: Sequence[str]) -> set[tuple[int, str]]:
    """Returns the cells that could be names, with their columns. Data recurs in its column, and a name does not."""
    return {(at, cell) for at, cell in enumerate(cells) if _is_name(cell) and not is_value(cell)}


def _is_data(cells: Sequence[str]) -> bool:
    return is_data(Row(0, 0, list(cells))) or any(map(_ISO_TIME.match, cells))


def _is_name(cell: str) -> bool:
    return cell.lower() not in MISSING and not NO_READING.fullmatch(cell) and not _NO_NAME.fullmatch(cell.lower())


def _has_mostly_values(rows: list[Row], at: int) -> bool:
    cells = [row.cells[at] for row in rows if at < len(row.cells) and row.cells[at].lower() not in MISSING]
    return 2 * sum(is_value(cell) or bool(_ISO_TIME.match(cell)) for cell in cells) > len(cells)
