"""Reads a CSV file for `zbroker produce --csv`, and turns each row into a record with a JSON object. Pure.

`csv_layout` finds the delimiter and the header, and `columns` decides each column's type. A file can be read twice:
`check` first sees all cells and finds the bad rows, before anything is sent, and `read` then makes the records. A pipe
can be read only once, so a column gets its type from the first rows in which it has values.

The text arrives in chunks of any size, and is converted in *blocks* of rows, a column at a time. A block of regular
rows takes a fast path, and any other is parsed row by row. A bad row becomes a *problem*, a message under its line
number, and the caller decides whether to stop or to skip it. `BadInput` ends the whole reading.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from zbroker.base.text import quote_word
from zbroker.formats import columns
from zbroker.formats.cells import Kind, data_kind_of, find_rulers
from zbroker.formats.columns import Column, unprotected
from zbroker.formats.csv_headers import ROWS_BELOW
from zbroker.formats.csv_layout import INDEX, SAMPLE_LINES, Layout, find_layout, skip
from zbroker.formats.csv_sample import read_rows
from zbroker.formats.key_templates import empty_field
from zbroker.formats.row_keys import whole_keys
from zbroker.formats.row_times import TimeReader
from zbroker.formats.rows import BadInput, Note, ReadOptions, Rows, find_field, shown
from zbroker.shared.schemas.fields import ColumnType, schema_fields

if TYPE_CHECKING:
    from _csv import Reader

SAMPLE_SIZE = 1 << 16
"""Characters in which the header is looked for, unless a pipe pauses before."""
BLOCK_ROWS = 500
"""Rows that are converted together. More would not stay in the processor's cache."""
OPEN_QUOTE_READS = 3
"""Reads of a pipe after which an open quote is a mistake, if the lines behind the quote all look like rows."""

_HOLDS: dict[ColumnType | None, type] = {
    "boolean": bool,
    "integer": float,
    "float": float,
    "text": str,
    "time": str,
    "date": str,
}
_RULER = (
    "found a ruler of dashes, expected a row of data; delete it, and any totals below it. --on-error skip leaves out "
    "only the ruler"
)
_OTHER_LINE_ENDS = "\v\f\x1c\x1d\x1e\x85\u2028\u2029"


class Block(NamedTuple):
    """Some rows, as a list of cells for each named column."""

    lines: Sequence[int]
    cells: list[list[str]]
    problems: dict[int, str]


class CsvReader:
    """Reads one input, once or several times.

    Args:
        limit: the most bytes of a record.

    Attributes:
        unfinished_line: with `may_grow`, the line of a last row whose quote is open, or 0.
        times: reads the rows' times.
    """

    def __init__(self, options: ReadOptions, limit: int, note: Note) -> None:
        self._options = options
        self._limit = limit
        self._note = note
        self.unfinished_line = 0
        self.times = TimeReader(options)
        self._layout: Layout | None = None
        self._columns: list[Column] = []
        self._key: list[int] = []
        self._time: list[int] = []
        self._follows_gap = False
        """Whether an empty line lies between the last row with several cells and the next line."""
        self._fields = schema_fields(options.schema)
        self._never_null = frozenset(name for name, field in self._fields.items() if not field.takes_null)
        csv.field_size_limit(max(limit, csv.field_size_limit()))

    def check(self, texts: Iterable[str]) -> Iterator[dict[int, str]]:
        """Learns the columns' types from the whole input, and yields the problems of rows and times."""
        rulers: dict[tuple[int, ...], int] = {}
        nulls: dict[int, int] = {}
        for block in self._blocks(texts, is_whole=True):
            self._observe(block)
            for line, dashed in find_rulers(block.cells, block.lines):
                if line > self._options.loaded_lines:
                    rulers.setdefault(dashed, line)
            keys = self._keys(block) if self._options.in_order or self._options.key_template else None
            nulls = self._first_nulls_in_keys(block) | nulls
            if self._time:
                self.times.check_all(self._time_texts(block), keys, block.lines, block.problems)
            yield self._with_advice(block.problems)
        self._decide()
        yield {line: empty_field(self._columns[at].name) for at, line in nulls.items() if not self._hold_text([at])}
        yield {line: _RULER for dashed, line in rulers.items() if not self._hold_text(dashed)}

    def refuse_misfits(self, after_line: int) -> None:
        """Raises `BadInput` if `check` has found cells that do not fit their columns. The error names each column."""
        found = []
        for column in self._columns:
            if problems := [one for one in column.problems().items() if one[0] > after_line]:
                found.append((*min(problems), column.name))
        if not found:
            return
        (line, problem, _), *others = sorted(found, key=itemgetter(0))
        if others:
            listed = ", ".join(f"{cause.partition('; ')[0]} (line {at})" for at, cause, _ in others)
            options = " ".join(f"--text-field {quote_word(name)}" for _, _, name in found)
            problem += f". Also, {listed}; to keep all these columns as text, add {options}"
        raise BadInput(line, self._with_advice({line: problem})[line])

    def column_types(self) -> str:
        """Returns a letter for each column's type so far."""
        return "".join(column.type_code for column in self._columns)

    def read(self, texts: Iterable[str], *, is_checked: bool) -> Iterator[Rows]:
        """The records. Without `check`, a column gets its type from the first block in which it has values."""
        for block in self._blocks(texts, is_whole=is_checked):
            if not is_checked:
                self._observe(block)
                self._decide()
            yield self._records(block)

    def _observe(self, block: Block) -> None:
        if block.lines:
            for column, cells in zip(self._columns, block.cells, strict=True):
                column.observe(cells, block.lines)

    def _decide(self) -> None:
        if self._layout:
            columns.decide(self._columns, self._layout.delimiter)

    def _hold_text(self, places: Iterable[int]) -> bool:
        """Returns whether these columns all hold text, in which dashes are a value like any other."""
        return all(self._columns[at].holds is str for at in places)

    def _with_advice(self, problems: dict[int, str]) -> dict[int, str]:
        advice = self._layout.advice if self._layout else {}
        return {line: problem + advice.get(line, "") for line, problem in problems.items()}

    def _keys(self, block: Block) -> Sequence[bytes | None] | None:
        """Returns the keys as the input spells them, for which the columns' types need not be known."""
        return self._options.keys_of([_key_cells(block.cells[at]) for at in self._key], block.lines, block.problems)

    def _first_nulls_in_keys(self, block: Block) -> dict[int, int]:
        """Returns, by column of the template, the first new line with a cell that is null unless the column is text."""
        found = {}
        for at in self._key if self._options.key_template else ():
            if nulls := {cell for cell in set(block.cells[at]) if cell and data_kind_of(cell) is Kind.MISSING}:
                lines = (line for line, cell in zip(block.lines, block.cells[at], strict=True) if cell in nulls)
                if first := next((line for line in lines if line > self._options.loaded_lines), 0):
                    found[at] = first
        return found

    def _time_texts(self, block: Block) -> list[str]:
        parts = [block.cells[at] for at in self._time]
        return parts[0] if len(parts) == 1 else list(map(" ".join, zip(*parts, strict=True)))

    def _records(self, block: Block) -> Rows:
        lines, problems = block.lines, block.problems
        if not lines:
            return Rows(problems=problems)
        for line, dashed in find_rulers(block.cells, lines):
            if not self._hold_text(dashed):
                problems.setdefault(line, _RULER)
        keys = self._keys(block) if self._options.in_order else None
        stamps = self.times.read_all(self._time_texts(block), keys, lines, problems) if self._time else None
        cells = [column.to_json(each, lines, problems) for column, each in zip(self._columns, block.cells, strict=True)]
        values = columns.to_objects([column.name for column in self._columns], cells)
        if self._never_null:
            values = [columns.without_nulls(value, self._never_null) for value in values]
        keys = self._options.keys_of([self._key_column(block, at, cells[at]) for at in self._key], lines, problems)
        return Rows(lines, values, keys, stamps, self._with_advice(problems))

    def _key_column(self, block: Block, at: int, as_json: columns.JsonCells) -> Sequence[bytes | None]:
        """Returns what a column adds to each row's key."""
        keys, fields = _key_cells(block.cells[at]), as_json.cells
        if self._columns[at].holds is str or "".join(fields).isdigit():
            return keys
        if self._options.key_template:
            keys = [None if field == "null" else key for key, field in zip(keys, fields, strict=True)]
        if self._columns[at].holds is not float:
            return keys
        return whole_keys(keys, list(map(str.encode, fields)), self._options.keeps_spelling)

    # Rows -----------------------------------------------------------------------------------------

    def _blocks(self, texts: Iterable[str], *, is_whole: bool) -> Iterator[Block]:
        """The rows of each text as soon as they are complete, so that those of a slow pipe do not wait."""
        pending, first = "", 1
        skipped = 0
        open_reads = 0
        self._follows_gap = False
        for text in chain(texts, [None]):
            if text is not None and self._layout is None and is_whole and len(pending + text) < SAMPLE_SIZE:
                pending += text
                continue
            lines = _lines_of(pending + (text or ""))
            pending = lines.pop() if text is not None and lines and not lines[-1].endswith("\n") else ""
            if self._layout is None and (text is None or len(lines) > self._header_lines):
                self._begin(lines, may_wait=text is not None and len(lines) < SAMPLE_LINES)
            taken = 0
            if self._layout:
                taken = min(len(lines), max(0, self._layout.header.end + 1 - first))
                taken, skipped = self._skip(lines, taken, first, skipped)
                while taken < len(lines):
                    is_end = text is None and not self._options.may_grow
                    is_overdue = not is_whole and not taken and open_reads >= OPEN_QUOTE_READS
                    if is_overdue and self._are_rows(lines[1:]):  # an open quote would hold up a steady pipe for hours
                        block, used = self._parse(lines[:1], 0, first, is_end=True, is_last=False)
                    else:
                        block, used = self._parse(lines, taken, first, is_end=is_end, is_last=text is None)
                    doubts = self._layout.doubts
                    block.problems.update((line, doubts[line]) for line in doubts if line in block.lines)
                    yield block
                    if not used:
                        break
                    taken += used
            if taken:
                open_reads = 0
            if self._layout and taken < len(lines) and "\n" in (text or ""):
                open_reads += 1
            pending, first = "".join(lines[taken:]) + pending, first + taken
            if len(pending) > 2 * self._limit:
                raise BadInput(first, f"the row has no end within {2 * self._limit:,} characters; is a quote missing?")
        self.unfinished_line = first if self._layout and pending.strip() else 0

    def _are_rows(self, lines: list[str]) -> bool:
        """Returns whether each line that is not blank has a cell for each of several columns."""
        assert self._layout is not None
        width = len(self._layout.header.cells)
        try:
            return width > 1 and {len(cells) for cells in self._reader(lines) if cells} == {width}
        except csv.Error:
            return False

    @property
    def _header_lines(self) -> int:
        return self._options.header_line or (0 if self._options.columns else 1)

    def _skip(self, lines: list[str], start: int, first: int, skipped: int) -> tuple[int, int]:
        """Returns the index after the rows of `--skip-rows`, and how many rows have been skipped by then."""
        assert self._layout is not None
        try:
            end, left = skip(lines, start, self._layout.skip_rows - skipped, self._layout.delimiter)
        except csv.Error as error:
            raise BadInput(first + start, _quoting_problem(error)) from None
        return end, self._layout.skip_rows - left

    def _begin(self, lines: list[str], *, may_wait: bool) -> None:
        """Settles the layout. A pipe's layout waits for a row, since a title alone would be taken for the header."""
        options = self._options
        try:
            layout = find_layout(lines, options)
        except csv.Error:
            raise BadInput(1, "a cell of the first rows is larger than a record can be; is a quote missing?") from None
        if layout is None or (may_wait and layout.is_provisional):
            return
        names = [*unprotected([name for name in layout.header.cells if name])]
        named = (*options.text_fields, *options.number_fields, *options.time_fields, *options.key_names)
        try:
            places = {name: names.index(find_field(name, names)) for name in named}
        except ValueError as problem:
            advice = "check --columns" if options.columns else "if this is not the header, give --header-line"
            raise BadInput(layout.header.line or 1, f"{problem}; {advice}") from None
        for name, at in places.items():
            names[at] = name
        types = {at: self._fields[name].type for at, name in enumerate(names) if name in self._fields}
        holds = {at: _HOLDS[declared] for at, declared in types.items() if declared in _HOLDS}
        holds |= {places[name]: float for name in options.number_fields}
        holds |= {places[name]: str for name in options.text_fields}
        named_places = [at for at, name in enumerate(layout.header.cells) if name]
        layout.second_headers.keep_as_text([named_places[at] for at, kind in holds.items() if kind is str])
        self._layout = layout
        self._columns = [Column(name, holds.get(at), options.decimal, self._note) for at, name in enumerate(names)]
        if len(options.column_types) == len(names):
            for column, code in zip(self._columns, options.column_types, strict=True):
                column.keep_type(code)
        self._key = [places[name] for name in options.key_names]
        self._time = [places[name] for name in options.time_fields]
        if not options.loaded_lines:
            for note in layout.notes:
                self._note(note)

    def _parse(self, lines: list[str], start: int, first: int, *, is_end: bool, is_last: bool) -> tuple[Block, int]:
        """A block from `lines[start]` on, and how many lines it took. `first` is the number of `lines[0]`.

        Args:
            is_end: whether an open quote stays open.
            is_last: whether this reading gets no further lines.
        """
        assert self._layout is not None
        part = lines[start : start + BLOCK_ROWS]
        if block := self._regular(part, first + start):
            return block, len(part)
        numbers: list[int] = []
        rows: list[list[str]] = []
        problems, at = {}, start
        while at < start + len(part):
            reader = self._reader(lines[index] for index in range(at, len(lines)))
            try:
                cells = [cell.strip() for cell in next(reader)]
                if self._layout.second_headers.is_like_header(cells, follows_gap=self._follows_gap):
                    if at > start:
                        break  # the rows above it are good
                    below = self._next_rows(lines, at + reader.line_num)
                    if not self._layout.second_headers.refuse(first + at, cells, below) and not is_last:
                        break  # only the next rows can tell
                filled = len(cells) - cells.count("")
                self._follows_gap = not filled or (filled == 1 < len(self._columns) and self._follows_gap)
                if fitted := self._fitted(cells, is_whole=lines[at + reader.line_num - 1].endswith("\n")):
                    numbers.append(first + at)
                    rows.append(fitted)
            except csv.Error as error:
                if "end of data" in str(error) and not is_end:
                    break
                problems[first + at] = _quoting_problem(error)
                at += 1  # only this line: the quote may have taken good rows with it
                continue
            except BadInput:
                raise
            except ValueError as problem:
                problems[first + at] = str(problem)
            at += reader.line_num
        return Block(numbers, [[row[at] for row in rows] for at in self._places], problems), at - start

    def _next_rows(self, lines: list[str], start: int) -> list[list[str]]:
        """Returns the cells of the first lines from `lines[start]` on that have any."""
        assert self._layout is not None
        rows = (row for at in range(start, len(lines)) for row in read_rows([lines[at]], self._layout.delimiter, 1))
        return [row.cells for row in islice(rows, ROWS_BELOW)]

    def _reader(self, lines: Iterable[str]) -> Reader:
        assert self._layout is not None
        return csv.reader(lines, delimiter=self._layout.delimiter, skipinitialspace=True, strict=True)

    @property
    def _places(self) -> list[int]:
        assert self._layout is not None
        return [at for at, name in enumerate(self._layout.header.cells) if name]

    def _split(self, lines: list[str]) -> list[list[str]] | None:
        """The columns, if each line is a row and all are as wide. Without quotes, that takes no parser."""
        assert self._layout is not None
        text, mark = "".join(lines), self._layout.delimiter
        if '"' in text:
            try:
                rows = list(self._reader(lines))
                found = [list(map(str.strip, cells)) for cells in zip(*rows, strict=True)]
            except (csv.Error, ValueError):
                return None
            return found if len(rows) == len(lines) else None
        step = lines[0].count(mark) + 2
        text = text.replace("\n", f"{mark}\n{mark}")
        cells = text.split(mark)
        if len(cells) != step * len(lines) + 1 or cells[step - 1 :: step].count("\n") != len(lines):
            return None
        found = [cells[at:-1:step] for at in range(step - 1)]
        spaces = (f" {mark}", f"{mark} ", *"\t\v\f".replace(mark, ""))
        if text.isascii() and text[0] != " " and not any(space in text for space in spaces):
            return found
        return [list(map(str.strip, each)) for each in found]

    def _regular(self, lines: list[str], first: int) -> Block | None:
        """The block, if no row needs a closer look."""
        assert self._layout is not None
        names, places = self._layout.header.cells, self._places
        cells = self._split(lines)
        if cells is None or len(cells) <= places[-1] or 8 * max(map(len, lines)) > self._limit:
            return None
        if self._follows_gap or self._layout.second_headers.may_be_among(cells):
            return None
        unnamed = set(range(len(cells))).difference(places)
        if any(any(cells[at]) for at in unnamed):
            return None
        cells = [cells[at] for at in places]
        if not any(map(all, cells)) or not set(filter(None, names)).isdisjoint(cells[0]):
            return None
        if len(cells) > 1 and "" in cells[0] and names[places[1]] in cells[1]:  # a data frame's header, once more
            return None
        return Block(range(first, first + len(lines)), cells, {})

    def _fitted(self, cells: list[str], *, is_whole: bool) -> list[str] | None:
        """A cell for each column of the header. None for an empty row, and for the header of a joined file."""
        assert self._layout is not None
        names, delimiter = self._layout.header.cells, self._layout.delimiter
        width = self._places[-1] + 1
        if not any(cells):
            return None
        if width > 1 and [cells[0] or (INDEX if names[0] else ""), *cells[1:width]] == names[:width]:
            return None
        for at, cell in enumerate(cells):
            if cell and (at >= width or not names[at]):
                advice = (
                    f"is a cell with {delimiter!r} not quoted? If not, name the column, or check --header-line"
                    if at >= width
                    else "give it one, or check --header-line"
                )
                if len(cells) == width + 1 and (header := self._layout.header.line):
                    advice += (
                        f". If the first column has row names, and is the one without a name, give --header-line "
                        f"{header} --columns {quote_word(','.join([INDEX, *names[:width]]))}"
                    )
                raise ValueError(f"found {shown(cell)} in column {at + 1}, which has no name in the header; {advice}")
        if len(cells) < width:
            if len(cells) == 1 or not is_whole:
                raise ValueError(
                    f"found {shown(delimiter.join(cells))}, expected {width} cells separated by {delimiter!r}; "
                    "--delimiter names another character, and --on-error skip leaves out such rows"
                )
            self._note("some rows have fewer cells than the header; their last fields are null")
        if sum(len(cell.encode()) for cell in (*cells, *names)) > self._limit:
            raise ValueError(f"the row is too large: the topic takes at most {self._limit:,} bytes (max_batch)")
        return cells + [""] * (width - len(cells))


def _key_cells(cells: list[str]) -> Sequence[bytes | None]:
    keys = list(map(str.encode, unprotected(cells)))
    return keys if all(keys) else [key or None for key in keys]


def _lines_of(text: str) -> list[str]:
    """The lines with their LF. `splitlines` is the quickest, but also ends a line at a form feed and the like."""
    return io.StringIO(text).readlines() if any(end in text for end in _OTHER_LINE_ENDS) else text.splitlines(True)


def _quoting_problem(error: csv.Error) -> str:
    if "limit" in str(error):
        return "a cell is larger than a record can be (max_batch); is a quote missing?"
    return 'a cell begins with a quote, and does not end with one; a quote inside a quoted cell is written as ""'
