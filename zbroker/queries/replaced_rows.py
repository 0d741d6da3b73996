"""Leaves the replaced versions of windows' results out of a query, by the rule of `formats.row_versions`."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import duckdb

from zbroker.archive.columns import Layout
from zbroker.archive.files import DataFile
from zbroker.archive.folders import TopicFiles
from zbroker.archive.store import ArchiveError
from zbroker.formats.row_versions import FAILED_HEADER, ROW_HEADER
from zbroker.queries.parts_column import has_header
from zbroker.queries.statement import identifier, literal

_PLACE = "concat_ws(' ', _partition, _generation, _offset)"
_ROW = f"nullif(list_filter(_headers, lambda header: header.name = {literal(ROW_HEADER)})[-1].value, ''::blob)"
_HAS_FAILED = f"list_contains(list_transform(_headers, lambda header: header.name), {literal(FAILED_HEADER)})"


def newest_files_have_rows(archive: TopicFiles, files: Sequence[DataFile]) -> bool:
    """Returns whether the last of some files of any partition has rows. Older bridges do not set `Layout.has_rows`."""
    for file in {file.partition: file for file in files}.values():
        # Damage is an error only for a query that needs the damaged rows, and that query reports it.
        with contextlib.suppress(ArchiveError), archive.reading(file.name) as opened:
            if has_header(opened, ROW_HEADER):
                return True
    return False


def without_replaced(connection: duckdb.DuckDBPyConnection, records: str, candidates: str, layout: Layout) -> str:
    """Returns the query for records without those `candidates` that another candidate replaces.

    The replaced records are looked up once, so that the query's own conditions still skip row groups.
    """
    replaced = f"temp.main.{identifier(f'replaced in {layout.topic}')}"
    arrival = identifier(layout.arrival)
    connection.execute(f"""
        create or replace temp table {replaced} as
        with versions as (
            select {_ROW} as id, {_PLACE} as place, _partition, _generation, _offset, {arrival} as arrival
            from ({candidates}) where id is not null and not {_HAS_FAILED}
            qualify count(*) over (partition by id) > 1
        ), last_in_partition as (
            from versions
            qualify row_number() over (partition by id, _partition order by _generation desc, _offset desc) = 1
        ), newest as (
            from last_in_partition
            qualify row_number() over (partition by id order by arrival desc nulls last, _partition desc) = 1
        )
        select place from versions except select place from newest
    """)
    if not connection.execute(f"select 1 from {replaced} limit 1").fetchall():
        return records
    kept = f"select * from ({records}) where {_PLACE} not in (select place from {replaced})"
    return f"{kept} order by _partition, _generation, _offset"  # the lookup is a join, which keeps no order
