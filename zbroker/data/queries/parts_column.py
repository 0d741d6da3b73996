"""Adds the column `_frames` to a query's rows: the further parts of a multipart ZeroMQ message, as a list of blobs.

A record keeps those parts in its headers. The column is computed from `_headers` and not stored, so it also works with
every older archive. "Parts" here are a message's frames, not the cached Parquet files.

Further parts can be large, such as images. `archived_part_bytes` tells the caller whether an archive has any and how
large they get, so that it can leave the column out, or limit DuckDB's threads to save memory.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable

import pyarrow.compute as pc
import pyarrow.parquet as pq

from zbroker.data.archive.columns import Layout
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicFiles
from zbroker.data.archive.store import ArchiveError
from zbroker.data.queries.statement import identifier, literal
from zbroker.formats.message_parts import FRAME_HEADER, frames_column

_NAMES = "_headers.list.element.name"
_VALUES = "_headers.list.element.value"


def column_name(layout: Layout) -> str:
    """Returns the name of a topic's column for further parts."""
    return frames_column(column.name for column in layout.columns)


def is_named(sql: str, layout: Layout) -> bool:
    """Returns whether a query has the column's name."""
    return re.search(rf"\b{column_name(layout)}\b", sql, re.IGNORECASE) is not None


def with_parts(rows: str, layout: Layout) -> str:
    """Returns rows with the column, which is null for a record without further parts."""
    # In `header.name`, DuckDB would prefer a field that is called `header` to the parameter.
    headers = f"list_filter(_headers, lambda header: header['name'] = {literal(FRAME_HEADER)})"
    parts = f"list_transform({headers}, lambda header: coalesce(header['value'], ''::blob))"
    has_parts = f"list_contains(list_transform(_headers, lambda header: header['name']), {literal(FRAME_HEADER)})"
    return f"select *, if({has_parts}, {parts}, null) as {identifier(column_name(layout))} from ({rows})"


def archived_part_bytes(archive: TopicFiles, files: Iterable[DataFile]) -> int | None:
    """Returns about how large the further parts of a record get in some files, or None if no record has such parts."""
    sizes: list[int] = []
    for file in files:
        # Damage is an error only for a query that needs the damaged rows, and that query reports it.
        with contextlib.suppress(ArchiveError), archive.reading(file.name) as opened:
            if has_header(opened, FRAME_HEADER):
                sizes += _header_sizes(opened.metadata)
    return max(sizes, default=None)


def has_header(file: pq.ParquetFile, name: str) -> bool:
    """Returns whether a record of a file has a header. Reads only the names of its headers."""
    for group in range(file.num_row_groups):
        for headers in file.read_row_group(group, columns=[_NAMES], use_threads=False).columns:
            names = pc.struct_field(pc.list_flatten(headers), "name")
            if pc.any(pc.equal(names, name)).as_py():
                return True
    return False


def _header_sizes(metadata: pq.FileMetaData) -> list[int]:
    """Returns the mean bytes of a record's headers in each row group."""
    at = [metadata.schema.column(number).path for number in range(metadata.num_columns)].index(_VALUES)
    groups = map(metadata.row_group, range(metadata.num_row_groups))
    return [group.column(at).total_uncompressed_size // group.num_rows for group in groups if group.num_rows]
