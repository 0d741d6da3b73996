"""Finds a topic's columns and their traits for a query, from the summaries of its parts and the archive's footers.

A topic need not have a schema, so its columns are the fields that its records have. Summaries and footers tell these
without a scan. Only a part of which the query sees some of the records is read, since the others must not add columns.
So the columns and their order follow from the query's records, however these are spread over cached parts.

At most `COLUMNS_MAX` fields get a column. A topic can have more, as when a device uses timestamps as names. The other
fields' values lie in `_misfits`, and the table has `has_more_fields`. Then `add_named_fields` gives columns to the
fields that the query names, and `choose_fields_for_star` picks the most useful ones for `*`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import duckdb
import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from zbroker.client.periods import ALWAYS, Period
from zbroker.data.archive.columns import COLUMNS_MAX, ColumnType, Layout
from zbroker.data.archive.conversion import NO_COLUMN, may_be_data
from zbroker.data.archive.files import DataFile
from zbroker.data.archive.folders import TopicFiles
from zbroker.data.archive.locations import is_s3
from zbroker.data.archive.store import ArchiveError
from zbroker.data.archive.traits import Trait, not_finite_in, united
from zbroker.data.columns.pieces import fields_in, types_for_queries
from zbroker.data.columns.summary import count_values, traits_of_all
from zbroker.data.columns.union import Cut
from zbroker.data.queries.statement import Node
from zbroker.data.queries.table_contents import TopicTable
from zbroker.formats.message_parts import further_parts

KEY_COLUMNS = 20
"""If a topic has too many fields, `*` shows so many fields of each key even if each occurs only once."""
BUCKET_READS = 32
"""So many footers are read from S3 at once, since each read mostly waits."""

_TRAIT_OF_TYPE = {"double": Trait.FRACTIONS, "unsigned": Trait.FRACTIONS, "text": Trait.DIGITS}
"""The traits that an archived column is assumed to have, because a footer cannot rule them out."""


def add_stored_fields(table: TopicTable) -> set[str]:
    """Adds to a table what its parts say, and returns the fields that have a value in them."""
    cuts = [(Cut(part, part.offsets), ALWAYS) for parts in table.outdated.copies.values() for part in parts]
    cuts += [(cut, table.period) for cut in table.cuts if cut.part.may_have(table.period)]
    summaries = [cut.part.summary for cut, _ in cuts]
    fields: dict[str, None] = {}
    for cut, period in cuts:
        if len(fields) <= COLUMNS_MAX:
            _add_fields(fields, cut, period, table)
        if cut.part.summary.part_bytes is not None and (table.part_bytes is not None or _has_parts(cut, period)):
            table.part_bytes = max(table.part_bytes or 0, cut.part.summary.part_bytes)
    types = _types_in(table)
    table.add_columns({field: types.get(field, "text") for field in fields})
    table.layout = table.layout.including(types_for_queries(table.declared))
    known = {column.field for column in table.layout.columns}
    table.has_more_fields |= not known.issuperset(fields) or any(one.has_more_fields for one in summaries)
    table.null_fields.update(*(one.null_fields for one in summaries))
    table.foreign_format = table.foreign_format or (summaries[0].foreign_format if summaries else None)
    table.has_rows |= any(one.has_rows for one in summaries)
    table.has_removable_rows |= any(one.has_removable_rows for one in summaries)
    table.is_table |= any(one.is_table for one in summaries)
    table.has_updates |= any(one.has_updates for one in summaries)
    _add_traits(table)
    return set(fields)


def add_archived_traits(table: TopicTable, archive: TopicFiles, is_needed: Callable[[DataFile], bool]) -> None:
    """Adds the traits of `table.archived`. The layout must be the archive's.

    A footer tells only of misfits, and of numbers that are not finite.

    Args:
        is_needed: tells whether the query may see a file's records.
    """
    if not table.archived:
        return
    with_misfits: set[str] = set()
    for file in table.archived:
        if file.has_misfits:
            try:
                with_misfits.update(archive.footer(file).misfits)
            except (ArchiveError, OSError):  # only a query that needs the file fails
                with_misfits.update(column.name for column in table.layout.columns)
    columns = table.layout.columns
    not_finite = _find_not_finite(table, archive, is_needed)
    table.has_more_fields |= NO_COLUMN in with_misfits
    table.traits = united(
        table.traits or {},
        {column.field: _TRAIT_OF_TYPE[column.type] for column in columns if column.type in _TRAIT_OF_TYPE},
        {column.field: Trait.MISFITS for column in columns if column.name in with_misfits},
        {column.field: Trait.NOT_FINITE for column in columns if column.name in not_finite},
    )
    if NO_COLUMN in with_misfits:
        table.archived_fields = {column.field for column in columns if not may_be_data(column.field)}


def _find_not_finite(table: TopicTable, archive: TopicFiles, is_needed: Callable[[DataFile], bool]) -> set[str]:
    """Returns the columns in which a needed file may have a NaN or an infinity."""
    doubles = {column.name for column in table.layout.columns if column.type == "double"}

    def look(file: DataFile) -> set[str]:
        try:
            if not (doubles and is_needed(file)):
                return set()
            with archive.reading(file.name) as source:
                return not_finite_in(source.metadata, doubles)
        except (ArchiveError, OSError):  # only a query that needs the file fails
            return doubles

    if not is_s3(archive.store.location):
        return set().union(*map(look, table.archived))
    with ThreadPoolExecutor(BUCKET_READS) as pool:
        return set().union(*pool.map(look, table.archived))


def names_in(nodes: Iterable[Node]) -> set[str]:
    """Returns the names in a query that may be those of fields."""
    places = ("column_names", "using_columns", "exclude_list")
    return {name for node in nodes for place in places for name in node.get(place, ()) if type(name) is str}


def add_named_fields(
    connection: duckdb.DuckDBPyConnection, table: TopicTable, rows: Callable[[], str], names: Collection[str]
) -> None:
    """Gives columns to the fields that a query names, if other fields have taken all columns.

    Args:
        rows: returns the query for the table's rows, with its present layout.
        names: from `names_in`.
    """
    if not (table.has_more_fields and names):
        return
    known = {name.casefold() for name in table.layout.schema(raw=True).names}
    if not (names := [name for name in names if name.casefold() not in known]):  # which spares a scan of all history
        _add_traits(table)
        return
    keys = f"select unnest(try(json_keys(_misfits))) as key from ({rows()}) where _misfits is not null"
    found = f"select distinct key from ({keys}) where lower(key) in (select lower(unnest(?::varchar[]))) order by key"
    _include(table, [field for (field,) in connection.execute(found, [sorted(names)]).fetchall()])


def choose_fields_for_star(
    connection: duckdb.DuckDBPyConnection, table: TopicTable, rows: Callable[[], str], archived: Layout | None
) -> None:
    """Gives the columns to each key's most frequent fields, if there are too many fields for all to have one.

    Fields are ranked within each key. So a device that uses times as names cannot crowd out the fields of other
    devices.

    Args:
        rows: returns the query for the table's rows, with its present layout.
        archived: the archive's columns, which stay.
    """
    before = table.layout
    if not table.has_more_fields or (len(before.columns) < COLUMNS_MAX and table.archived_fields is None):
        return
    kept = {*table.declared, *(one.field for one in archived.columns)} if archived else set(table.declared)
    table.layout = msgspec.structs.replace(before, columns=tuple(one for one in before.columns if one.field in kept))
    sql = f"""
        with found as (
            select _key, unnest(try(json_keys(_misfits))) as field from ({rows()}) where _misfits is not null
        ), ranked as (
            select field, count(*) as n, row_number() over (partition by _key order by count(*) desc, field) as place
            from found where field not in (select unnest(?::varchar[])) group by _key, field
        )
        select field from ranked where place <= {KEY_COLUMNS} or n > 1
        group by field order by min(place), field limit {COLUMNS_MAX}
    """
    chosen = [field for (field,) in connection.execute(sql, [sorted(kept)]).fetchall()]
    shown = {*kept, *chosen}
    table.layout = msgspec.structs.replace(before, columns=tuple(one for one in before.columns if one.field in shown))
    _include(table, chosen)


def _include(table: TopicTable, fields: Sequence[str]) -> None:
    types = _types_in(table)
    table.layout = table.layout.including({field: types.get(field, "text") for field in fields})
    _add_traits(table)


def _types_in(table: TopicTable) -> dict[str, ColumnType]:
    """Returns for each field the type in which most of its values are stored, so that few have to be moved."""
    counts = count_values([part.summary for part in table.parts])
    return table.declared | {column.field: column.type for column, _ in reversed(counts.most_common())}


def _add_traits(table: TopicTable) -> None:
    types = {column.field: column.type for column in table.layout.columns}
    summaries = [part.summary for part in table.parts]
    moved = {one.field for one in count_values(summaries) if types.get(one.field, one.type) != one.type}
    if table.archived_fields is not None:
        moved |= types.keys() - table.archived_fields
    table.traits = united(table.traits or {}, traits_of_all(summaries, set(types)), dict.fromkeys(moved, Trait.MISFITS))


def _is_whole(cut: Cut, period: Period) -> bool:
    summary = cut.part.summary
    return cut.offsets == summary.offsets and summary.oldest in period and summary.newest in period


def _add_fields(fields: dict[str, None], cut: Cut, period: Period, table: TopicTable) -> None:
    summary = cut.part.summary
    if _is_whole(cut, period) or not cut.part.has_raw:
        fields.update(dict.fromkeys(summary.fields))
        return
    groups = _select(cut, period)
    while summary.has_more_fields or not fields.keys() >= set(summary.fields):
        if len(fields) > COLUMNS_MAX or (group := next(groups, None)) is None:
            return
        fields.update(fields_in(group, table.schema))


def _has_parts(cut: Cut, period: Period) -> bool:
    if _is_whole(cut, period):
        return True
    groups = _select(cut, period, ["_offset", "_timestamp", "_headers"])
    rows = (row for group in groups for row in group["_headers"].drop_null().to_pylist())
    return any(further_parts(tuple((one["name"], one["value"]) for one in row)) for row in rows)


def _select(cut: Cut, period: Period, columns: list[str] | None = None) -> Iterator[pa.Table]:
    for group in cut.part.read(columns, period):
        in_period = _is_between(group["_timestamp"].cast(pa.int64()), period.since, period.until)
        yield group.filter(pc.and_(in_period, _is_between(group["_offset"], cut.offsets.start, cut.offsets.stop)))


def _is_between(values: pa.ChunkedArray, first: int, end: int) -> pa.ChunkedArray:
    return pc.and_(pc.greater_equal(values, first), pc.less(values, end))
