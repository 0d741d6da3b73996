"""Finds the archived files that were not written with the topic's present schema, and decodes their records again.

A schema also applies to records that were stored before it. For example, a Protobuf schema gains a field that devices
have been sending for a month. The log's records show that field at once, but the archive's files have no column for it,
and a query does not change them. So the query decodes such a file's records from their bytes in `_raw`, and reads the
resulting private parts in the file's place. Archive and log then give the same answer.

A field that the schema has lost keeps the values that the file has stored. If a file has no `_raw`, or its Protobuf
schema is not available, its stored columns are used, and the query gets a note.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from zbroker.base.text import format_count
from zbroker.client.records import Record
from zbroker.data.archive.columns import Column, Layout, declared_types
from zbroker.data.archive.files import DataFile, Footer, schema_digest
from zbroker.data.archive.folders import TopicFiles
from zbroker.data.archive.log_reader import PIECE_BYTES, PIECE_RECORDS
from zbroker.data.archive.store import ArchiveError
from zbroker.data.columns.folder import ColumnFolder
from zbroker.data.columns.parts import Part
from zbroker.data.columns.pieces import Piece, PieceMaker
from zbroker.data.columns.summary import Stored
from zbroker.data.columns.writing import Target, write_pieces
from zbroker.data.queries.column_types.corrections import NUMBER
from zbroker.formats.record_json import VALUE
from zbroker.formats.values import is_protobuf
from zbroker.protocol.messages import TopicSchema

_RECORD_COLUMNS = ("_offset", "_timestamp", "_raw_key", "_raw", "_headers")


@dataclass
class OutdatedFiles:
    """The files that a query needs, and whose columns may differ from what the topic would answer.

    Attributes:
        schema: the topic's present schema, if it has a schema and the cluster answers.
        decodable: the files whose records are decoded again.
        copies: for each decoded file, the parts that the query reads in its place.
        without_bytes, without_schema: the files that cannot be decoded again, for lack of `_raw` or of a schema.
        former_columns: the columns that keep their stored values, since the schema no longer has their fields.
    """

    schema: TopicSchema | None = None
    decodable: list[DataFile] = field(default_factory=list)
    copies: dict[DataFile, list[Part]] = field(default_factory=dict)
    without_bytes: list[DataFile] = field(default_factory=list)
    without_schema: list[DataFile] = field(default_factory=list)
    former_columns: set[str] = field(default_factory=set)

    def decode(self, archive: TopicFiles, file: DataFile, layout: Layout, folder: ColumnFolder) -> None:
        """Copies a file's records into private parts, with the fields of the present schema."""
        declared = declared_types(self.schema)
        undeclared = [column for column in layout.columns if column.field not in declared and column.field != VALUE]
        maker = PieceMaker(self.schema)

        def pieces(source: pq.ParquetFile) -> Iterator[Piece]:
            kept = [column for column in undeclared if column.name in source.schema_arrow.names]
            for rows in _pieces(source, [*_RECORD_COLUMNS, layout.arrival, *(column.name for column in kept)]):
                records = _records(rows, layout, file.partition)
                first = 0
                for piece in maker.pieces(records, records[0].offset):
                    yield self._with_former_fields(piece, rows.slice(first, len(piece.table)), kept)
                    first += len(piece.table)

        target = Target(folder, file.partition, file.generation, lambda: None, lambda _summary: True)
        with archive.reading(file.name) as source:
            self.copies[file] = write_pieces(target, pieces(source))

    def _with_former_fields(self, piece: Piece, stored: pa.Table, kept: Sequence[Column]) -> Piece:
        """Returns a piece with stored values in place of its nulls, so that a removed field keeps its history."""
        arrays = dict(zip(piece.table.column_names, piece.table.columns, strict=True))
        counts = dict(piece.summary.columns)
        for column in kept:
            values = stored[column.name]
            for decoded in (one for one in counts if one.field == column.field):
                values = pc.if_else(arrays[decoded.name].is_null(), values, None)
            if values.null_count < len(values):
                self.former_columns.add(column.name)
                former = Stored(column.field, column.type)
                arrays[former.name] = pc.coalesce(arrays[former.name], values) if former in counts else values
                counts[former] = len(values) - arrays[former.name].null_count
        return Piece(pa.table(arrays), msgspec.structs.replace(piece.summary, columns=tuple(counts.items())))

    def notes(self, layout: Layout, is_used: Callable[[str], bool]) -> Iterator[str]:
        """Yields what the user has to know about the columns that a query uses."""
        uses_value = is_used(VALUE) or is_used(NUMBER)
        uses_any = uses_value or any(is_used(column.name) for column in layout.columns)
        # A map in MessagePack has the same fields with any schema.
        if self.without_bytes and (uses_any if is_protobuf(self.schema) else uses_value):
            yield _describe(self.without_bytes, layout, "--no-raw left no bytes to decode with the present schema")
        if self.without_schema and uses_any:
            yield _describe(self.without_schema, layout, "the query has no Protobuf schema from the cluster")
        for name in sorted(filter(is_used, self.former_columns)):
            yield f"the schema of {layout.topic} no longer has the field {name!r}, so only older files have its values"


def find_outdated(
    archive: TopicFiles,
    partitions: Mapping[int, Sequence[DataFile]],
    schema: TopicSchema | None,
    is_needed: Callable[[DataFile], bool],
) -> OutdatedFiles:
    """Returns the outdated files among those that a query needs."""
    found = OutdatedFiles(schema)
    encoding = "json" if schema is None else schema.encoding
    digest = schema_digest(schema)
    for files in partitions.values():
        if encoding == "json" and not _begins_or_ends_with_protobuf(archive, files):
            continue  # which spares most topics a look into each file
        for file in filter(is_needed, files):
            footer = archive.footer(file)
            if footer.encoding == "protobuf" and not is_protobuf(schema):
                found.without_schema.append(file)
            elif encoding != "json" and (footer.encoding, footer.schema_digest) != (encoding, digest):
                with archive.reading(file.name) as source:
                    if "_raw" in source.schema_arrow.names:
                        found.decodable.append(file)
                    elif not _has_only_json_objects(source, footer):
                        found.without_bytes.append(file)
    return found


def _begins_or_ends_with_protobuf(archive: TopicFiles, files: Sequence[DataFile]) -> bool:
    for file in {*files[:1], *files[-1:]}:
        with contextlib.suppress(ArchiveError, OSError):  # only a query that needs the file fails
            if archive.footer(file).encoding == "protobuf":
                return True
    return False


def _has_only_json_objects(source: pq.ParquetFile, footer: Footer) -> bool:
    """Returns whether all of a file's values are known to be JSON objects, which keep their fields with any schema."""
    return footer.encoding != "protobuf" and VALUE not in source.schema_arrow.names


def _pieces(source: pq.ParquetFile, columns: Sequence[str]) -> Iterator[pa.Table]:
    """Yields those of some columns that a file has, in pieces of about the size in which the log is read."""
    present = [name for name in columns if name in source.schema_arrow.names]
    for number in range(source.num_row_groups):
        group = source.read_row_group(number, present, use_threads=False)
        step = min(PIECE_RECORDS, max(1, len(group) * PIECE_BYTES // group.nbytes))
        for first in range(0, len(group), step):
            yield group.slice(first, step)


def _records(piece: pa.Table, layout: Layout, partition: int) -> list[Record]:
    """Returns archived rows as the records that the log had."""
    arrivals = piece[layout.arrival] if layout.arrival in piece.column_names else pa.nulls(len(piece))
    headers = [
        tuple((one["name"], one["value"]) for one in row) if row else () for row in piece["_headers"].to_pylist()
    ]
    rows = zip(
        piece["_offset"].to_pylist(),
        piece["_timestamp"].cast(pa.int64()).to_pylist(),
        piece["_raw_key"].to_pylist(),
        piece["_raw"].to_pylist(),
        headers,
        arrivals.cast(pa.int64()).to_pylist(),
        strict=True,
    )
    return [Record(layout.topic, partition, *row) for row in rows]


def _describe(files: Sequence[DataFile], layout: Layout, cause: str) -> str:
    last_day = max(file.day for file in files)
    return (
        f"fields that the schema of {layout.topic} got later are null in {format_count(len(files), 'archived file')} "
        f"up to {last_day}, since {cause}"
    )
