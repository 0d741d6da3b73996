"""Writes records as a Parquet file for `zbroker consume --parquet`, with a typed column for each field.

The file's schema is fixed before its first row, but a field may first appear, or first be a fraction, in the last
record. So rows wait in a temporary file until all are known. Memory holds one row group.
"""

from __future__ import annotations

import os
import pickle
import tempfile
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.client.records import Record
from zbroker.formats.message_parts import FRAMES, frames_column, parts_column
from zbroker.formats.parquet_types import CellType, plain_type, preferred_types
from zbroker.formats.record_json import rename_reserved
from zbroker.formats.record_table import (
    OWN_COLUMNS,
    RESERVED,
    SchemaOf,
    fields_of,
    key_cell,
    kinds_in,
    no_schema,
    schema_types,
    text_of,
)
from zbroker.formats.table_columns import NULL, SEPARATOR, map_distinct, sparse_columns
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.fields import ProtobufType, protobuf_types

GROUP_CELLS, GROUP_BYTES = 250_000, 16 << 20
"""A row group ends at whichever comes first."""
COLUMNS_MAX = 5000

_OWN_TYPES = (pa.string(), pa.string(), pa.timestamp("ms", "UTC"), pa.int32(), pa.int64())
_KIND_IN_SCHEMA = {"boolean": "boolean", "integer": "integer", "float": "float", "text": "text"}
_KIND_IN_SCHEMA |= {"time": "text", "date": "text"}


class _Block(NamedTuple):
    """Some records: their own columns, their fields as `sparse_columns` has them, and their further parts."""

    own: list[list[Any]]
    fields: dict[str, tuple[list[int], bytes]]
    parts: list[list[bytes] | None]


class _Unwritten:
    """The rows that are back from the temporary file, and in no row group yet."""

    def __init__(self, types: dict[str, CellType]) -> None:
        self._types = types
        self._first = 0
        self._own: list[list[Any]] = [[] for _ in OWN_COLUMNS]
        self._fields: dict[str, tuple[list[int], list[Any]]] = {name: ([], []) for name in types}
        self._parts: list[list[bytes] | None] = []

    def __len__(self) -> int:
        return len(self._parts)

    def add(self, block: _Block) -> None:
        start = self._first + len(self)
        for cells, more in zip(self._own, block.own, strict=True):
            cells.extend(more)
        for name, (more_numbers, column) in block.fields.items():
            if name in self._types:
                numbers, values = self._fields[name]
                numbers += [start + number for number in more_numbers]
                values += _converted(column, self._types[name].convert)
        self._parts += block.parts

    def take(self, count: int) -> list[Any]:
        """Removes the first rows, and returns their own columns, those of the fields, and that of the parts."""
        own = [_take(cells, count) for cells in self._own]
        fields = [self._take_field(name, count) for name in self._types]
        self._first += count
        return [*own, *fields, _take(self._parts, count)]

    def _take_field(self, name: str, count: int) -> Any:
        numbers, values = self._fields[name]
        present = bisect_left(numbers, self._first + count)
        if not present:
            return pa.nulls(count, self._types[name].arrow)
        numbers, values = _take(numbers, present), _take(values, present)
        if present == count:
            return values
        cells = [None] * count
        for number, value in zip(numbers, values, strict=True):
            cells[number - self._first] = value
        return cells


def _take(cells: list[Any], count: int) -> list[Any]:
    taken = cells[:count]
    del cells[:count]
    return taken


def _converted(column: bytes, convert: Callable[[bytes], Any]) -> list[Any]:
    cells = column.split(SEPARATOR)
    if convert is text_of or NULL in column:  # these repeat, while numbers seldom do
        return map_distinct(lambda cell: None if cell == NULL else convert(cell), cells)
    return list(map(convert, cells))


class TooManyColumns(ValueError):
    """The fields are data, not columns."""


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
        self._protobuf_types: dict[str, ProtobufType] = {}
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
        self._protobuf_types |= rename_reserved(protobuf_types(schema), RESERVED)

    def __call__(self, records: Iterable[Record]) -> bytes:
        """Keeps records. There is nothing for standard output."""
        block = self._block_of(list(records))
        for name, (_, column) in block.fields.items():
            self._kinds.setdefault(name, set()).update(kinds_in(column))
            if b"NaN" in column and b"NaN" in column.split(SEPARATOR):
                self._with_nan.add(name)
        if len(self._kinds) > COLUMNS_MAX:
            raise TooManyColumns(
                f"the records have more than {COLUMNS_MAX:,} different fields; choose some with --field"
            )
        self._has_parts |= any(block.parts)
        self._spool.write(pickle.dumps(block))
        self._pieces += 1
        return b""

    def _block_of(self, records: Sequence[Record]) -> _Block:
        own: list[list[Any]] = [
            [record.topic for record in records],
            map_distinct(key_cell, [record.key for record in records]),
            [record.timestamp for record in records],
            [record.partition for record in records],
            [record.offset for record in records],
        ]
        rows = (fields_of(record, self._schema_of(record.topic), flatten=self._flatten) for record in records)
        if self._is_chosen:
            rows = ({name: raw for name, raw in row.items() if name in self._kinds} for row in rows)
        fields = sparse_columns(rows)
        return _Block(own, fields, parts_column(records) if self.takes_parts else [None] * len(records))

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
        types = self._types()
        own = list(zip(OWN_COLUMNS, _OWN_TYPES, strict=True))[self._first_own :]
        schema = pa.schema([*own, *(pa.field(name, one.arrow, metadata=one.metadata) for name, one in types.items())])
        if self._has_parts:
            schema = schema.append(pa.field(frames_column(types), pa.list_(pa.binary())))
        unfinished = self._path.with_name(f".{self._path.name}.{os.getpid()}")
        # Statistics leave NaN out, and readers that rely on them would filter wrongly.
        without_nan = [name for name in schema.names if name not in self._with_nan]
        try:
            with pq.ParquetWriter(unfinished, schema, compression="zstd", write_statistics=without_nan) as writer:
                for columns in self._groups(types):
                    chosen = columns[self._first_own : None if self._has_parts else -1]
                    writer.write_table(pa.table(chosen, schema=schema))
            unfinished.replace(self._path)
        finally:
            unfinished.unlink(missing_ok=True)

    def _types(self) -> dict[str, CellType]:
        """Returns the type of each field's column. It reads the rows for as long as a preferred type may hold."""
        kinds = self._field_kinds()
        choices = {name: preferred_types(found, self._protobuf_types.get(name)) for name, found in kinds.items()}
        for block in self._blocks():
            if not any(choices.values()):
                break
            for name, (_, column) in block.fields.items():
                if choices.get(name):
                    values = set(column.split(SEPARATOR)) - {NULL}
                    choices[name] = [choice for choice in choices[name] if choice.holds(values)]
        types = {name: plain_type(found, self._declared[name]) for name, found in kinds.items()}
        return types | {name: remaining[0] for name, remaining in choices.items() if remaining}

    def _blocks(self) -> Iterator[_Block]:
        self._spool.seek(0)
        for _ in range(self._pieces):
            yield pickle.load(self._spool)  # it has no name, and only this process wrote it

    def _groups(self, types: dict[str, CellType]) -> Iterator[list[Any]]:
        most = max(1, GROUP_CELLS // (len(OWN_COLUMNS) + len(self._kinds)))
        rows = _Unwritten(types)
        start = 0
        for block in self._blocks():
            rows.add(block)
            while len(rows) >= most or (rows and self._spool.tell() - start > GROUP_BYTES):
                yield rows.take(min(most, len(rows)))
                start = self._spool.tell()
        if rows:
            yield rows.take(len(rows))
