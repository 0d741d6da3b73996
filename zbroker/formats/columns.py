"""Decides whether each column of a CSV file holds text, numbers or booleans, and converts its cells to JSON. Pure.

A field should have the same type in all records, so a cell is not converted by itself. `Column.observe` counts the
kinds of the cells, `decide` settles the type and the *mark*, which is the decimal separator, and `to_json` converts. A
type that is decided stays. Options and the topic's schema can state it in advance.

In general, most cells win, and the others become *problems*: messages by line, for which their rows are refused. So
`1,5`, `2`, `n/a`, `ERR` gives 1.5, 2, null and a problem. But a single code such as `007` keeps the whole column as
text, since a number would lose its zeros.

Numbers keep their digits, since they never pass through a float. For speed, a column's cells are handled as one joined
text if they all have the usual form.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from zbroker.formats.cells import (
    FORMULA,
    INFINITE,
    MARKS,
    NO_VALUE,
    NUMBERS,
    Kind,
    as_json_number,
    data_kind_of,
    number_kind_of,
)
from zbroker.formats.rows import DIGITS_AS_ZEROS, Note, shown

_MEASURED = re.compile(r"^[-+]|[.,]|[eE][-+]")
"""In a number: what no serial number has."""
_SCIENTIFIC = re.compile(r"[1-9]e[0-9]{1,2}")
_INTEGER = r"-?+(?:0|[1-9][0-9]{0,14}+)"
# Before Python 3.11.5, a possessive repetition keeps what a failed attempt has consumed, unless its group is atomic.
_INTEGERS = re.compile(rf"(?>(?>{_INTEGER})?+\n)*+")
_PLAIN = {mark: re.compile(rf"(?>(?>{_INTEGER}(?>[{mark}][0-9]++)?+)?+\n)*+") for mark in MARKS}
_PROTECTED = re.compile(rf"""="([^"]*)"|'((?:{FORMULA.pattern}).*)""", re.DOTALL)
"""Text that was protected from a spreadsheet."""

_TYPE_CODES: dict[str, tuple[type | None, str | None]] = {
    "?": (None, None),
    "t": (str, None),
    "b": (bool, None),
    "n": (float, None),
    ".": (float, "."),
    ",": (float, ","),
}
"""What a column holds, and its decimal mark. The checkpoints of `produce --once` store these letters."""

_SPECIAL = bytes(range(32)).replace(b"\n", b"") + b"\"'\\"
"""What JSON escapes, and what protected text begins with."""
_AS_LIST = bytes.maketrans(b",\n", b".,")
_encode_lines = msgspec.json.Encoder().encode_lines
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def _are_plain(joined: str, mark: str | None) -> bool:
    """Whether lines are numbers as JSON has them but for the decimal mark, or empty. Without a mark: integers."""
    data = joined.encode()
    shape = data.translate(DIGITS_AS_ZEROS)
    if not shape.translate(None, b"0-\n" + (mark or "").encode()) and b"0" * 16 not in shape:
        with suppress(msgspec.DecodeError):  # JSON's parser is several times faster than the pattern
            return bool(msgspec.json.decode(b"[%b0]" % data.translate(_AS_LIST), type=msgspec.Raw))
    return (_PLAIN[mark] if mark else _INTEGERS).fullmatch(joined) is not None


def unprotected(cells: Sequence[str]) -> Sequence[str]:
    """Cells without the marks that keep a spreadsheet from changing them: `="007"` and `'=A1`."""
    joined = "\n" + "\n".join(cells)
    if "\n'" not in joined and '\n="' not in joined:
        return cells
    return [(found[1] or found[2] or "") if (found := _PROTECTED.fullmatch(cell)) else cell for cell in cells]


class JsonCells(NamedTuple):
    """A column's cells, which are JSON once they have `quote` on both sides."""

    cells: Sequence[str]
    quote: str = ""


def to_objects(names: Sequence[str], columns: Sequence[JsonCells]) -> list[bytes]:
    """A JSON object for each row. All are joined at once, which takes a third of the time."""
    row, before = [], "{"
    for name, column in zip(names, columns, strict=True):
        row += [f"{before}{msgspec.json.encode(name).decode()}:{column.quote}", ""]
        before = column.quote + ","
    row.append(before[:-1] + "}\n")
    parts = row * len(columns[0].cells)
    for at, column in enumerate(columns):
        parts[2 * at + 1 :: len(row)] = column.cells
    return "".join(parts).encode().split(b"\n")[:-1]


def without_nulls(value: bytes, names: frozenset[str]) -> bytes:
    """Returns a JSON object without those of the named fields that are null. A schema may allow them to be missing."""
    if b":null" not in value:
        return value
    fields = _decode_fields(value)
    return msgspec.json.encode(
        {name: raw for name, raw in fields.items() if name not in names or bytes(raw) != b"null"}
    )


class Column:
    """One column.

    Args:
        holds: `str`, `float` or `bool`, if the user or the schema has said what the column holds.

    Attributes:
        holds: None until that is decided.
        mark: the decimal mark, once it is known.
    """

    def __init__(self, name: str, holds: type | None, mark: str | None, note: Note) -> None:
        self.name = name
        self.holds = holds
        self.mark = mark
        self._is_stated = holds is not None
        self._is_kept = False
        """Whether the type comes from an earlier reading."""
        self._note = note
        self._counts: Counter[Kind] = Counter()
        self._first: dict[Kind, tuple[int, str]] = {}
        self._doubtful = ""
        """The first cell that may be a number or a label."""
        self._is_measured = False
        """Whether a cell that is certainly a number has a sign, a fraction or an exponent."""

    @property
    def type_code(self) -> str:
        """A letter for what is decided so far."""
        decided = self.holds, self.mark if self.holds is float else None
        return next(code for code, meaning in _TYPE_CODES.items() if meaning == decided)

    def keep_type(self, code: str) -> None:
        """Takes the `type_code` of an earlier reading, as far as nothing else is stated."""
        holds, mark = _TYPE_CODES[code]
        self._is_kept = holds is not None
        self.holds = self.holds or holds
        self.mark = self.mark or mark

    def observe(self, cells: Sequence[str], lines: Sequence[int]) -> None:
        """Takes note of some cells."""
        is_settled = self.holds is bool or (self.holds is float and self.mark)
        if self.holds is str or (is_settled and not (self._is_stated or self._is_kept)):
            return
        joined = "\n".join(cells) + "\n"
        if joined.count("\n") == len(cells) and (common := self._common_kind(joined)) and common in self._first:
            self._counts[common] += len(cells) - cells.count("")
            self._is_measured = self._is_measured or common is not Kind.INTEGER
            return
        for cell, count in Counter(cells).items():
            kind = data_kind_of(cell)
            if kind is Kind.DOUBTFUL or (kind is Kind.CODE and self._is_stated):
                self._doubtful = self._doubtful or cell
                kind = number_kind_of(cell)
            elif not self._is_measured and kind in NUMBERS:
                self._is_measured = _MEASURED.search(cell) is not None
            self._counts[kind] += count
            if kind not in self._first:
                self._first[kind] = lines[cells.index(cell)], cell
        if self.holds is None and Kind.CODE in self._first:
            _, code = self._first[Kind.CODE]
            self._keep_text(code if self._is_measured or code.count(".") == 1 else "")
        elif self.holds is None and self._counts[Kind.WORD] > max(1000, 9 * self._numbers):
            self.holds = str

    def _keep_text(self, cause: str) -> None:
        """Decides for text. If a good part of the column is numbers, a note names the cell that is the cause."""
        self.holds = str
        if cause and self._counts[Kind.WORD] <= 3 * self._numbers:
            self._note(
                f"{self.name!r} stays text because of {shown(cause)}; --number-field {self.name!r} reads it as numbers"
            )

    def _common_kind(self, joined: str) -> Kind | None:
        """Returns the one kind that all cells of a joined column count as, or None unless they are plain numbers."""
        mark = next((mark for mark in MARKS if mark in joined), None)
        return (MARKS[mark] if mark else Kind.INTEGER) if _are_plain(joined, mark) else None

    @property
    def _numbers(self) -> int:
        return sum(self._counts[kind] for kind in NUMBERS)

    def decide(self) -> None:
        """Settles what the cells so far can settle. Most cells win, and the others are problems."""
        words, booleans = self._counts[Kind.WORD], self._counts[Kind.BOOLEAN]
        if self.holds is None and self._doubtful:
            is_scientific = not words and _SCIENTIFIC.fullmatch(self._doubtful)
            if not (self._is_measured or is_scientific):
                self._keep_text(self._doubtful)
            elif self._doubtful.startswith("0") and self._numbers > words:
                self._note(f"{self.name!r} is read as numbers, so {shown(self._doubtful)} loses its first zeros")
        if self.holds is None and self._is_measured and words >= self._numbers:
            self._keep_text(self._first[Kind.WORD][1])
        if self.holds is None and self._numbers + words + booleans:
            self.holds = float if self._numbers > words + booleans else str if words or self._numbers else bool
        if self.holds is float and self.mark is None and any(kind in self._first for kind in MARKS.values()):
            self.mark = max(MARKS, key=lambda mark: self._counts[MARKS[mark]])

    def adopt(self, mark: str) -> None:
        """Takes the decimal mark of other columns, if it has numbers that need one."""
        if self.mark is None and (Kind.POINT_OR_GROUP in self._first or Kind.COMMA_OR_GROUP in self._first):
            self.mark = mark

    def assume_point(self) -> None:
        """Reads `1.234` as a fraction, unless commas are in doubt too."""
        if self.mark is None and Kind.POINT_OR_GROUP in self._first and Kind.COMMA_OR_GROUP not in self._first:
            self.mark = "."

    def problems(self) -> dict[int, str]:
        """Returns the problems by line, for the first observed cell of each kind that does not fit the column."""
        found: dict[int, str] = {}
        for line, cell in self._first.values():
            self.to_json([cell], [line], found)
        return found

    def to_json(self, cells: Sequence[str], lines: Sequence[int], problems: dict[int, str]) -> JsonCells:
        """Each cell as JSON. One that does not fit is added to `problems`."""
        if self.holds is None:
            cells = self._without_missing(cells)
        joined = "\n".join(cells) + "\n"
        has_empty, has_breaks = not all(cells), joined.count("\n") != len(cells)
        if self.holds is str or self.holds is None:
            data = joined.encode()
            if not (has_empty or has_breaks) and len(data.translate(None, _SPECIAL)) == len(data):
                return JsonCells(cells, quote='"')
            return JsonCells(_encode_lines([text or None for text in unprotected(cells)]).decode().split("\n")[:-1])
        if self.holds is float and not has_breaks and _are_plain(joined, self.mark):
            numbers = joined.replace(",", ".").split("\n")[:-1] if self.mark == "," else cells
            return JsonCells([number or "null" for number in numbers] if has_empty else numbers)
        known: dict[str, str] = {}
        for cell, line in zip(cells, lines, strict=True):
            try:
                if cell not in known:
                    known[cell] = self._one_to_json(cell)
            except ValueError as problem:
                problems.setdefault(line, f"{self.name!r} has {shown(cell)}{problem}")
        return JsonCells([known.get(cell, "null") for cell in cells])

    def _without_missing(self, cells: Sequence[str]) -> Sequence[str]:
        """Empties the cells of a column without values, except those that may be text, such as NA for a country."""
        if not any(cells):
            return cells
        kept = ["" if cell.lower() in NO_VALUE else cell for cell in cells]
        for cell in dict.fromkeys(filter(None, kept)):
            self._note(f"{self.name!r} stays text because of {shown(cell)}; --number-field {self.name!r} makes it null")
        return kept

    def _one_to_json(self, cell: str) -> str:
        kind = data_kind_of(cell)
        if kind is Kind.DOUBTFUL or (kind is Kind.CODE and self._is_stated):
            kind = number_kind_of(cell)
        if kind is Kind.MISSING:
            if cell.lower() in INFINITE:
                self._note(f"{self.name!r} has {shown(cell)}, which becomes null, since JSON has no infinity")
            return "null"
        if self.holds is bool and kind is Kind.BOOLEAN:
            return cell.lower()
        as_text = f"--text-field {self.name!r} keeps the column as text"
        if self.holds is bool or kind not in NUMBERS:
            among = "true and false" if self.holds is bool else "numbers"
            raise ValueError(f" among {among}; --on-error skip leaves out such rows, and {as_text}")
        if self.mark is None and kind is not Kind.INTEGER:
            raise ValueError(", which may be a fraction or thousands; give --decimal point or --decimal comma")
        if kind in MARKS.values() and kind is not MARKS[self.mark or "."]:
            raise ValueError(f", but its decimal mark is {self.mark!r}; {as_text}")
        return as_json_number(cell, self.mark)


def decide(columns: Sequence[Column], delimiter: str) -> None:
    """Decides all columns. One whose numbers do not show their decimal mark takes that of the others."""
    for column in columns:
        column.decide()
    marks = {column.mark for column in columns if column.holds is float and column.mark}
    for column in columns:
        if len(marks) == 1:
            column.adopt(*marks)
        elif not marks and delimiter == ",":
            column.assume_point()
