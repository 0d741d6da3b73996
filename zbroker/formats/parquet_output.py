"""Records as a Parquet file.

Its schema is fixed before its first row, but a field may first appear, or first be a fraction, in the last record. So
rows wait in a temporary file until all are known. Memory holds one row group.
"""

from __future__ import annotations

import os
import pickle
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.client.records import Record
from zbroker.formats.message_parts import FRAMES, frames_column, parts_column
from zbroker.formats.record_json import RawFields
from zbroker.formats.record_table import (
    OWN_COLUMNS,
    SchemaOf,
    fields_of,
    key_cell,
    kinds_in,
    no_schema,
    schema_types,
    text_of,
)
from zbroker.formats.table_columns import NULL, SEPARATOR, field_names, json_column, map_distinct
from zbroker.protocol.messages import TopicSchema

GROUP_CELLS, GROUP_BYTES = 250_000, 16 << 20
"""A row group ends at whichever comes first."""
COLUMNS_MAX = 5000

_OWN_TYPES = (pa.string(), pa.string(), pa.timestamp("ms", "UTC"), pa.int32(), pa.int64())
_KIND_IN_SCHEMA = {"boolean": "boolean", "integer": "integer", "float": "float", "text": "text"}
_KIND_IN_SCHEMA |= {"time": "text", "date": "text"}


class _Block(NamedTuple):
    """Some records: their own columns, the `json_column` of each field that they have, and their further parts."""

    own: list[list[Any]]
    fields: dict[str, bytes]
    parts: list[list[bytes] | None]


class _Group:
    """The cells of a row group. A field's column ends with the last block that has the field."""

    def __init__(self) -> None:
        self.own: list[list[Any]] = [[] for _ in OWN_COLUMNS]
        self.fields: dict[str, list[bytes]] = {}
        self.parts: list[list[bytes] | None] = []

    def __len__(self) -> int:
        return len(self.parts)

    def add(self, block: _Block) -> None:
        for cells, more in zip(self.own, block.own, strict=True):
            cells.extend(more)
        for name, column in block.fields.items():
            self._padded(name).extend(column.split(SEPARATOR))
        self.parts += block.parts

    def cut(self, size: int) -> _Group:
        """Keeps so many rows, and returns the others."""
        rest = _Group()
        rest.own = [cells[size:] for cells in self.own]
        rest.fields = {name: cells[size:] for name, cells in self.fields.items() if len(cells) > size}
        rest.parts = self.parts[size:]
        for cells in (*self.own, *self.fields.values(), self.parts):
            del cells[size:]
        return rest

    def values(self, name: str, convert: Callable[[bytes], Any]) -> list[Any]:
        """Returns a field's value in each row."""
        if name not in self.fields:
            return [None] * len(self)
        if convert is text_of:  # it is slow, and texts repeat
            convert = cache(convert)
        return [None if cell == NULL else convert(cell) for cell in self._padded(name)]

    def _padded(self, name: str) -> list[bytes]:
        cells = self.fields.setdefault(name, [])
        cells += [NULL] * (len(self) - len(cells))
        return cells


class TooManyColumns(ValueError):
    """The fields are data, not columns."""


def _type_of(found: set[str], declared: set[str]) -> tuple[Any, Any]:
    """Returns the type that holds the values' and the schemas' kinds without a loss, and what converts JSON to it."""
    kinds = found | declared
    if "long" in found:  # a double would round these numbers
        kinds = found | (declared - {"float"})
    if kinds == {"boolean"}:
        return pa.bool_(), b"true".__eq__
    if kinds and kinds <= {"integer", "long"}:
        return pa.int64(), int
    if kinds and kinds <= {"integer", "float"}:
        return pa.float64(), float
    return pa.string(), text_of


class ParquetWriter:
    """Takes records, and writes the file when it is finished. Until then, a file of that name stays as it is."""

    def __init__(
        self,
        path: Path,
        fields: Sequence[str],
        *,
        with_topic: bool,
        flatten: bool = False,
        schema_of: SchemaOf = no_schema,
    ) -> None:
        self._flatten = flatten
        self._schema_of = schema_of
        self._path = path
        self._is_chosen = bool(fields)
        self._kinds: dict[str, set[str]] = {name: set() for name in fields}
        self._declared: defaultdict[str, set[str]] = defaultdict(set)
        self._with_nan: set[str] = set()
        self.takes_parts = not fields or FRAMES in fields
        self._has_parts = False
        self._first_own = 0 if with_topic else 1
        self._spool = tempfile.TemporaryFile(dir=path.parent)  # noqa: SIM115
        self._pieces = 0

    def declare(self, schema: TopicSchema | None) -> None:
        """Gives the fields of a topic's schema their columns and types, also if no record has these fields."""
        for name, column_type in schema_types(schema, flatten=self._flatten).items():
            if not self._is_chosen:
                self._kinds.setdefault(name, set())
            if column_type in _KIND_IN_SCHEMA:
                self._declared[name].add(_KIND_IN_SCHEMA[column_type])

    def __call__(self, records: Iterable[Record]) -> bytes:
        """Keeps records. There is nothing for standard output."""
        listed = list(records)
        rows = [fields_of(record, self._schema_of(record.topic), flatten=self._flatten) for record in listed]
        if not self._is_chosen:
            self._kinds |= {name: set() for name in field_names(rows) if name not in self._kinds}
        if len(self._kinds) > COLUMNS_MAX:
            raise TooManyColumns(
                f"the records have more than {COLUMNS_MAX:,} different fields; choose some with --field"
            )
        size = self._group_size()
        for at in range(0, len(rows), size):
            self._keep(self._block_of(listed[at : at + size], rows[at : at + size]))
        return b""

    def _group_size(self) -> int:
        return max(1, GROUP_CELLS // (len(OWN_COLUMNS) + len(self._kinds)))

    def _block_of(self, records: Sequence[Record], rows: Sequence[RawFields]) -> _Block:
        own: list[list[Any]] = [
            [record.topic for record in records],
            map_distinct(key_cell, [record.key for record in records]),
            [record.timestamp for record in records],
            [record.partition for record in records],
            [record.offset for record in records],
        ]
        fields = {name: json_column(rows, name) for name in set().union(*rows) if name in self._kinds}
        return _Block(own, fields, parts_column(records) if self.takes_parts else [None] * len(records))

    def _keep(self, block: _Block) -> None:
        for name, column in block.fields.items():
            self._kinds[name] |= kinds_in(column)
            if b"NaN" in column and b"NaN" in column.split(SEPARATOR):
                self._with_nan.add(name)
        self._has_parts |= any(block.parts)
        self._spool.write(pickle.dumps(block))
        self._pieces += 1

    @property
    def empty_fields(self) -> list[str]:
        """The chosen fields in which no record has a value, perhaps because they are misspelled."""
        return [name for name, kinds in self._field_kinds().items() if self._is_chosen and not kinds]

    def _field_kinds(self) -> dict[str, set[str]]:
        """Returns the kinds of values in each field that gets a column. A chosen `_frames` may mean only the parts."""
        means_parts = self._has_parts and not self._kinds.get(FRAMES)
        return {name: kinds for name, kinds in self._kinds.items() if not (means_parts and name == FRAMES)}

    def close(self) -> None:
        """Drops the records."""
        self._spool.close()

    def finish(self) -> None:
        """Writes the file."""
        types = {name: _type_of(kinds, self._declared[name]) for name, kinds in self._field_kinds().items()}
        own = list(zip(OWN_COLUMNS, _OWN_TYPES, strict=True))[self._first_own :]
        schema = pa.schema([*own, *((name, kind) for name, (kind, _) in types.items())])
        if self._has_parts:
            schema = schema.append(pa.field(frames_column(types), pa.list_(pa.binary())))
        unfinished = self._path.with_name(f".{self._path.name}.{os.getpid()}")
        # Statistics leave NaN out, and readers that rely on them would filter wrongly.
        without_nan = [name for name in schema.names if name not in self._with_nan]
        try:
            with pq.ParquetWriter(unfinished, schema, compression="zstd", write_statistics=without_nan) as writer:
                for group in self._groups():
                    columns = group.own[self._first_own :]
                    columns += [group.values(name, convert) for name, (_, convert) in types.items()]
                    if self._has_parts:
                        columns.append(group.parts)
                    writer.write_table(pa.table(columns, schema=schema))
            unfinished.replace(self._path)
        finally:
            unfinished.unlink(missing_ok=True)

    def _groups(self) -> Iterator[_Group]:
        self._spool.seek(0)
        size = self._group_size()
        group = _Group()
        start = 0
        for _ in range(self._pieces):
            group.add(pickle.load(self._spool))  # it has no name, and only this process wrote it
            while len(group) >= size or (group and self._spool.tell() - start > GROUP_BYTES):
                rest = group.cut(size)
                yield group
                group, start = rest, self._spool.tell()
        if group:
            yield group
