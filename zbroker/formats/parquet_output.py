"""Records as a Parquet file.

Its schema is fixed before its first row, but a field may first appear, or first be a fraction, in the last record. So
rows wait in a temporary file until all are known. Memory holds one row group.
"""

from __future__ import annotations

import os
import pickle
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.client.records import Record
from zbroker.formats.message_parts import FRAMES, frames_column, further_parts
from zbroker.formats.parquet_types import PREFERRED_TYPES, CellType, plain_type
from zbroker.formats.record_json import rename_reserved
from zbroker.formats.record_table import (
    OWN_COLUMNS,
    RESERVED,
    SchemaOf,
    as_text,
    fields_of,
    kind_of,
    no_schema,
    schema_types,
)
from zbroker.formats.row_versions import shown_key
from zbroker.protocol.messages import TopicSchema
from zbroker.schemas.fields import ProtobufType, protobuf_types

GROUP_CELLS, GROUP_BYTES = 250_000, 16 << 20
"""A row group ends at whichever comes first."""
COLUMNS_MAX = 5000

_OWN_TYPES = (pa.string(), pa.string(), pa.timestamp("ms", "UTC"), pa.int32(), pa.int64())
_KIND_IN_SCHEMA = {"boolean": "boolean", "integer": "integer", "float": "float", "text": "text"}
_KIND_IN_SCHEMA |= {"time": "text", "date": "text"}

Row = tuple[tuple[Any, ...], dict[str, bytes], list[bytes] | None]
"""A record's own cells, the JSON of its fields, and its further parts."""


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
        self._preferred: dict[str, ProtobufType] = {}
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
        self._preferred |= rename_reserved(protobuf_types(schema), RESERVED)

    def __call__(self, records: Iterable[Record]) -> bytes:
        """Keeps records. There is nothing for standard output."""
        rows: list[Row] = []
        for record in records:
            fields = {}
            schema = self._schema_of(record.topic)
            for name, raw in fields_of(record, schema, flatten=self._flatten).items():
                if not self._is_chosen or name in self._kinds:
                    kinds = self._kinds.setdefault(name, set())
                    if (data := bytes(raw)) != b"null":
                        fields[name] = data
                        kind = "json" if data[0] in b"{[" else kind_of(data)
                        kinds.add(kind)
                        if data == b"NaN":
                            self._with_nan.add(name)
                        elif kind == "text" and data.isdigit():  # too large for a signed integer
                            self._preferred[name] = "unsigned"
            parts = None
            if record.headers and self.takes_parts:
                parts = further_parts(record.headers) or None
                self._has_parts |= parts is not None
            own = record.topic, as_text(shown_key(record.key)), record.timestamp, record.partition, record.offset
            rows.append((own, fields, parts))
        if len(self._kinds) > COLUMNS_MAX:
            raise TooManyColumns(
                f"the records have more than {COLUMNS_MAX:,} different fields; choose some with --field"
            )
        self._spool.write(pickle.dumps(rows))
        self._pieces += 1
        return b""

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
                for rows in self._groups():
                    columns: list[Any] = list(zip(*(row[0] for row in rows), strict=True))[self._first_own :]
                    for name, (_, convert, _) in types.items():
                        columns.append([convert(fields[name]) if name in fields else None for _, fields, _ in rows])
                    if self._has_parts:
                        columns.append([parts for _, _, parts in rows])
                    writer.write_table(pa.table(columns, schema=schema))
            unfinished.replace(self._path)
        finally:
            unfinished.unlink(missing_ok=True)

    def _types(self) -> dict[str, CellType]:
        """Returns the type of each field's column. It reads the rows once more if a field has preferred types."""
        types = {name: plain_type(kinds, self._declared[name]) for name, kinds in self._field_kinds().items()}
        choices = {name: PREFERRED_TYPES[kind] for name, kind in self._preferred.items() if name in types}
        if not choices:
            return types
        for rows in self._groups():
            for name, remaining in choices.items():
                values = [fields[name] for _, fields, _ in rows if name in fields]
                choices[name] = [choice for choice in remaining if choice.holds(values)]
        return types | {name: remaining[0] for name, remaining in choices.items() if remaining}

    def _groups(self) -> Iterator[list[Row]]:
        self._spool.seek(0)
        most = max(1, GROUP_CELLS // (len(OWN_COLUMNS) + len(self._kinds)))
        rows: list[Row] = []
        start = 0
        for _ in range(self._pieces):
            rows += pickle.load(self._spool)  # it has no name, and only this process wrote it
            while len(rows) >= most or (rows and self._spool.tell() - start > GROUP_BYTES):
                yield rows[:most]
                rows, start = rows[most:], self._spool.tell()
        if rows:
            yield rows
