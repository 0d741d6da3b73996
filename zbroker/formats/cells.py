"""Classifies one cell of a CSV file by its spelling, and rewrites a number in it as JSON. Pure.

CSV has no types, and numbers are spelt differently by country and by device: `1.234,5`, `1,234.5` and `+ 01234.5` are
the same number. Other digits, such as the id `007`, must stay text. One cell cannot always tell: `1.234` may have a
decimal point or a separator of thousands. So `kind_of` returns a `Kind` that keeps such doubts, and `columns` decides
from all cells of a column. A *mark* is the decimal separator, `.` or `,`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from enum import Enum, auto


class Kind(Enum):
    """What a cell looks like."""

    MISSING = auto()
    WORD = auto()
    CODE = auto()
    """Digits that a number would spoil: `007`, a long serial number, a telephone number, the time `08.30`."""
    DOUBTFUL = auto()
    """A number or a label, which only the other cells of its column can tell: `12E3`, `012.5`, `3.`, `5-`."""
    BOOLEAN = auto()
    INTEGER = auto()
    POINT = auto()
    """A number only with a decimal point: `1.5`, `1,234.5`."""
    COMMA = auto()
    POINT_OR_GROUP = auto()
    """`1.234`, whose point may be the decimal mark or may separate thousands."""
    COMMA_OR_GROUP = auto()


NUMBERS = (Kind.INTEGER, Kind.POINT, Kind.COMMA, Kind.POINT_OR_GROUP, Kind.COMMA_OR_GROUP)
FORMULA = re.compile(r"'*\s*[-=+@]|[\t\r]")
"""The beginning of text that an export protects with an apostrophe, which loading removes again."""
MARKS = {".": Kind.POINT, ",": Kind.COMMA}
NO_VALUE = frozenset(("n/a", "#n/a", "#nv", "nan", "-nan", "+nan", "null", "\\n"))
"""These are null even in a column without a number."""
INFINITE = frozenset(sign + word for sign in ("", "+", "-") for word in ("inf", "infinity"))
MISSING = NO_VALUE | INFINITE | {"", "-", "\u2013", "\u2014", "na", "none"}
"""Among numbers or booleans, these are null."""

_GROUPS = " '\u00a0\u202f\u2009\u2019"
_EXPONENT = r"(?:[eE][+-]?[0-2]?[0-9]{1,2})?"


def _number(mark: str, group: str) -> re.Pattern[str]:
    whole = rf"(?:0|[1-9][0-9]*|[1-9][0-9]{{0,2}}(?:[{group}{_GROUPS}][0-9]{{3}})+)"
    return re.compile(rf"[-+]?(?:{whole}(?:[{mark}][0-9]+)?|[{mark}][0-9]+){_EXPONENT}")


_WITH_POINT = _number(".", ",")
_WITH_COMMA = _number(",", ".")
_CODE = re.compile(
    r'0[0-9]+|-?[0-9]{16,}|\+ ?[1-9][0-9 ]{6,}|0[0-9]\.[0-9]{2}|[0-9]{1,3}(\.[0-9]{1,3}){3}|="[^"]*"'
    r"|(?P<exponent>[0-9]+[eE][0-9]+)"
)
_DASHES = re.compile(r"--+(?:[.,]-+)?")
_DOUBTFUL = re.compile(r"0[0-9].*|[0-9]+[-.]")
_UNUSUAL = re.compile(
    r"(?:(?P<sign>[-+\u2212\u2013]) *+)?(?>0(?=[0-9]))*+"
    rf"(?P<digits>[0-9]++\.(?![0-9])|[.,]?[0-9](?:[0-9.,{_GROUPS}]*[0-9])?)"
    r"(?:(?:[eE]|[dD](?=[-+]))(?P<exponent>[-+\u2212]?[0-9]+))?(?P<minus>-)?"
)
_PARTS = re.compile(r"([-+]?)([0-9]*)(.*)")
_WITHOUT_GROUPS = dict.fromkeys(map(ord, _GROUPS))
_FROM_POINT = {**_WITHOUT_GROUPS, ord(","): None}
_FROM_COMMA = {**_WITHOUT_GROUPS, ord(","): ".", ord("."): None}


def kind_of(cell: str) -> Kind:
    """Returns what a cell looks like.

    >>> [kind_of(cell).name for cell in ("12", "007", "1.234,5", "1,234", "n/a", "12a", "3e6", "+012.50")]
    ['INTEGER', 'CODE', 'COMMA', 'COMMA_OR_GROUP', 'MISSING', 'WORD', 'DOUBTFUL', 'POINT']
    """
    if cell.lower() in MISSING:
        return Kind.MISSING
    if code := _CODE.fullmatch(cell):
        return Kind.DOUBTFUL if code["exponent"] and number_kind_of(cell) in NUMBERS else Kind.CODE
    if (kind := _usual_kind_of(cell)) is not Kind.WORD:
        return kind
    if cell.lower() in ("true", "false"):
        return Kind.BOOLEAN
    kind = _usual_kind_of(_respelled(cell))
    return Kind.DOUBTFUL if kind is not Kind.WORD and _DOUBTFUL.fullmatch(cell) else kind


def data_kind_of(cell: str) -> Kind:
    """Returns the kind of a cell in a row of data, where a logger writes dashes for a sensor without a reading.

    The search for the header uses `kind_of` instead, since dashes below the names are a ruler.

    >>> [data_kind_of(cell).name for cell in ("----", "--.-", "--5")]
    ['MISSING', 'MISSING', 'WORD']
    """
    return Kind.MISSING if _DASHES.fullmatch(cell) else kind_of(cell)


def find_rulers(columns: Sequence[Sequence[str]], lines: Sequence[int]) -> Iterator[tuple[int, tuple[int, ...]]]:
    """Yields the line of each row that has nothing but dashes, and the columns in which it has several.

    A table with one column has no rulers, since they look like a logger's missing readings.

    >>> list(find_rulers([["10:00", "-----"], ["----", "----"]], [2, 3]))
    [(3, (0, 1))]
    """
    # Dashes and empty cells sort before digits and letters, so one `min` rules out most blocks.
    if len(columns) < 2 or not lines or any(min(cells) >= "." for cells in columns):
        return
    for line, row in zip(lines, zip(*columns, strict=True), strict=True):
        if not "".join(row).strip("-") and (dashed := tuple(at for at, cell in enumerate(row) if len(cell) > 1)):
            yield line, dashed


def number_kind_of(cell: str) -> Kind:
    """Returns the kind of a cell that is meant as a number: one of `NUMBERS`, or `WORD`."""
    return _usual_kind_of(_respelled(cell))


def as_json_number(cell: str, mark: str | None) -> str:
    """Returns a number as JSON, with the same digits.

    >>> as_json_number("+012.50", "."), as_json_number("1.234,5-", ",")
    ('12.50', '-1234.5')
    """
    if not (_WITH_COMMA if mark == "," else _WITH_POINT).fullmatch(cell):
        cell = _respelled(cell)
    parts = _PARTS.fullmatch(cell.translate(_FROM_COMMA if mark == "," else _FROM_POINT))
    assert parts is not None
    return parts[1].strip("+") + (parts[2] or "0") + parts[3]


def _usual_kind_of(cell: str) -> Kind:
    point = _WITH_POINT.fullmatch(cell)
    comma = _WITH_COMMA.fullmatch(cell)
    if not point:
        return Kind.COMMA if comma else Kind.WORD
    if not comma:
        return Kind.POINT
    if "." in cell:
        return Kind.POINT_OR_GROUP
    return Kind.COMMA_OR_GROUP if "," in cell else Kind.INTEGER


def _respelled(cell: str) -> str:
    """Rewrites what scales, Fortran and accounts print: `+ 012.50`, `5.`, `1.5D+03`, `12.50-`. Other text stays."""
    found = _UNUSUAL.fullmatch(cell)
    if found is None or (found["sign"] and found["minus"]):
        return cell
    is_negative = found["minus"] or found["sign"] not in (None, "+")
    number = found["digits"].removesuffix(".")
    if is_negative:
        number = "-" + number
    if found["exponent"]:
        number += "e" + found["exponent"].replace("\u2212", "-")
    return number
