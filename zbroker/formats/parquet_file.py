"""Reads a Parquet file in small batches, and says what is wrong with a file that cannot be read."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.formats.parquet_cells import UTC_TIME, ParquetColumn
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


class BadParquet(ValueError):
    """A file cannot be loaded. The sentence follows the file's name."""


class ParquetFile:
    """An open file, which can be read several times. Raises `BadParquet`.

    Attributes:
        schema: Arrow's.
        row_count: of the whole file.
    """

    def __init__(self, source: BinaryIO) -> None:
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

    def columns(self, note: Note) -> list[ParquetColumn]:
        """Returns a converter for each column."""
        is_from_spark = any(name.startswith(b"org.apache.spark.") for name in self._file.metadata.metadata or ())
        stored_types = (_stored_type(leaf, is_from_spark=is_from_spark) for leaf in self._file.schema)
        columns = []
        for field in self.schema:
            own = tuple(islice(stored_types, _leaf_count(field.type)))
            is_json = HOLDS_JSON.items() <= (field.metadata or {}).items() and not pa.types.is_nested(field.type)
            columns.append(ParquetColumn(field.name, note, ("JSON",) if is_json else own))
        return columns

    def batches(self) -> Iterator[tuple[range, Any]]:
        """Yields each batch after the numbers of its rows, which are counted from 1."""
        first = 1
        try:
            for group in range(self._file.num_row_groups):
                for batch in self._read(group, self._batch_rows(group)):
                    batch.validate(full=True)
                    yield range(first, first + len(batch)), batch
                    first += len(batch)
        except _READ_ERRORS as error:
            raise _unreadable(f"the part from row {first:,} on", error) from None
        if first <= self.row_count:
            raise _unreadable(f"the part from row {first:,} on", f"expected {self.row_count:,} rows")

    def _read(self, group: int, rows: int) -> Iterator[Any]:
        return filter(len, self._file.iter_batches(rows, [group], use_threads=False))

    def _batch_rows(self, group: int) -> int:
        """Returns how many rows make a batch. The first rows are measured, since a repeated value is stored once."""
        probe = next(self._read(group, PROBED_ROWS), None)
        if probe is None:
            return BATCH_ROWS
        probe.validate(full=True)
        arrays = [one.dictionary_decode() if pa.types.is_dictionary(one.type) else one for one in probe.columns]
        stored = self._file.metadata.row_group(group)
        stored_bytes: int = stored.total_byte_size // max(1, stored.num_rows)
        probed_bytes: int = sum(array.get_total_buffer_size() for array in arrays) // len(probe)
        return min(BATCH_ROWS, 1 + BATCH_BYTES // max(1, stored_bytes, probed_bytes))


def _stored_type(leaf: Any, *, is_from_spark: bool) -> str:
    """Returns the name of a leaf's logical type."""
    if is_from_spark and leaf.physical_type == "INT96":
        return UTC_TIME
    if leaf.converted_type == "INTERVAL":  # pyarrow calls this logical type unknown
        return "INTERVAL"
    return str(leaf.logical_type.type)


def _leaf_count(kind: Any) -> int:
    """Returns how many of Parquet's columns hold a value of one of Arrow's types."""
    kind = getattr(kind, "storage_type", kind)
    return sum(_leaf_count(kind.field(at).type) for at in range(kind.num_fields)) or 1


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
    if isinstance(cause, NotImplementedError):
        return BadParquet(f"pyarrow {pa.__version__} cannot read {part} ({detail}); try a newer pyarrow")
    return BadParquet(f"{part} is damaged ({detail}); copy or download the file again")
