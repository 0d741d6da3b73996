"""Converts records into *pieces*: Arrow tables of consecutive records, each with its summary. Pure.

This is the first step in caching the log as Parquet for SQL. `writing` then collects pieces into parts. The archive's
`Converter` decodes the values, and gives each field a column of one type. A value of another type goes into `_misfits`.

Unlike an archive, a part need not keep a field's type for ever. Its columns are named after field and type (`Stored`),
so parts with different types can be read together. If a field changes from numbers to texts, the following pieces get a
text column, instead of keeping all further values as misfits, which are slow to query.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from zbroker.client.records import Record
from zbroker.data.archive.columns import (
    ARRIVAL,
    ARROW_TYPES,
    COLUMNS_MAX,
    FIRST_COLUMNS,
    LAST_COLUMNS,
    RAW_COLUMNS,
    Column,
    ColumnType,
    Layout,
    declared_types,
)
from zbroker.data.archive.conversion import Converter
from zbroker.data.archive.traits import traits_of
from zbroker.data.columns.summary import Fingerprint, Stored, Summary
from zbroker.formats.record_table import fields_of
from zbroker.protocol.messages import TopicSchema

LARGE_BYTES = 16 << 10
"""Above this size, a record is large."""
FEW_COLUMNS = 64
"""Beyond so many columns, a field whose name looks like a time or an id gets a column only if it recurs."""
OWN_TYPES = {
    name: one
    for name, one in (FIRST_COLUMNS | LAST_COLUMNS | RAW_COLUMNS | {ARRIVAL: FIRST_COLUMNS["_timestamp"]}).items()
    if name != "_generation"  # which depends on the archive that a reader has
}
"""The types of the columns that every record has, such as `_key` and `_offset`, as opposed to its fields."""

_ARRIVAL = "\x01arrival"
"""The arrival's column during the conversion. It cannot collide: no field's column has a control character."""


class Piece(NamedTuple):
    """Some records that follow each other. The table may lack columns in which it has no value."""

    table: pa.Table
    summary: Summary


class PieceMaker:
    """Converts the records of one partition.

    A field keeps its type from call to call, until more than half of a call's records have a misfit in that field. The
    next call then chooses the type anew.
    """

    def __init__(self, schema: TopicSchema | None) -> None:
        self._schema = schema
        self._declared = declared_types(schema)
        self._begin(())

    def pieces(self, records: Sequence[Record], first: int) -> Iterator[Piece]:
        """Yields the pieces for some records. These must be all committed records from the offset `first` on."""
        converter = self._converter
        converter.misfits.clear()
        converter.part_bytes = None
        converter.has_rows = converter.has_removable_rows = converter.is_table = converter.has_updates = False
        done = 0
        for table in converter.tables(records, 0):
            done += len(table)
            yield self._piece(table, converter, first, records[done - 1])
            first = records[done - 1].offset + 1
        columns = self._layout.columns
        kept = tuple(column for column in columns if 2 * converter.misfits[column.name] <= len(records))
        if len(kept) < len(columns):
            self._begin(kept)

    def _begin(self, columns: tuple[Column, ...]) -> None:
        self._layout = Layout("", columns=columns, arrival=_ARRIVAL)
        self._converter = Converter(
            self._layout, self._add_columns, self._declared, raw=True, schema=self._schema, rare_max=FEW_COLUMNS
        )

    def _add_columns(self, types: Mapping[str, ColumnType]) -> Layout:
        self._layout = self._layout.extended(types_for_queries(types))
        return self._layout

    def _piece(self, table: pa.Table, converter: Converter, first: int, last: Record) -> Piece:
        layout = converter.layout
        arrays = dict(zip(table.column_names, table.columns, strict=True))
        arrays[ARRIVAL] = arrays[_ARRIVAL]  # a field with this name is in `filled`
        filled = {
            Stored(column.field, column.type): table[column.name]
            for column in layout.columns
            if column.name in arrays and table[column.name].null_count < len(table)
        }
        own = {name: arrays[name] for name in OWN_TYPES if name in arrays}
        stored = pa.table(own | {column.name: values for column, values in filled.items()})
        fields = list(fields_in(stored, self._schema))
        with_column = {column.field for column in filled}
        has_more_fields = len(fields) > COLUMNS_MAX
        misfits = {column.field for column in layout.columns if converter.misfits[column.name]}
        misfits = misfits & with_column if has_more_fields else misfits.union(set(fields) - with_column)
        times = pc.min_max(table["_timestamp"].cast(pa.int64())).as_py()
        sizes = _sizes(stored)
        summary = Summary(
            first=first,
            last=Fingerprint.of(last),
            records=len(table),
            oldest=times["min"],
            newest=times["max"],
            size=pc.sum(sizes).as_py() or 0,
            large_size=pc.sum(sizes.filter(pc.greater(sizes, LARGE_BYTES))).as_py() or 0,
            columns=tuple((column, len(values) - values.null_count) for column, values in filled.items()),
            fields=tuple(fields[:COLUMNS_MAX]),
            has_more_fields=has_more_fields,
            traits={field: int(found) for field, found in traits_of(table, layout, misfits).items()},
            null_fields=frozenset(converter.null_fields),
            foreign_format=converter.foreign_format,
            part_bytes=converter.part_bytes,
            has_rows=converter.has_rows,
            has_removable_rows=converter.has_removable_rows,
            is_table=converter.is_table,
            has_updates=converter.has_updates,
        )
        return Piece(stored, summary)


def types_for_queries(types: Mapping[str, ColumnType]) -> dict[str, ColumnType]:
    """Returns types with text in the place of times, since a query may ask for the text with all its nanoseconds."""
    return {field: "text" if one == "time" else one for field, one in types.items()}


def schema_of(columns: Iterable[Stored], *, raw: bool) -> pa.Schema:
    """Returns all columns of a part."""
    own = {name: one for name, one in OWN_TYPES.items() if raw or name != "_raw"}
    return pa.schema(own | {column.name: ARROW_TYPES[column.type] for column in columns})


def fields_in(table: pa.Table, schema: TopicSchema | None) -> dict[str, None]:
    """Returns the fields that have a value in some stored rows, in the order of their first appearance.

    Only those values are decoded that may bring a field: each column's first, and those with misfits.
    """
    rows = {pc.index(table[name].is_valid(), True).as_py() for name in table.column_names if name not in OWN_TYPES}
    if "_misfits" in table.column_names and table["_misfits"].null_count < len(table):
        rows.update(pc.indices_nonzero(table["_misfits"].is_valid()).to_pylist())
    fields: dict[str, None] = {}
    for value in table["_raw"].take(pa.array(sorted(rows - {-1}), pa.int64())).to_pylist():
        found = fields_of(Record("", 0, 0, 0, None, value, ()), schema, flatten=False)
        fields.update((field, None) for field, raw in found.items() if bytes(raw) != b"null")
    return fields


def _sizes(table: pa.Table) -> pa.ChunkedArray:
    """Returns the bytes of the values, and of the headers, which have a message's further parts."""
    values = table["_raw"].chunks
    if "_headers" in table.column_names:
        values += pc.struct_field(pc.list_flatten(table["_headers"]), "value").chunks
    return pc.binary_length(pa.chunked_array(values, pa.binary()))
