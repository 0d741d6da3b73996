"""Reads a Parquet file for `zbroker produce --parquet`, and turns each row into a record with a JSON object.

Each column becomes a field, and options can name the columns that give a record's key and time. `check` finds the bad
rows before anything is sent, and `read` then makes the records. A bad row becomes a *problem*: a message under its
number.

A file that `zbroker consume` or `zbroker query` has exported is recognized by its *own columns*, such as `_key` and
`_timestamp`. These do not become fields, but keys, times and headers again, so that an export can be loaded back.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec
import pyarrow as pa

from zbroker.formats.columns import without_nulls
from zbroker.formats.fields import MISSING, look_up
from zbroker.formats.message_parts import FRAME_HEADER, frames_column
from zbroker.formats.parquet_cells import cell_text, to_objects
from zbroker.formats.parquet_file import BadParquet, ParquetFile
from zbroker.formats.parquet_metadata import leaves_of
from zbroker.formats.parquet_query_rows import (
    QUERY_COLUMNS,
    query_columns,
    restored_fields,
    restored_value,
    sent_columns,
    users_headers,
)
from zbroker.formats.record_json import VALUE
from zbroker.formats.record_table import OWN_COLUMNS
from zbroker.formats.row_keys import whole_keys
from zbroker.formats.row_times import TimeReader
from zbroker.formats.rows import Note, ReadOptions, Rows, find_field
from zbroker.formats.values import escaped_text, plain_text
from zbroker.shared.schemas.fields import schema_fields

_ESCAPED_BYTE = re.compile(rb"\\x([89a-f][0-9a-f])")
_encoder = msgspec.json.Encoder()

Cells = dict[str, list[Any]]
"""Some rows, by column."""


class ParquetReader:
    """Reads one file, once or several times. Raises `BadParquet`.

    Args:
        limit: the most bytes of a record.
        times: the reader of the folder's earlier files, which knows the format of their dates.

    Attributes:
        times: reads the rows' times.
    """

    def __init__(
        self, file: ParquetFile, options: ReadOptions, limit: int, note: Note, times: TimeReader | None = None
    ) -> None:
        self._file = file
        self._limit = limit
        self._note = note
        self._columns = {column.name: column for column in file.columns(note)}
        for name in map(self._find, options.text_fields):
            self._columns[name] = replace(self._columns[name], is_text=True)
        self._exported = _own_columns(file.stored_schema)
        self._queried = query_columns(file.stored_schema)
        self._own = self._exported | self._queried
        if "_key" in self._own and not options.key_names:
            options = replace(options, key_field="_key")
        if "_timestamp" in self._own:
            options = replace(options, time_fields=options.time_fields or ("_timestamp",))
        self._options = options
        self.times = times or TimeReader(options)
        names = (*options.time_fields, *options.key_names)
        self._outer = {name: outer for name in names if (outer := self._find_outer(name))}
        """The column around each named field that lies inside another, such as `device.id`."""
        self._named = {name: self._find_flat(name) for name in names if name not in self._outer}
        """The column that each other name in the options means."""
        self._spelt = {column: name for name, column in self._named.items()}
        reserved = QUERY_COLUMNS if self._queried else (*OWN_COLUMNS, VALUE) if self._exported else ()
        spelt = self._spelt | {f"value.{name}": name for name in reserved}
        self._fields = {column: spelt.get(column, column) for column in self._columns if column not in self._own}
        """The field that each column becomes."""
        self._sent = {spelt.get(column, column) for column in sent_columns(file.stored_schema)}
        declared = schema_fields(options.schema)
        self._never_null = frozenset(name for name, field in declared.items() if not field.takes_null)

    def _find(self, name: str) -> str:
        try:
            return find_field(name, list(self._columns))
        except ValueError as problem:
            raise BadParquet(str(problem)) from None

    def _find_outer(self, name: str) -> str | None:
        nested = (field.name for field in self._file.schema if pa.types.is_nested(field.type))
        return None if name in self._columns else next((one for one in nested if name.startswith(one + ".")), None)

    def _find_flat(self, name: str) -> str:
        column = self._find(name)
        if pa.types.is_nested(self._file.schema.field(column).type):
            raise BadParquet(f"{name!r} has lists or objects, expected text, numbers or times")
        return column

    def decimals(self) -> list[str]:
        """Returns the columns whose decimals become numbers."""
        numbers = (field for field in self._file.schema if not self._columns[field.name].is_text)
        return [field.name for field in numbers if any(map(pa.types.is_decimal, leaves_of(field.type)))]

    def check(self) -> Iterator[Rows]:
        """Reads the whole file, and yields the numbers and problems of its rows. It converts only what it must."""
        for numbers, batch in self._file.batches():
            rows = Rows(numbers)
            if sum(column.longest(batch[name]) for name, column in self._columns.items()) > self._limit:
                rows, _ = self._records(numbers, batch)
            else:
                self._check_named(batch, rows)
            yield rows

    def _check_named(self, batch: Any, rows: Rows) -> None:
        options = self._options
        keys = options.key_names if options.key_template or self._outer else ()
        cells = self._cells(
            batch, [self._outer.get(name) or self._named[name] for name in (*options.time_fields, *keys)]
        )
        if keys:
            self._keys(cells, rows)
        if options.time_fields:
            self.times.check_all(self._time_texts(cells, rows), None, rows.lines, rows.problems)

    def read(self) -> Iterator[tuple[Rows, bytes]]:
        """Yields the records in parts, each with a text of its content, from which `--once` computes a checksum.

        That text does not depend on how the file was saved.
        """
        for numbers, batch in self._file.batches():
            yield self._records(numbers, batch)

    def _cells(self, batch: Any, names: Sequence[str]) -> Cells:
        return {name: self._columns[name].cells(batch[name]) for name in names}

    def _records(self, numbers: range, batch: Any) -> tuple[Rows, bytes]:
        cells = self._cells(batch, list(self._columns))
        objects = to_objects(list(self._fields.values()), [cells[name] for name in self._fields])
        objects = objects or [{} for _ in numbers]
        if self._queried:
            raws, misfits = (cells.get(name, [None] * len(numbers)) for name in ("_raw", "_misfits"))
            objects = list(map(partial(restored_fields, self._sent), objects, raws, misfits))
        lines = _encoder.encode_lines(objects)
        rows = Rows(numbers, lines.split(b"\n")[:-1])
        rows.keys = self._keys(cells, rows)
        if self._never_null:
            rows.values = [without_nulls(value, self._never_null) for value in rows.values]
        if self._own:
            self._restore(rows, objects, cells)
        if self._options.time_fields:
            rows.times = self.times.read_all(self._time_texts(cells, rows), rows.keys, numbers, rows.problems)
        rows.refuse_large("row", self._limit)
        return rows, self._content(batch, cells, lines)

    def _content(self, batch: Any, cells: Cells, lines: bytes) -> bytes:
        """Returns what `--once` compares: the stored columns as all versions convert them, and the folders' names."""
        forms = {name: column.as_compared() for name, column in self._columns.items() if name not in self._file.indexes}
        for name in self._file.folder_fields:
            forms[name] = replace(forms[name], is_text=True)  # a later folder can turn the numbers into text
        if forms == self._columns and not self._own:
            return lines
        compared = [
            cells[name] if form == self._columns[name] else form.cells(batch[name]) for name, form in forms.items()
        ]
        if self._exported:
            return _encoder.encode_lines(zip(*compared, strict=True))
        return _encoder.encode_lines(to_objects([self._spelt.get(name, name) for name in forms], compared))

    def _field(self, name: str, cells: Cells, rows: Rows) -> list[Any]:
        """Returns a named field of each row. A row that lacks an inner field, or has more there, gets a problem."""
        if (outer := self._outer.get(name)) is None:
            return cells[self._named[name]]
        found = [look_up({outer: cell}, name) for cell in cells[outer]]
        for at, field in enumerate(found):
            if field is MISSING or isinstance(field, dict | list):
                problem = f"{name!r} has lists or objects, expected text, numbers or times"
                rows.problems.setdefault(rows.lines[at], f"found no field {name!r}" if field is MISSING else problem)
                found[at] = None
        return found

    def _keys(self, cells: Cells, rows: Rows) -> Sequence[bytes | None] | None:
        columns = [self._key_column(name, self._field(name, cells, rows)) for name in self._options.key_names]
        return self._options.keys_of(columns, rows.lines, rows.problems)

    def _key_column(self, name: str, column: list[Any]) -> Sequence[bytes | None]:
        if self._named.get(name) in self._own:
            return [None if cell is None else _original_bytes(cell) for cell in column]
        keys = [(cell if type(cell) is bytes else cell_text(cell).encode()) or None for cell in column]
        return whole_keys(keys, list(map(_encoder.encode, column)), self._options.keeps_spelling)

    def _time_texts(self, cells: Cells, rows: Rows) -> list[str]:
        parts = [map(str.strip, map(cell_text, self._field(name, cells, rows))) for name in self._options.time_fields]
        return list(map(" ".join, zip(*parts, strict=True)))

    def _restore(self, rows: Rows, objects: list[dict[str, Any]], cells: Cells) -> None:
        """Gives an export's rows their values that are no objects, and their headers."""
        values = list(rows.values)
        shown = sorted(name for name in self._queried if name.startswith(VALUE))
        for at, fields in enumerate(objects):
            whole = cells[VALUE][at] if VALUE in cells else None
            has_fields = any(field is not None for field in fields.values())
            if wholes := {name: _whole_value(cells, name, at) for name in shown if cells[name][at] is not None}:
                values[at] = restored_value(fields, wholes, has_schema=self._options.schema is not None)
            # A map in MessagePack has both. Its fields can be written in the encoding that a schema asks for.
            elif whole is not None and not (has_fields and self._options.schema):
                values[at] = _original_bytes(whole)
            elif self._queried and cells["_tombstone"][at]:
                self._note("the rows of tombstones become objects; `where not _tombstone` leaves them out")
            elif not has_fields:
                self._note("some rows have only nulls; they become objects, also if they were exported from tombstones")
        rows.values = values
        for name in self._exported.difference(OWN_COLUMNS, [VALUE]):
            for number, parts in zip(rows.lines, cells[name], strict=True):
                if parts:
                    rows.headers[number] = tuple((FRAME_HEADER, part) for part in parts)
        if "_headers" in self._queried:
            found = zip(rows.lines, map(users_headers, cells["_headers"]), strict=True)
            rows.headers |= {number: headers for number, headers in found if headers}


def _own_columns(schema: Any) -> set[str]:
    """Returns the columns of an export that are no fields. Any other file has no such columns."""
    names = schema.names
    if not set(OWN_COLUMNS) <= {*names, "_topic"}:
        return set()
    own = {*OWN_COLUMNS, VALUE}.intersection(names)
    if names[-1] == frames_column(names[:-1]) and schema.types[-1] == pa.list_(pa.binary()):
        own.add(names[-1])
    return own


def _whole_value(cells: Cells, name: str, at: int) -> bytes:
    """Returns the value that a query shows in a column such as `_value`: its exact bytes, unless it was changed."""
    raws = cells.get(name.replace(VALUE, "_raw"))
    raw = raws[at] if raws else None
    is_unchanged = isinstance(raw, bytes) and plain_text(raw) == cells[name][at]
    return _original_bytes(raw if is_unchanged else cells[name][at])


def _original_bytes(cell: Any) -> bytes:
    r"""Returns the key or value that an export shows as text, with `\xNN` for bytes that are not UTF-8."""
    if type(cell) is bytes:
        return cell
    text = cell_text(cell)
    data = _ESCAPED_BYTE.sub(lambda found: bytes([int(found[1], 16)]), text.encode())
    return data if escaped_text(data) == text else text.encode()
