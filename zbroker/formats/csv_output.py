"""Writes records as CSV for `zbroker consume --csv`, with a column for each field of their values. Pure.

Anybody who can write a record can put a formula into it, which a spreadsheet would run when the export is opened. So
such a text gets an apostrophe in front. The header is written with the first records. A field that appears later is
left out with a warning, unless `csv_export` holds all rows back.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta

import msgspec

from zbroker.base.text import escape_text
from zbroker.client.records import Record
from zbroker.formats.cells import FORMULA
from zbroker.formats.record_json import VALUE, RawFields
from zbroker.formats.record_table import OWN_COLUMNS, SchemaOf, fields_of, key_cell, no_schema, text_of
from zbroker.formats.rows import Note, shown
from zbroker.formats.table_columns import NULL, SEPARATOR, field_names, json_column, map_distinct
from zbroker.formats.values import is_protobuf, plain_text

WARNINGS_MAX = 20
CELLS_AT_ONCE = 100_000
"""Bounds the memory for a table with thousands of columns."""

_NEGATIVE_NUMBER = re.compile(r" *-(?:[0-9]+(?:[.,][0-9]*)?|[.,][0-9]+)(?:[eE][-+]?[0-9]+)?\s*", re.ASCII)
_PLAIN_NUMBER = re.compile(r"\s*+(-?[0-9]++(?:\.[0-9]++)?(?:[eE][-+]?[0-9]++)?)\s*+", re.ASCII)
_NEEDS_QUOTES = re.compile(r'[,;"\t\r\n]|^\s|\s$|^$')
_TEXT_STARTS = b'"{['
_EPOCH = datetime(1970, 1, 1)
_TWO_DIGITS = [f"{number:02}" for number in range(60)]
_THREE_DIGITS = [f"{number:03}" for number in range(1000)]


def text_cell(text: str) -> str:
    """A text as a cell. One that a spreadsheet would run as a formula gets an apostrophe in front.

    >>> print(text_cell("=1+1"), text_cell('5" pipe'), text_cell(""), text_cell("-3.5"))
    '=1+1 "5"" pipe" "" -3.5
    """
    if FORMULA.match(text) and not _NEGATIVE_NUMBER.fullmatch(text):
        text = "'" + text
    return '"' + text.replace('"', '""') + '"' if _NEEDS_QUOTES.search(text) else text


class CsvWriter:
    """Formats records. The first ones decide the columns, unless `fields` names them.

    Args:
        mark: begin with a byte order mark, without which Excel does not read UTF-8.
        terminal: replace control characters by escapes.
        flatten: give the fields of nested objects columns of their own.
    """

    def __init__(
        self,
        fields: Sequence[str],
        warn: Note,
        *,
        with_topic: bool,
        mark: bool,
        terminal: bool,
        flatten: bool = False,
        schema_of: SchemaOf = no_schema,
    ) -> None:
        self._fields = list(dict.fromkeys(fields))
        self._is_chosen = bool(fields)
        self._known: set[str] | None = None
        """The fields that have a column or a warning. None before the header."""
        self._warn = warn
        self._with_topic = with_topic
        self._mark = mark
        self._terminal = terminal
        self._flatten = flatten
        self._schema_of = schema_of

    def __call__(self, records: Iterable[Record]) -> bytes:
        """Returns the records' rows, behind the header if they are the first."""
        listed = list(records)
        if not listed:
            return b""
        rows = [self._fields_of(record) for record in listed]
        names = field_names(rows)
        parts = [self.header(names)]
        self._warn_of(names)
        for lines in self._lines(listed, rows):
            parts += "\n".join(lines).encode(), b"\n"
        return b"".join(parts)

    @property
    def width(self) -> int:
        """The number of fields that have a column."""
        return len(self._fields)

    def lines_with_all_fields(self, records: Sequence[Record]) -> Iterator[list[str]]:
        """Adds a column for each new field, and returns the records' rows in parts. Call it before `header`."""
        rows = [self._fields_of(record) for record in records]
        self._fields = list(dict.fromkeys([*self._fields, *field_names(rows)]))
        return self._lines(records, rows)

    def _lines(self, records: Sequence[Record], rows: Sequence[RawFields]) -> Iterator[list[str]]:
        size = max(1, CELLS_AT_ONCE // (len(OWN_COLUMNS) + len(self._fields)))
        for at in range(0, len(rows), size):
            columns = self._own_columns(records[at : at + size]) + self._field_columns(rows[at : at + size])
            yield list(map(",".join, zip(*columns, strict=True)))

    def header(self, names: Iterable[str] = ()) -> bytes:
        """The header, unless it was given before."""
        if self._known is not None:
            return b""
        if not self._is_chosen:
            self._fields = list(dict.fromkeys([*self._fields, *names]))
        elif missing := [name for name in self._fields if name not in names]:
            self._warn(f"the first records have no field {', '.join(map(shown, missing))}")
        self._known = set(self._fields)
        cells = (*OWN_COLUMNS[0 if self._with_topic else 1 :], *map(self._text, self._fields))
        return ("\ufeff" * self._mark + ",".join(cells) + "\n").encode()

    def _fields_of(self, record: Record) -> RawFields:
        schema = self._schema_of(record.topic)
        value = record.value
        # With the line end that an instrument sends, a spreadsheet would take a number for text.
        number = value and value[:2] != b'{"' and _PLAIN_NUMBER.fullmatch(plain_text(value, schema))
        if number and not is_protobuf(schema):  # `81` is also the field 7 with the value 49
            return {VALUE: msgspec.Raw(number[1].encode())}
        return fields_of(record, schema, flatten=self._flatten)

    def _warn_of(self, names: Iterable[str]) -> None:
        assert self._known is not None
        for name in names:
            if not self._is_chosen and name not in self._known and len(self._known) < len(self._fields) + WARNINGS_MAX:
                self._known.add(name)
                is_last_warning = len(self._known) == len(self._fields) + WARNINGS_MAX
                more = ", as are any further ones" if is_last_warning else ""
                self._warn(
                    f"the field {shown(name)} first appears after the header, and is left out{more}; name all columns "
                    "with --field, or add --until-end"
                )

    def _own_columns(self, records: Sequence[Record]) -> list[list[str]]:
        columns = [
            map_distinct(self._key, [record.key for record in records]),
            _times([record.timestamp for record in records]),
            map_distinct(str, [record.partition for record in records]),
            [f"{record.offset}" for record in records],
        ]
        return [[record.topic for record in records], *columns] if self._with_topic else columns

    def _field_columns(self, rows: Sequence[RawFields]) -> list[list[str]]:
        present = set().union(*rows)
        empty = [""] * len(rows)
        return [self._cells(json_column(rows, name)) if name in present else empty for name in self._fields]

    def _cells(self, column: bytes) -> list[str]:
        if any(map(column.__contains__, _TEXT_STARTS)):
            return map_distinct(self._cell, column.split(SEPARATOR))
        return _literals(column).split(SEPARATOR.decode())

    def _cell(self, raw: bytes) -> str:
        return self._text(text_of(raw)) if raw[0] in _TEXT_STARTS else _literals(raw)

    def _key(self, key: bytes | None) -> str:
        text = key_cell(key)
        return "" if text is None else self._text(text)

    def _text(self, text: str) -> str:
        return text_cell(escape_text(text) if self._terminal else text)


def _literals(raw: bytes) -> str:
    """Returns numbers and booleans as they were written, and nothing for null."""
    return raw.replace(NULL, b"").decode()


def _times(timestamps: Sequence[int]) -> list[str]:
    """Returns timestamps in ISO 8601, or as numbers outside the years 1 to 9999. Neighbours share their minute."""
    minutes = map_distinct(_minute, [ms // 60_000 for ms in timestamps])
    return [
        f"{minute}:{_TWO_DIGITS[ms % 60_000 // 1000]}.{_THREE_DIGITS[ms % 1000]}Z" if minute else str(ms)
        for minute, ms in zip(minutes, timestamps, strict=True)
    ]


def _minute(since_epoch: int) -> str | None:
    try:
        return (_EPOCH + timedelta(minutes=since_epoch)).isoformat(timespec="minutes")
    except OverflowError:
        return None
