"""Builds the *basis* of a query's answer: an account of the records that it has read, and of what it could not use.

A sum looks the same whether it covers all records or half of them. So `zbroker query` ends with a line such as this,
and `zbroker.query` passes the same facts to `on_basis`:

    read 1,200 records of ovens, 2026-03-02 08:00:00 to 2026-03-02 09:00:00, 3 misfits; times in Europe/Berlin

The module also has the small queries that count or detect such things among a topic's rows. The notes about a query use
them too.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

import duckdb

from zbroker.base.text import format_count
from zbroker.data.archive.columns import Layout
from zbroker.data.archive.conversion import NO_COLUMN
from zbroker.data.archive.coverage import Gap
from zbroker.data.queries.scope import SqlWithParameters
from zbroker.data.queries.statement import identifier
from zbroker.formats.record_json import VALUE
from zbroker.shared.schemas.foreign_values import SAMPLE_VALUES, looks_like


@dataclass(frozen=True)
class TopicBasis:
    """A topic's records in the queried period.

    Attributes:
        first, last: the lowest and the highest timestamp, in ms; None without records.
        unreadable: how many records have no fields, although the topic has objects.
        misfits: by field, how many values the query leaves out.
        gaps: the ranges of offsets whose records are missing.
        is_live: whether the cluster answered for all partitions.
    """

    topic: str
    records: int
    first: int | None
    last: int | None
    unreadable: int
    misfits: dict[str, int]
    gaps: tuple[Gap, ...]
    is_live: bool


@dataclass(frozen=True)
class Basis:
    """What a query has read of each topic, and the notes about its result. `summary` is one line of text."""

    topics: tuple[TopicBasis, ...]
    time_zone: str
    notes: tuple[str, ...]
    summary: str


def field_columns(layout: Layout) -> list[str]:
    """Returns the names of the columns that objects fill."""
    return [column.name for column in layout.columns if column.field != VALUE]


def count_unreadable(connection: duckdb.DuckDBPyConnection, rows: SqlWithParameters, layout: Layout) -> int:
    """Returns how many rows of a topic of objects have a value that is no object."""
    fields = field_columns(layout)
    if len(fields) in (0, len(layout.columns)):
        return 0
    is_empty = " and ".join(f"{identifier(name)} is null" for name in (*fields, "_misfits"))
    sql = f"select count(*) from ({rows.sql}) where {VALUE} is not null and {is_empty}"
    return int(connection.execute(sql, rows.parameters).fetchall()[0][0])


def count_misfits(connection: duckdb.DuckDBPyConnection, rows: SqlWithParameters, layout: Layout) -> Counter[str]:
    """Returns the number of the rows' misfits by column."""
    names = {column.field: column.name for column in layout.columns}
    fields = f"select unnest(try(json_keys(_misfits))) as field from ({rows.sql}) where _misfits is not null"
    misfits: Counter[str] = Counter()
    sql = f"select field, count(*) from ({fields}) group by field"
    for field, count in connection.execute(sql, rows.parameters).fetchall():
        misfits[names.get(field, NO_COLUMN)] += count
    return misfits


def count_lost(connection: duckdb.DuckDBPyConnection, rows: SqlWithParameters, lost: list[tuple[int, int, int]]) -> int:
    """Returns how many rows are among the records of `TopicTable.lost` or `TopicTable.deleted`.

    An entry of `lost` is a partition, a generation, and the offset from which its records count.
    """
    places = f"(values {', '.join(map(str, lost))}) lost(part, generation, start)"
    is_lost = "_partition = lost.part and _generation = lost.generation and _offset >= lost.start"
    sql = f"select count(*) from ({rows.sql}) join {places} on {is_lost}"
    return int(connection.execute(sql, rows.parameters).fetchall()[0][0])


def has_window_ends(connection: duckdb.DuckDBPyConnection, rows: str, layout: Layout) -> bool:
    """Returns whether a row is the result of a stream app's window, and has the window's end as its timestamp."""
    numbers = {column.name for column in layout.columns if column.type in ("double", "integer", "unsigned")}
    if not {"start", "end"} <= numbers:
        return False
    sql = f'select 1 from ({rows}) where "end" = epoch_ms(_timestamp) and start < "end" limit 1'
    return bool(connection.execute(sql).fetchall())


def has_debezium_changes(connection: duckdb.DuckDBPyConnection, rows: SqlWithParameters, layout: Layout) -> bool:
    """Returns whether the first rows are changes in Debezium's envelope, with or without Kafka Connect's schema."""
    names = {column.name for column in layout.columns}
    if {"op", "source", "after"} <= names:
        value = "json_object('op', op, 'source', try_cast(source as json), 'after', null)"
    elif {"schema", "payload"} <= names:
        value = "try_cast(payload as json)"
    else:
        return False
    sql = f"select encode({value}::text) from ({rows.sql}) limit {SAMPLE_VALUES}"
    return any(looks_like(found) == "envelope" for (found,) in connection.execute(sql, rows.parameters).fetchall())


def count_records(connection: duckdb.DuckDBPyConnection, rows: SqlWithParameters) -> tuple[int, int | None, int | None]:
    """Returns the number of rows, and their lowest and highest timestamp."""
    sql = f"select count(*), epoch_ms(min(_timestamp)), epoch_ms(max(_timestamp)) from ({rows.sql})"
    [(count, first, last)] = connection.execute(sql, rows.parameters).fetchall()
    return count, first, last


def basis_of(connection: duckdb.DuckDBPyConnection, topics: list[TopicBasis], notes: list[str]) -> Basis:
    """Returns the basis of an answer, with times in the connection's zone."""
    [(zone,)] = connection.execute("select current_setting('TimeZone')").fetchall()
    parts = [_describe(connection, topic) for topic in topics]
    return Basis(tuple(topics), zone, tuple(notes), "; ".join([*parts, f"times in {zone}"]))


def _describe(connection: duckdb.DuckDBPyConnection, topic: TopicBasis) -> str:
    parts = [f"read {format_count(topic.records, 'record')} of {topic.topic}"]
    if topic.records:
        time = "strftime(make_timestamptz(?::bigint * 1000), '%Y-%m-%d %H:%M:%S')"
        [(first, last)] = connection.execute(f"select {time}, {time}", [topic.first, topic.last]).fetchall()
        parts.append(f"{first} to {last}")
    if topic.unreadable:
        parts.append(f"{topic.unreadable:,} unreadable")
    if topic.misfits:
        parts.append(format_count(sum(topic.misfits.values()), "misfit"))
    if topic.gaps:
        parts.append(f"up to {sum(len(gap.offsets) for gap in topic.gaps):,} missing")
    if not topic.is_live:
        parts.append("the newest may be missing")
    return ", ".join(parts)
