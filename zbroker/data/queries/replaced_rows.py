"""Hides the replaced versions of a stream app's results from a query.

An app may correct a window's result or a table's total, by writing another record with the same *row id* in a header.
The log keeps both, so a `sum` would count that row twice. Only the newest version counts: within a partition the last
one, and between partitions the one that arrived last. `formats.row_versions` applies the same rule to a consumer's
records, and this module is its form in SQL.

There are two further cases:

- A record can *remove* other rows by listing their ids, as when two sessions merge. It then counts as a version of each
  of those rows, in which the row is absent.
- Before an app changed from `.to()` to `.to_table()`, it wrote updates without an id. If a table record with the same
  key follows them, they get an *implied id* from their key, and in a table of windows also from their timestamp. So
  they replace each other, and the table record removes the last of them.

For example, the offsets 3 and 9 both have the row id `a`, and 5 has `b`. `find_replaced` puts the place of offset 3
into a temporary table, and the query sees only 5 and 9.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence

import duckdb

from zbroker.data.archive.columns import Layout
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicFiles
from zbroker.data.archive.store import ArchiveError
from zbroker.data.queries.parts_column import has_header
from zbroker.data.queries.scope import SqlWithParameters
from zbroker.data.queries.statement import identifier, literal
from zbroker.formats.row_versions import (
    FAILED_HEADER,
    IMPLIED,
    KEYS,
    REPLACE_UPDATES,
    REPLACES_HEADER,
    ROW_HEADER,
    TABLE_HEADER,
    UPDATE_HEADER,
    WINDOWS,
)

_PLACE = "concat_ws(' ', _partition, _generation, _offset)"
"""Identifies a record within a topic."""
_VALUE = "list_filter(_headers, lambda header: header['name'] = {})[-1].value::varchar"
"""A header's value. The cast keeps spaces, and escapes the bytes that are no text."""
_ROW = _VALUE.format(literal(ROW_HEADER))
_REMOVED = f"string_split({_VALUE.format(literal(REPLACES_HEADER))}, ' ')"
_KIND = _VALUE.format(literal(TABLE_HEADER))
_HAS = "coalesce(list_contains(list_transform(_headers, lambda header: header['name']), {}), false)"
_HAS_FAILED = _HAS.format(literal(FAILED_HEADER))
_KINDS = ", ".join(literal(kind.decode()) for kind in REPLACE_UPDATES)
_ORDER = "(coalesce(epoch_ms(arrival), 0), _partition, _generation, _offset)"
_DELETES_KEY = f"own_id is null and _tombstone and kind = {literal(KEYS.decode())}"
_IMPLIED_ID = f"concat({literal(IMPLIED)}, if(kind = {literal(WINDOWS.decode())}, epoch_ms(_timestamp), 0), ' ', _key)"


def newest_files_have(archive: TopicFiles, files: Sequence[DataFile], header: str) -> bool:
    """Returns whether the last of some files of any partition has a record with a header."""
    return _have_header(archive, {file.partition: file for file in files}.values(), header)


def have_removable_rows(archive: TopicFiles, files: Sequence[DataFile]) -> bool:
    """Returns whether some files have a row that a record with any other timestamp may remove."""
    return _have_header(archive, reversed(files), REPLACES_HEADER)


def _have_header(archive: TopicFiles, files: Iterable[DataFile], name: str) -> bool:
    for file in files:
        # Damage is an error only for a query that needs the damaged rows, and that query reports it.
        with contextlib.suppress(ArchiveError), archive.reading(file.name) as opened:
            if has_header(opened, name):
                return True
    return False


def has_repeated_updates(connection: duckdb.DuckDBPyConnection, rows: SqlWithParameters) -> bool:
    """Returns whether some rows have several updates from `.to()` with the same key."""
    is_update = f"{_HAS.format(literal(UPDATE_HEADER))} and not {_HAS_FAILED}"
    own_columns = f"select _key, _headers from ({rows.sql})"
    sql = f"select 1 from ({own_columns}) where {is_update} group by _key having count(*) > 1 limit 1"
    return bool(connection.execute(sql, rows.parameters).fetchall())


def without_replaced(connection: duckdb.DuckDBPyConnection, records: str, candidates: str, layout: Layout) -> str:
    """Returns the query for records without those `candidates` that another candidate replaces or removes.

    The replaced records are looked up once, so that the query's own conditions still skip row groups.
    """
    is_kept = find_replaced(connection, candidates, layout)
    if is_kept is None:
        return records
    kept = f"select * from ({records}) where {is_kept}"
    return f"{kept} order by _partition, _generation, _offset"  # the lookup is a join, which keeps no order


def find_replaced(connection: duckdb.DuckDBPyConnection, candidates: str, layout: Layout) -> str | None:
    """Returns the condition that a record is no replaced candidate, or None if no candidate is replaced.

    `candidates` is the query for the records that may replace each other. The condition reads a temporary table, which
    the next call for the same topic replaces.
    """
    replaced = f"temp.main.{identifier(f'replaced in {layout.topic}')}"
    arrival = identifier(layout.arrival)
    # `named` reads the headers. `table_keys` and `table_ends` find each key's newest table record, and `implied` gives
    # ids to the records up to it. `results` has each record's id and the ids that it removes. `versions` has a row for
    # each of both, for the ids that occur more than once. `newest` is the version that counts for each id.
    connection.execute(f"""
        create or replace temp table {replaced} as
        with own_columns as (  -- without the fields, whose names could hide the names below
            select _headers, _key, _timestamp, _tombstone, _partition, _generation, _offset, {arrival} as arrival
            from ({candidates})
        ), named as (
            select * exclude (_headers), nullif({_ROW}, '') as own_id, {_REMOVED} as own_removed,
                if(own_id is not null and {_KIND} in ({_KINDS}), {_KIND}, null) as own_kind
            from own_columns where not {_HAS_FAILED}
        ), table_keys as (
            select _key, arg_max(own_kind, {_ORDER}) as kind, arg_max(own_id, {_ORDER}) as key_row
            from named where own_kind is not null group by _key
        ), table_ends as (  -- the newest table record of each key
            select _key, kind, key_row, max({_ORDER}) as table_end
            from named join table_keys using (_key) where own_kind is not null or ({_DELETES_KEY}) group by all
        ), implied as (
            select *, if(
                if(_partition = table_end[2], (_generation, _offset) <= (table_end[3], table_end[4]),
                    {_ORDER} <= table_end) and kind is not null,
                {_IMPLIED_ID}, null
            ) as implied_id
            from named left join table_ends using (_key)
        ), results as (
            select
                coalesce(own_id, implied_id) as id,
                case
                    when own_id is not null then list_append(own_removed, implied_id)
                    when {_DELETES_KEY} then [implied_id, key_row]
                    when _tombstone then [implied_id]
                end as removed,
                _partition, _generation, _offset, arrival
            from implied where id is not null
        ), versions as (
            from (
                select id, true as is_present, * exclude (id, removed) from results
                union all select unnest(removed), false, * exclude (id, removed) from results
            )
            where id != '' qualify count(*) over (partition by id) > 1
        ), last_in_partition as (
            from versions qualify row_number() over (
                partition by id, _partition order by _generation desc, _offset desc, is_present
            ) = 1
        ), newest as (
            from last_in_partition
            qualify row_number() over (partition by id order by arrival desc nulls last, _partition desc) = 1
        )
        select {_PLACE} as place from versions where is_present except select {_PLACE} from newest where is_present
    """)
    if not connection.execute(f"select 1 from {replaced} limit 1").fetchall():
        return None
    return f"{_PLACE} not in (select place from {replaced})"
