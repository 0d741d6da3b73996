"""Shows a topic's files to DuckDB as one view."""

from __future__ import annotations

import glob

import duckdb
import pyarrow as pa

from zbroker.history.archive import TopicFiles
from zbroker.history.columns import FIRST_COLUMNS, LAST_COLUMNS
from zbroker.history.locations import is_s3
from zbroker.history.statement import TablePath, identifier, literal
from zbroker.history.topic_table import Selection, TopicTable

_SQL_TYPES = {
    pa.string(): "varchar",
    pa.binary(): "blob",
    pa.bool_(): "boolean",
    pa.int32(): "integer",
    pa.int64(): "bigint",
    pa.float64(): "double",
    FIRST_COLUMNS["_timestamp"]: "timestamptz",
    LAST_COLUMNS["_headers"]: "struct(name varchar, value blob)[]",
}


def select_records(
    connection: duckdb.DuckDBPyConnection, table: TopicTable, archive: TopicFiles | None, selection: Selection
) -> str:
    """Returns the query that gives a topic's rows."""
    schema = table.layout.schema(raw=True)
    parts = []
    paths = []
    if archive is not None:
        paths = [archive.store.full_path(archive.path(file.name)) for file in table.archived]
    if archive is not None and paths and is_s3(archive.store.location):
        parts.append(_select_from_bucket(connection, table.layout.topic, archive, paths, schema))
        paths = []
    if paths or table.live:
        parts.append(_select_from_files([*paths, *table.live], schema))
    rows = " union all ".join(parts) or _select_nothing(schema)
    if selection.until is not None:
        rows = f"select * from ({rows}) where _timestamp < {_time(selection.until)}"
    if table.compacted and not selection.all_versions:
        rows = _newest_of_each_key(rows)
    if selection.since is not None:
        rows = f"select * from ({rows}) where _timestamp >= {_time(selection.since)}"
    return rows


def create_view(connection: duckdb.DuckDBPyConnection, path: TablePath, rows: str) -> None:
    """Gives rows the name by which a query asks for them."""
    names = [identifier(part) for part in path]
    for depth in range(1, len(names)):
        connection.execute(f"create schema if not exists {'.'.join(names[:depth])}")
    connection.execute(f"create or replace view {'.'.join(names)} as {rows}")


def _select_from_files(paths: list[str], schema: pa.Schema) -> str:
    # With a schema, DuckDB need not open all files first, as it does for `union_by_name`.
    files = ", ".join(literal(glob.escape(path)) for path in paths)
    columns = ", ".join(
        f"{literal(one.name)}: {{name: {literal(one.name)}, type: '{_SQL_TYPES[one.type]}', default_value: null}}"
        for one in schema
    )
    return f"select * from read_parquet([{files}], schema = map {{{columns}}}, hive_partitioning = false)"


def _select_from_bucket(
    connection: duckdb.DuckDBPyConnection, topic: str, archive: TopicFiles, paths: list[str], schema: pa.Schema
) -> str:
    """DuckDB would have to download an extension for S3, so pyarrow reads the files."""
    import pyarrow.dataset

    name = f"archive of {topic}"
    options = pyarrow.dataset.ParquetFragmentScanOptions(page_checksum_verification=True)
    file_format = pyarrow.dataset.ParquetFileFormat(default_fragment_scan_options=options)
    connection.register(name, pyarrow.dataset.dataset(paths, schema, file_format, archive.store.filesystem))
    return f"select * from {identifier(name)}"


def _select_nothing(schema: pa.Schema) -> str:
    columns = ", ".join(f"null::{_SQL_TYPES[one.type]} as {identifier(one.name)}" for one in schema)
    return f"select {columns} where false"


def _newest_of_each_key(rows: str) -> str:
    """A key that has moved because partitions were added has a record in two partitions. Their times decide."""
    in_partition = "partition by _partition, _key order by _generation desc, _offset desc"
    in_topic = "partition by _key order by _timestamp desc, _partition desc"
    rows = f"select * from ({rows}) qualify row_number() over ({in_partition}) = 1"
    return f"select * from ({rows}) qualify row_number() over ({in_topic}) = 1 and not _tombstone"


def _time(timestamp: int) -> str:
    return f"make_timestamptz({timestamp * 1000}::bigint)"
