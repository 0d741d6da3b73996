"""Writes tables as one Parquet file, in memory that does not grow with the file.

A file's columns are fixed before its first row, but a field may first appear in its last record. So the tables wait,
compressed, in a temporary file.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from zbroker.data.archive.files import FOOTER_KEY
from zbroker.data.archive.seal import ALL_TIMES, SealingWriter

SPOOL_MEMORY_BYTES = 16 << 20
"""Smaller files never touch the local disk, which may be an SD card."""
GROUP_ROWS = 122_880
GROUP_BYTES = 24 << 20
"""A row group ends at whichever limit comes first."""

_DELTA_COLUMNS = ("_timestamp", "_offset")


def with_schema(table: pa.Table, schema: pa.Schema) -> pa.Table:
    """Returns a table with a schema's columns. Columns that it lacks are null."""
    present = dict(zip(table.column_names, table.columns, strict=True))
    columns = [present[one.name] if one.name in present else pa.nulls(len(table), one.type) for one in schema]
    return pa.Table.from_arrays(columns, schema=schema)


def write_file(
    file: Any, schema: pa.Schema, footer: bytes, groups: Iterable[pa.Table], with_nan: Collection[str] = ()
) -> None:
    """Writes row groups to an open file, with the archive's encodings and its seal.

    Args:
        with_nan: the columns that have a NaN. They get no statistics: a minimum and a maximum leave NaN out, so DuckDB
            and Polars would skip rows that match a filter, and keep rows that do not.
    """
    sealing = SealingWriter(file)
    times: list[int] = []
    with pq.ParquetWriter(
        sealing,
        schema.with_metadata({FOOTER_KEY: footer}),
        compression="zstd",
        use_dictionary=[name for name in schema.names if name not in (*_DELTA_COLUMNS, "_raw")],
        column_encoding=dict.fromkeys(_DELTA_COLUMNS, "DELTA_BINARY_PACKED"),
        write_statistics=[name for name in schema.names if name not in with_nan],
        write_page_checksum=True,
    ) as writer:
        for group in groups:
            writer.write_table(group)
            times += _extreme_times(group)
        sealing.expect_footer()
    sealing.finish(_covering(times))


def _extreme_times(table: pa.Table) -> list[int]:
    return list(pc.min_max(table["_timestamp"].cast(pa.int64())).as_py().values()) if len(table) else []


def _covering(times: list[int]) -> range:
    return range(min(times, default=0), min(max(times, default=0) + 1, ALL_TIMES.stop))


class Spool:
    """The tables of one file."""

    def __init__(self) -> None:
        self._file = tempfile.SpooledTemporaryFile(SPOOL_MEMORY_BYTES)  # noqa: SIM115
        self._sizes: list[int] = []
        self._with_nan: set[str] = set()
        self._times: list[int] = []

    @property
    def times(self) -> range:
        """Covers the timestamps of all tables."""
        return _covering(self._times)

    def add(self, table: pa.Table) -> None:
        """Keeps a table."""
        self._times += _extreme_times(table)
        for name, column in zip(table.column_names, table.columns, strict=True):
            if column.type == pa.float64() and pc.any(pc.is_nan(column)).as_py():
                self._with_nan.add(name)
        buffer = pa.BufferOutputStream()
        options = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
        with pa.ipc.new_stream(buffer, table.schema, options=options) as writer:
            writer.write_table(table)
        self._sizes.append(self._file.write(buffer.getvalue()))

    def write_to(
        self, file: Any, schema: pa.Schema, footer: bytes, on_progress: Callable[[], None] = lambda: None
    ) -> None:
        """Writes all tables to an open file. Calls `on_progress` after each row group."""

        def tables() -> Iterator[pa.Table]:
            for group in self._row_groups(schema):
                yield pa.concat_tables(group)
                on_progress()

        write_file(file, schema, footer, tables(), self._with_nan)

    def close(self) -> None:
        """Drops the tables."""
        self._file.close()

    def _row_groups(self, schema: pa.Schema) -> Iterator[list[pa.Table]]:
        self._file.seek(0)
        options = pa.ipc.IpcReadOptions(use_threads=False)
        group: list[pa.Table] = []
        for size in self._sizes:
            table = pa.ipc.open_stream(self._file.read(size), options=options).read_all()
            group.append(with_schema(table, schema))
            if sum(map(len, group)) >= GROUP_ROWS or sum(one.nbytes for one in group) >= GROUP_BYTES:
                yield group
                group = []
        if group:
            yield group
