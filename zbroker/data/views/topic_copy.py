"""One topic's records as a table of the cache, with the columns and the versions of rows that a query has.

A query looks for replaced records each time it runs. A copy does so when records arrive, and marks each row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from zbroker.client.periods import ALWAYS, EARLIEST, LATEST, Period
from zbroker.client.records import Record
from zbroker.data.archive.columns import Layout, declared_types
from zbroker.data.archive.conversion import Converter
from zbroker.data.archive.traits import traits_of, united
from zbroker.data.queries import parts_column
from zbroker.data.queries.left_out import LeftOut, sum_up
from zbroker.data.queries.replaced_rows import find_replaced
from zbroker.data.queries.scope import Rows
from zbroker.data.queries.statement import identifier
from zbroker.data.queries.topic_table import LIVE_ARRIVAL, TopicTable
from zbroker.data.queries.view_columns import find_types, with_types
from zbroker.data.queries.views import (
    SQL_TYPES,
    last_in_partitions,
    newest_of_each_key,
    of_period,
    time_literal,
    with_arrival_if_named,
    with_null_keys,
)
from zbroker.data.views.cache import Cache
from zbroker.data.views.calendar import STEP_MS
from zbroker.protocol import messages

Span = tuple[int, int]
"""The oldest and the newest timestamp of some records within one quarter of an hour, and so within one period."""

_IS_SHOWN = identifier("\x01is shown")
"""Null for a new row. No field's column has a control character in its name."""
_IS_DELETED = identifier("\x01is deleted")
"""True for a record that the topic has deleted, and null for the others."""
_NEW_ROWS = "zbroker new rows"
_TOUCHED = identifier("zbroker rows of touched keys")
_PLACE = ("_partition", "_generation", "_offset")
"""Identifies a row. A field may hide DuckDB's `rowid`."""


class TopicCopy:
    """The table.

    Args:
        raw: whether the records' exact bytes are kept.
        table: what a query has found out about the topic's archive.

    Attributes:
        table: the columns and their types, as a query's binder takes them.
        misfits: by column, how many values have had another type.
        newest: no record has a later timestamp, as of the last `settle`.
    """

    def __init__(self, cache: Cache, topic: messages.Topic, *, raw: bool, table: TopicTable | None = None) -> None:
        self.table = table or TopicTable(Layout(topic.name, arrival=LIVE_ARRIVAL))
        self.table.is_newest_only = topic.settings["cleanup"] != "delete"
        self.table.partitions = len(topic.partitions)
        self.table.declared = declared_types(topic.schema)
        self.converter = Converter(
            self.table.layout, self.table.add_columns, self.table.declared, raw=raw, schema=topic.schema
        )
        self.misfits: Counter[str] = self.converter.misfits
        self.newest = EARLIEST
        self._connection = cache.connection
        self._name = cache.new_table_name()
        self._raw = raw
        self._columns: set[str] = set()
        self._spans: list[Span] = []
        self._connection.execute(f"create table {self._name} ({_IS_SHOWN} boolean, {_IS_DELETED} boolean)")
        self._add_columns()

    @property
    def shape(self) -> object:
        """Changes whenever a query might be bound with other columns or types."""
        table = self.table
        flags = (self._has_versions, table.is_table, self.has_parts, tuple(table.sql_types.items()))
        return self._name, table.layout, dict(table.traits or {}), flags

    @property
    def has_parts(self) -> bool:
        """Whether a record has had further parts."""
        return self.converter.part_bytes is not None or self.table.part_bytes is not None

    @property
    def _has_versions(self) -> bool:
        return self.table.is_newest_only or self.table.has_rows

    def rows(self, *, with_deleted: bool = False) -> str:
        """Returns the query for the rows that a query of the topic sees, and perhaps the kept deleted records."""
        is_shown = _IS_SHOWN if self._has_versions else "true"
        exists = "true" if with_deleted else f"{_IS_DELETED} is null"
        rows = f"{self._all_rows()} where {is_shown} and {exists}"
        return with_null_keys(rows) if self.table.is_table else rows

    def rows_for(self, sql: str, *, with_deleted: bool = False, condition: str = "") -> str:
        """Returns `rows` with the columns that a query gets: `_arrival` only if it is named, and perhaps `_frames`."""
        layout = self.table.layout
        rows = with_types(self.rows(with_deleted=with_deleted), self.table)
        rows = f"select * from ({rows}) where {condition}" if condition else rows
        rows = with_arrival_if_named(rows, layout, sql)
        if self.has_parts or parts_column.is_named(sql, layout):
            return parts_column.with_parts(rows, layout)
        return rows

    def add(self, records: Sequence[Record], generation: int) -> None:
        """Appends records of one partition."""
        for part in self.converter.tables(records, generation):
            self.add_table(part)

    def add_table(self, part: pa.Table) -> None:
        """Appends rows that have some of the layout's columns."""
        if not self._raw and "_raw" in part.column_names:
            part = part.drop_columns(["_raw"])
        self._add_columns()
        self._connection.register(_NEW_ROWS, part)
        try:
            self._connection.execute(f"insert into {self._name} by name from {identifier(_NEW_ROWS)}")
        finally:
            self._connection.unregister(_NEW_ROWS)
        layout = self.table.layout
        with_misfits = [column.field for column in layout.columns if column.name in self.misfits]
        self.table.traits = united(self.table.traits or {}, traits_of(part, layout, with_misfits))
        self._spans += _spans_of(part["_timestamp"].cast(pa.int64()))

    def remove_offsets(self, partition: int, generation: int, offsets: range) -> None:
        """Removes some of a partition's records."""
        self._change(f"delete from {self._name}", _of_offsets(partition, generation, offsets))

    def remove_period(self, period: Period) -> None:
        """Removes the records of a period."""
        self._change(f"delete from {self._name}", _in_period(period))

    def remove_deleted(self, partition: int, generation: int, start: int, kept: Period) -> int:
        """Removes the records below a partition's start, but only marks those of a period.

        Returns:
            The offset behind the last removed record, or 0.
        """
        deleted = _of_offsets(partition, generation, range(start))
        removed = f"{deleted} and not ({_in_period(kept)})"
        [(last,)] = self._connection.execute(f"select max(_offset) from {self._name} where {removed}").fetchall()
        self._change(f"delete from {self._name}", removed)
        self._change(f"update {self._name} set {_IS_DELETED} = true", f"{deleted} and {_IS_DELETED} is null")
        return 0 if last is None else int(last) + 1

    def remove_older(self, timestamp: int) -> None:
        """Removes the records that no query sees any more."""
        self._connection.execute(f"delete from {self._name} where _timestamp < {time_literal(timestamp)}")

    def settle(self) -> list[Span]:
        """Brings the types and the marks up to date, and returns the times of the rows that have changed."""
        table = self.table
        converter = self.converter
        had_versions = self._has_versions
        table.has_rows |= converter.has_rows or table.layout.has_rows
        table.has_removable_rows |= converter.has_removable_rows
        table.is_table |= converter.is_table
        table.foreign_format = table.foreign_format or converter.foreign_format
        table.null_fields |= converter.null_fields
        table.misfits |= self.misfits
        table.correct_types(lambda column, _is_changed: column.name in self.misfits)
        self._add_columns()
        spans = self._spans
        self._spans = []
        self.newest = max([self.newest, *(newest for _, newest in spans)])
        if spans and table.is_newest_only:
            self._mark_newest_of_keys()
        elif table.has_rows and (spans or not had_versions):
            # Unless a record can remove rows, the versions of a row have the same timestamp.
            is_local = had_versions and not table.has_removable_rows
            period = Period(min(spans)[0], max(newest for _, newest in spans) + 1) if is_local else ALWAYS
            spans += self._mark_newest_versions(period)
        if spans:
            find_types(self._connection, table, self._all_rows(), self.rows)
            self._add_columns()
        return spans

    def all_spans(self) -> list[Span]:
        """Returns the times of all records."""
        return self._select_spans(f"from {self._name}")

    def count_values(self, column: str) -> int:
        """Returns how many records have a value in a column."""
        return int(self._connection.execute(f"select count({identifier(column)}) from {self._name}").fetchall()[0][0])

    def find_older(self, timestamp: int, starts: Mapping[int, int]) -> LeftOut | None:
        """Returns the records, from an offset of each partition on, that are older than a time; None without any."""
        new = " or ".join(f"(_partition = {number} and _offset >= {offset})" for number, offset in starts.items())
        is_new = f"_offset >= {min(starts.values())} and ({new})"
        older = f"from {self._name} where _timestamp < {time_literal(timestamp)} and {is_new}"
        return sum_up(self._connection, Rows(older, {}))

    def drop(self) -> None:
        """Frees the table."""
        self._connection.execute(f"drop table {self._name}")

    def _all_rows(self) -> str:
        columns = ", ".join(map(identifier, self.table.layout.schema(raw=True).names))
        return f"select {columns} from {self._name}"

    def _change(self, statement: str, condition: str) -> None:
        """Deletes or updates the rows that meet a condition, and notes their times."""
        if spans := self._select_spans(f"from {self._name} where {condition}"):
            self._spans += spans
            self._connection.execute(f"{statement} where {condition}")

    def _add_columns(self) -> None:
        for column in self.table.layout.schema(raw=True):
            if column.name not in self._columns:
                self._connection.execute(
                    f"alter table {self._name} add {identifier(column.name)} {SQL_TYPES[column.type]}"
                )
                self._columns.add(column.name)

    def _mark_newest_of_keys(self) -> None:
        """Compacts the keys that have new records. A key's last record in each partition stays."""
        name = self._name
        own = f"_key, _raw_key, _timestamp, _partition, _generation, _offset, _tombstone, {self._arrival}"
        self._connection.execute(f"""
            create or replace temp table {_TOUCHED} as
            from (select {own} from {name}) one
            semi join (select _key from {name} where {_IS_SHOWN} is null) new on one._key is not distinct from new._key
        """)
        touched = f"from {_TOUCHED}"
        newest = newest_of_each_key(self._connection, touched, self.table)
        place = ", ".join(_PLACE)
        is_same = " and ".join(f"{name}.{column} = found.{column}" for column in _PLACE)
        self._connection.execute(f"""
            delete from {name}
            using (select {place} {touched} except select {place} from ({last_in_partitions(touched)})) found
            where {is_same};
            update {name} set {_IS_SHOWN} = found.is_shown is not null
            from ({touched} left join (select {place}, true as is_shown from ({newest})) using ({place})) found
            where {is_same};
            drop table {_TOUCHED}
        """)

    def _mark_newest_versions(self, period: Period) -> list[Span]:
        """Marks the versions of rows in a period, and returns the times of those whose mark has changed."""
        candidates = of_period(self._all_rows(), period)
        is_kept = find_replaced(self._connection, candidates, self.table.layout) or "true"
        changed = f"{_IS_SHOWN} is distinct from ({is_kept})"
        if period != ALWAYS:
            changed += f" and {_in_period(period)}"
        spans = self._select_spans(f"from {self._name} where {changed}")
        self._connection.execute(f"update {self._name} set {_IS_SHOWN} = ({is_kept}) where {changed}")
        return spans

    @property
    def _arrival(self) -> str:
        return identifier(self.table.layout.arrival)

    def _select_spans(self, rows: str) -> list[Span]:
        times = f"select epoch_ms(_timestamp) as time {rows}"
        sql = f"select min(time), max(time) from ({times}) group by time // {STEP_MS}"
        return self._connection.execute(sql).fetchall()


def _of_offsets(partition: int, generation: int, offsets: range) -> str:
    place = f"_partition = {partition} and _generation = {generation}"
    return f"{place} and _offset >= {offsets.start} and _offset < {offsets.stop}"


def _in_period(period: Period) -> str:
    since = "true" if period.since == EARLIEST else f"_timestamp >= {time_literal(period.since)}"
    until = "true" if period.until == LATEST else f"_timestamp < {time_literal(period.until)}"
    return f"{since} and {until}"


def _spans_of(times: pa.ChunkedArray) -> Iterable[Span]:
    limits = pc.min_max(times).as_py()
    if limits["min"] is None:
        return []
    if limits["min"] // STEP_MS == limits["max"] // STEP_MS:
        return [(limits["min"], limits["max"])]
    steps = pa.table({"step": pc.divide(times, STEP_MS), "time": times})
    found = steps.group_by("step", use_threads=False).aggregate([("time", "min"), ("time", "max")])
    return zip(found["time_min"].to_pylist(), found["time_max"].to_pylist(), strict=True)
