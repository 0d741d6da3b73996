"""Reads a Parquet file in small batches for `zbroker produce --parquet`, and explains a file that cannot be read.

A file may be larger than the memory, so a batch has at most `BATCH_ROWS` rows, and fewer if these would be much larger
than `BATCH_BYTES`. The batches also get the columns that the file does not store: pandas' named ranges, and the fields
in its folders' names. pyarrow's errors become a `BadParquet`, which tells the user what to do.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.formats.parquet_cells import UTC_TIME, ZONED_TIME, ParquetColumn
from zbroker.formats.parquet_metadata import leaves_of, range_indexes, variant_columns, zoned_leaves
from zbroker.formats.parquet_types import HOLDS_JSON
from zbroker.formats.rows import Note

BATCH_ROWS = 2000
BATCH_BYTES = 1 << 20
PROBED_ROWS = 16
COLUMN_BUFFER = 64 << 10
"""Without a buffer, Arrow reads a whole row group, which can be the whole file."""

_MAGIC = b"PAR1"
_OTHER_FORMATS = {
    b"PARE": "it is encrypted; save it without encryption",
    b"ARRO": "it is an Arrow or Feather file; save it as Parquet",
    b"PK\3\4": "it is a ZIP archive or a workbook; unpack it, or save it as CSV",
    b"\x1f\x8b": "it is compressed with gzip; unpack it first",
    b"<": "it looks like a web page; download the file again",
}
_READ_ERRORS = (pa.ArrowException, OSError, ValueError)
_DAMAGE = re.compile(r"checksum|corrupt|file size is|deserialize thrift(?!.*size limit)", re.I)
"""Any other error may also come from an intact file, with a type or a value that Arrow lacks."""

FolderFields = Mapping[str, str | int | None]
"""The fields that the names of a file's folders give all its rows, such as `site=north`."""


class BadParquet(ValueError):
    """A file cannot be loaded. The sentence follows the file's name."""


class ParquetFile:
    """An open file, which can be read several times. Raises `BadParquet`.

    Args:
        first_row: the number of its first row, since the rows of a folder's files are counted together.

    Attributes:
        schema: Arrow's `stored_schema`, followed by columns for the `indexes` and the `folder_fields`.
        indexes: pandas' named ranges. `lost_indexes` names the ranges that belong to other rows than the file's.
        variants: the columns of the type VARIANT.
        row_count: of the whole file.
    """

    def __init__(self, source: BinaryIO, folder_fields: FolderFields | None = None, first_row: int = 1) -> None:
        _check_ends(source)
        try:
            self._file = pq.ParquetFile(
                source,
                buffer_size=COLUMN_BUFFER,
                pre_buffer=False,
                page_checksum_verification=True,
                coerce_int96_timestamp_unit="us",  # in ns, a date such as 9999-12-31 overflows without an error
            )
            self.schema = self._file.schema_arrow
            names = Counter(self.schema.names)
        except _READ_ERRORS as error:
            raise _unreadable("its list of columns", error) from None
        self.row_count: int = self._file.metadata.num_rows
        if repeated := [name for name, count in names.items() if count > 1]:
            raise BadParquet(f"several columns are called {repeated[0]!r}; give each column its own name")
        self._first_row = first_row
        self.variants = variant_columns(self._file)
        self.folder_fields = {name: value for name, value in (folder_fields or {}).items() if name not in names}
        ranges = {name: ids for name, ids in range_indexes(self.schema).items() if name not in self.folder_fields}
        self.indexes = {name: ids for name, ids in ranges.items() if len(ids) == self.row_count}
        self.lost_indexes = [name for name in ranges if name not in self.indexes]
        self.stored_schema = self.schema
        for name, array in self._unstored(0, 0).items():
            self.schema = self.schema.append(pa.field(name, array.type))

    def columns(self, note: Note) -> list[ParquetColumn]:
        """Returns a converter for each column."""
        is_from_spark = any(name.startswith(b"org.apache.spark.") for name in self._file.metadata.metadata or ())
        zoned = zoned_leaves(self._file)
        stored_types = (
            _stored_type(leaf, is_from_spark=is_from_spark, is_zoned=number in zoned)
            for number, leaf in enumerate(self._file.schema)
        )
        columns = []
        for field in self.schema:
            own = tuple(islice(stored_types, len(leaves_of(field.type)))) or ("NONE",)
            is_json = HOLDS_JSON.items() <= (field.metadata or {}).items() and not pa.types.is_nested(field.type)
            columns.append(ParquetColumn(field.name, note, ("JSON",) if is_json else own))
        return columns

    def batches(self) -> Iterator[tuple[range, Any]]:
        """Yields each batch after the numbers of its rows."""
        done = 0
        for group in range(self._file.num_row_groups):
            try:
                for batch in self._read(group, self._batch_rows(group)):
                    arrays = [*batch.columns, *self._unstored(done, len(batch)).values()]
                    first = self._first_row + done
                    yield range(first, first + len(batch)), pa.record_batch(arrays, self.schema.names)
                    done += len(batch)
            except _READ_ERRORS as error:
                raise _unreadable(f"{self._failing_part(group)} from row {done + 1:,} on", error) from None
        if done < self.row_count:
            raise _unreadable(f"the part from row {done + 1:,} on", f"expected {self.row_count:,} rows")

    def _unstored(self, start: int, count: int) -> dict[str, Any]:
        """Returns some rows of the columns that the file does not store."""
        indexes = {name: pa.array(ids[start : start + count], pa.int64()) for name, ids in self.indexes.items()}
        return indexes | {name: pa.repeat(value, count) for name, value in self.folder_fields.items()}

    def _failing_part(self, group: int) -> str:
        """Names the first column of a row group that cannot be read by itself."""
        for field in self.stored_schema:
            try:
                for _ in self._read(group, BATCH_ROWS, [field.name]):
                    pass
            except _READ_ERRORS:
                return f"the column {field.name!r} of the type {field.type}"
        return "the part"

    def _read(self, group: int, rows: int, columns: list[str] | None = None) -> Iterator[Any]:
        for batch in filter(len, self._file.iter_batches(rows, [group], columns, use_threads=False)):
            batch.validate(full=True)
            yield batch

    def _batch_rows(self, group: int) -> int:
        """Returns how many rows make a batch. The first rows are measured, since a repeated value is stored once."""
        probe = next(self._read(group, PROBED_ROWS), None)
        if probe is None:
            return BATCH_ROWS
        arrays = [one.dictionary_decode() if pa.types.is_dictionary(one.type) else one for one in probe.columns]
        stored = self._file.metadata.row_group(group)
        stored_bytes: int = stored.total_byte_size // max(1, stored.num_rows)
        probed_bytes: int = sum(array.get_total_buffer_size() for array in arrays) // len(probe)
        return min(BATCH_ROWS, 1 + BATCH_BYTES // max(1, stored_bytes, probed_bytes))


def _stored_type(leaf: Any, *, is_from_spark: bool, is_zoned: bool) -> str:
    """Returns the name of a leaf's logical type."""
    if is_from_spark and leaf.physical_type == "INT96":
        return UTC_TIME
    if is_zoned and leaf.physical_type == "INT96":
        return ZONED_TIME
    if leaf.converted_type == "INTERVAL":  # pyarrow calls this logical type unknown
        return "INTERVAL"
    return str(leaf.logical_type.type)


def _check_ends(source: BinaryIO) -> None:
    """Raises unless a file begins and ends as Parquet does."""
    start = source.read(len(_MAGIC))
    if not start:
        raise BadParquet("the file is empty")
    if start != _MAGIC:
        causes = (cause for mark, cause in _OTHER_FORMATS.items() if start.startswith(mark))
        raise BadParquet(next(causes, "it is not a Parquet file; for text, use --csv or --jsonl with `< FILE`"))
    source.seek(-len(_MAGIC), os.SEEK_END)
    if source.read() != _MAGIC:
        raise BadParquet("the file is cut off, or is still being written; copy or download it again")


def _unreadable(part: str, cause: object) -> BadParquet:
    detail = " ".join(str(cause).split()).rstrip(".")
    if _DAMAGE.search(detail):
        return BadParquet(f"{part} is damaged ({detail}); copy or download the file again")
    return BadParquet(
        f"pyarrow {pa.__version__} cannot read {part} ({detail}); if the program that wrote the file can read it, save "
        "it with another type or compression, such as text and zstd, and otherwise copy the file again"
    )
