"""A query over the copies of its topics. It is bound by the code of `zbroker query`, so its types are the same."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import duckdb

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import run_operation
from zbroker.client.expiry import find_expiry_note
from zbroker.client.periods import ALWAYS, Period
from zbroker.data.archive.columns import RAW_COLUMNS
from zbroker.data.columns.parts import ColumnsDamaged
from zbroker.data.queries import record_notes
from zbroker.data.queries.catalog import Catalog
from zbroker.data.queries.column_types.binding import Binder
from zbroker.data.queries.column_types.members import UnknownMember
from zbroker.data.queries.column_types.pitfalls import WrongPeriod
from zbroker.data.queries.column_types.topic_fields import Fractions, Input
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.joins import join_notes, names_of_others
from zbroker.data.queries.names import check_case, explaining_columns, topic_at
from zbroker.data.queries.needed_columns import needs_other_records
from zbroker.data.queries.pasted import check_quotes
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.sql_errors import may_lack_column
from zbroker.data.queries.statement import (
    TablePath,
    has_name,
    may_use,
    rename_table,
    uses_positions,
    without_columns_of,
)
from zbroker.data.views.readers import Need
from zbroker.data.views.topic_copy import Choice, QueryRows
from zbroker.errors import InvalidRequest, UnknownTopic
from zbroker.formats.times import now_ms
from zbroker.gateways.sql.database import guard
from zbroker.gateways.sql.database.copies import Copies, Copy
from zbroker.gateways.sql.database.job import Job
from zbroker.gateways.sql.database.rows import ROWS_MAX
from zbroker.gateways.sql.pg_types import BY_OID, Column
from zbroker.gateways.sql.sql_error import SqlError, State
from zbroker.protocol.messages import Topic


def topic_of(path: TablePath, topics: list[str]) -> str | None:
    """Returns the topic that a table's name means, with or without the schema `public`."""
    is_in_public = len(path) == 2 and path[0].lower() == "public"
    return topic_at(path, topics) or (topic_at(path[1:], topics) if is_in_public else None)


class TopicQuery:
    """One statement. The constructor raises `SqlError` or `ZBrokerError` unless it only reads topics.

    Args:
        topics: those that the user sees.
        lacks_values: whether nulls stand in for its parameters, so that only the result's types count.

    Attributes:
        topics: those that the query reads.
        notes: what the user has to know about the result, once that is bound.
    """

    def __init__(
        self, connection: duckdb.DuckDBPyConnection, sql: str, topics: Mapping[str, Topic], *, lacks_values: bool
    ) -> None:
        names = sorted(topics)
        nodes = guard.parse_select(connection, sql)
        # Any database name is accepted, but it must not reach DuckDB, whose own databases have names too.
        for path in guard.table_paths(nodes):
            if len(path) == 3 and not topic_at(path, names) and topic_of(path[1:], names):
                sql = rename_table(sql, path, path[1:])
                nodes = guard.parse_select(connection, sql)
        guard.check_functions(nodes)
        if unknown := guard.find_unknown_table(connection, nodes, lambda path: bool(topic_of(path, names))):
            # No names are suggested, since the user also sees the topics that it may only write.
            raise UnknownTopic(f"there is no topic {'.'.join(unknown)!r}; `show tables` lists the topics")
        check_quotes(connection, sql)
        self._paths = {path: topic for path in guard.table_paths(nodes) if (topic := topic_of(path, names))}
        check_case(self._paths.values())
        self.topics = {name: topics[name] for name in self._paths.values()}
        self.notes: list[str] = []
        self._connection = connection
        self._sql = sql
        self._nodes = nodes
        self._lacks_values = lacks_values
        self._expressions = Expressions(connection)
        self._catalog = Catalog(connection)
        self._scopes = {name: Scope(nodes, name, self._expressions, is_fetched_now=True) for name in self.topics}
        self._periods = {name: self._period_of(name) for name in self.topics}
        self._is_raw = uses_positions(nodes) or any(may_use(sql, name) for name in RAW_COLUMNS)
        self._may_have_expired: list[Topic] = []
        self._mistake = ""
        """Why the query could not be bound with the columns of its periods."""

    def prepare(self, copies: Copies, job: Job) -> None:
        """Waits until the copies have the query's records. Raises `SqlError` if that takes too long."""
        try:
            copies.wait_for(self._wishes(), job)
        except SqlError as error:
            if self._mistake and error.state in (State.NOT_READY, State.OUT_OF_RESOURCES):
                raise SqlError(
                    error.state, f"{self._mistake}. Older records may have that column, but {error}"
                ) from None
            raise

    @contextlib.contextmanager
    def bound(
        self, copies: Copies, job: Job, described: Sequence[Column] | None
    ) -> Iterator[duckdb.DuckDBPyRelation | None]:
        """Yields the result, which can be fetched within the block; None if `prepare` has to be called again.

        Args:
            described: the columns that the client has been told.
        """
        with copies.snapshot(self._connection, self._wishes(), self._bind, job) as binder:
            wanted = [BY_OID[column.oid].in_duckdb.upper() for column in described or ()]
            rows_max = 0 if self._lacks_values else ROWS_MAX + 1
            yield binder and binder.typed_result(drops_no_readings=True, rows_max=rows_max, wanted=wanted)

    def view_names(self) -> list[str]:
        """Returns the names of the bound query's tables in SQL."""
        return self._catalog.view_names()

    def note_expiry(self, client: BatchClient) -> None:
        """Adds a note for each partition that has lost records of the query's period."""
        for topic in self._may_have_expired:
            scope = self._scopes[topic.name]
            for number in (one.partition for one in topic.partitions if not scope.excludes(one.partition)):
                if note := run_operation(client, partial(find_expiry_note, topic, number, scope.period)):
                    self.notes.append(note)

    def _period_of(self, name: str) -> Period:
        if needs_other_records(self._nodes, name):
            return ALWAYS
        return Period(now_ms()) if self._lacks_values else self._scopes[name].find_log_period()

    def _wishes(self) -> list[tuple[Topic, Need]]:
        needs = {name: Need(one.since, raw=self._is_raw, until=one.until) for name, one in self._periods.items()}
        return [(topic, needs[name]) for name, topic in self.topics.items()]

    def _bind(self, copies: Mapping[str, Copy]) -> Binder | None:
        """Binds the query; returns None if it needs the columns of records outside the periods. Runs in the keeper."""
        try:
            return self._bind_copies(copies)
        finally:
            # The binder may have taken a file's failure for a mistake in the SQL.
            if any(copy.feed.copy and copy.feed.copy.is_damaged for copy in copies.values()):
                raise ColumnsDamaged

    def _bind_copies(self, copies: Mapping[str, Copy]) -> Binder | None:
        found = {
            name: QueryRows(copy.feed.copy, self._connection, self._sql, self._nodes, Choice(self._periods[name]))
            for name, copy in copies.items()
            if copy.feed.copy is not None
        }
        limited = [name for name, period in self._periods.items() if period != ALWAYS]
        try:
            binder, _ = self._bind_types(found)
        except InvalidRequest as error:
            if not (limited and (may_lack_column(error) or isinstance(error, UnknownMember))):
                raise
            self._mistake = str(error)
            self._periods |= dict.fromkeys(limited, ALWAYS)
            return None
        tables = {name: copy.table for name, copy in found.items()}
        # A name that the period lacks may have been taken for an alias, or for a column of an outer query.
        if lacking := [name for name in limited if needs_other_records(self._nodes, name, tables)]:
            self._periods |= dict.fromkeys(lacking, ALWAYS)
            return None
        if not self._lacks_values:
            self.notes = list(dict.fromkeys(self._find_notes(binder, copies, found)))
            for note in self.notes:
                if isinstance(note, WrongPeriod):  # Grafana shows no notices
                    raise InvalidRequest(note)
            self._may_have_expired = [
                self.topics[name]
                for name, copy in copies.items()
                if not copy.feed.archive and self._scopes[name].period.since < copy.feed.floor
            ]
        return binder

    def _bind_types(self, copies: Mapping[str, QueryRows]) -> tuple[Binder, duckdb.DuckDBPyRelation]:
        """Binds the query. Without values, a number that is whole so far is a double."""
        inputs = {
            name: Input(copy.table, copy.select(Choice(self._periods[name])), self._periods[name])
            for name, copy in copies.items()
        }
        fractions: Fractions = "expected" if self._lacks_values else "found"
        binder = Binder(self._catalog, self._expressions, self._paths, inputs, fractions=fractions)
        tables = {name: one.table for name, one in inputs.items()}
        with explaining_columns(tables, self._catalog, self._nodes, self._expressions):
            return binder, binder.bind(self._sql, self._nodes, None)

    def _find_notes(self, binder: Binder, copies: Mapping[str, Copy], found: Mapping[str, QueryRows]) -> Iterator[str]:
        connection = self._connection
        yield from binder.notes
        yield from self._catalog.notes(self._sql, None, self._scopes)
        newest_only = [name for name, copy in found.items() if copy.table.is_newest_only]
        yield from join_notes(self._nodes, found, newest_only, has_start=False)
        for name, copy in found.items():
            view = binder.views[name]
            rows = partial(self._scopes[name].narrowed, view.rows)
            sql = without_columns_of(self._sql, names_of_others(self._nodes, name, list(found)))
            yield from copies[name].notes
            if not copy.table.is_newest_only:
                if copy.table.has_updates and not copy.table.is_table:
                    yield from record_notes.about_updates(connection, name, rows)
                yield from record_notes.about_changes(connection, view.layout, rows, sql)
            if has_name(sql, "_timestamp"):
                yield from record_notes.about_window_ends(connection, view)
            yield from record_notes.about_unreadable(connection, view.layout, rows, sql, self._nodes)
        yield from binder.notes_on_other_values(self._scopes)
