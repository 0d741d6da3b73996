"""Copies a query's live records to temporary files, which DuckDB can scan any number of times in little memory."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.data.archive.file_writer import with_schema


class LiveFiles:
    """Takes tables of one topic. A file ends where a table has a new column.

    Attributes:
        paths: the files so far.
        filled: the columns that have a value.
    """

    def __init__(self, folder: Path) -> None:
        self.paths: list[str] = []
        self.filled: set[str] = set()
        self._folder = folder
        self._writer: pq.ParquetWriter | None = None

    def add(self, table: pa.Table) -> None:
        """Writes a table. Columns that no table has had are left out, since writing nulls takes time too."""
        schema = table.schema if self._writer is None else pa.unify_schemas([self._writer.schema, table.schema])
        if self._writer is None or self._writer.schema != schema:
            self.close()
            self.paths.append(str(self._folder / f"{len(self.paths)}.parquet"))
            self._writer = pq.ParquetWriter(
                self.paths[-1], schema, compression="lz4", use_dictionary=False, write_statistics=["_timestamp"]
            )
        self._writer.write_table(with_schema(table, schema))
        self.filled.update(name for name in table.column_names if table[name].null_count < len(table))

    def close(self) -> None:
        """Finishes the last file."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None
