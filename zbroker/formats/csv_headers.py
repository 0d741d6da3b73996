"""Recognises the header of a second table below the first one in a CSV file. Pure.

Such a row must end the load. If it were skipped as a bad row, the rows below it would get the first table's names.
But a bad row of data must not pass for a header, so it takes two signs: a name of the first header, an empty line
above the row, or a word in a column of numbers or times.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from itertools import pairwise, takewhile

from zbroker.formats.cells import MISSING
from zbroker.formats.csv_sample import NO_READING, Row, is_data, is_value
from zbroker.formats.rows import BadInput, folded, shown

_ISO_TIME = re.compile(r"\d{4}-\d\d-\d\dT")


class SecondHeaders:
    """What the first lines of a file say about later headers.

    Args:
        header: the columns' names, which `--columns` may have put in the place of the file's own.
        rows: the file's first rows, from its first line on.
        start: the line after which the data begins.
    """

    def __init__(self, header: Row, rows: list[Row], start: int) -> None:
        names = header.cells
        saved = next((row.cells for row in rows if row.line == header.line), names)
        self._own = [_trimmed(names), _trimmed(saved)]
        self._width = len(_folded(names))
        self._names = {folded(name) for name in (*names, *saved) if name and not is_value(name)}
        self._has_values_as_names = _is_data(saved)
        body = [row for row in rows if row.line > start]
        # Joined files repeat their titles and units. A row above two rows of data is the header of an earlier table.
        self._labels = {
            _folded(row.cells)[0]
            for at, row in enumerate(rows)
            if row.line <= start
            and (row.line > header.line or sum(_is_data(one.cells) for one in rows[at + 1 : at + 3]) < 2)
        }
        first_run = list(takewhile(lambda row: _is_data(row.cells), body))
        self._mostly_values = {at for at in range(len(names)) if _has_mostly_values(body, at)}
        self._values = self._mostly_values | {
            at for at in range(len(names)) if len(first_run) > 1 and _has_mostly_values(first_run, at)
        }
        self._is_spaced = len(body) > 1 and all(row.line > above.end + 1 for above, row in pairwise(rows))

    def keep_as_text(self, places: Collection[int]) -> None:
        """Takes note of the columns in which the user expects words."""
        self._mostly_values -= set(places)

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
        return _trimmed(cells) not in self._own and self._has_signs(cells, follows_gap=follows_gap)

    def refuse(self, line: int, cells: Sequence[str], below: Sequence[str]) -> None:
        """Raises `BadInput` for a row that `is_like_header`, unless it begins no table.

        Args:
            below: the next row; empty at the end of the input.
        """
        shared = len(self._names.intersection(_folded(cells)))
        if shared > 1 or (below and _trimmed(below) not in self._own and (shared or _is_data(below))):
            raise BadInput(
                line,
                f"a second header begins here, with other columns: {shown(', '.join(filter(None, cells)))}; save "
                "each table as a file of its own. If the line is no header, delete it",
            )

    def _has_name(self, cells: Iterable[str]) -> bool:
        return not self._names.isdisjoint(map(str.casefold, cells))

    def _has_signs(self, cells: Sequence[str], *, follows_gap: bool) -> bool:
        texts = _folded(cells)
        if len(set(texts)) < len(texts) or (len(texts) < 2 and self._width > 1):
            return False
        shared = len(self._names.intersection(texts))
        gap = follows_gap and not self._is_spaced
        if _is_data(cells):  # years as names, for example
            return shared > 0 and (gap or self._has_values_as_names)
        if shared:
            return shared > 1 or gap or bool(self._values)
        if not texts or texts[0] in self._labels:
            return False
        words = sum(_is_name(cells[at]) for at in self._mostly_values if at < len(cells))
        return words + (gap and len(texts) > 1) > 1


def _folded(cells: Sequence[str]) -> list[str]:
    return [folded(cell) for cell in cells if cell]


def _trimmed(cells: Sequence[str]) -> list[str]:
    return list(cells[: max((at + 1 for at, cell in enumerate(cells) if cell), default=0)])


def _is_data(cells: Sequence[str]) -> bool:
    return is_data(Row(0, 0, list(cells))) or any(map(_ISO_TIME.match, cells))


def _is_name(cell: str) -> bool:
    return cell.lower() not in MISSING and not NO_READING.fullmatch(cell)


def _has_mostly_values(rows: list[Row], at: int) -> bool:
    cells = [row.cells[at] for row in rows if at < len(row.cells) and row.cells[at].lower() not in MISSING]
    return 2 * sum(is_value(cell) or bool(_ISO_TIME.match(cell)) for cell in cells) > len(cells)
