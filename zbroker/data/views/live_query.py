"""A query over the copies of its topics. It is bound by the code of `zbroker query`, so its types are the same."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection

import duckdb

from zbroker.base.log_limits import LogLimiter
from zbroker.client.periods import ALWAYS, LATEST, Period
from zbroker.data.archive.columns import RAW_COLUMNS
from zbroker.data.queries.catalog import Catalog
from zbroker.data.queries.column_types.binding import Binder
from zbroker.data.queries.column_types.other_values import OtherValues
from zbroker.data.queries.column_types.topic_fields import Input
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.left_out import AHEAD_MAX_MS, describe_far_ahead
from zbroker.data.queries.names import check_syntax, explaining_columns, topics_by_path, unknown_topic
from zbroker.data.queries.scope import Rows, Scope
from zbroker.data.queries.session import explaining_errors
from zbroker.data.queries.sql_errors import may_lack_column
from zbroker.data.queries.statement import (
    Node,
    TablePath,
    identifier,
    may_use,
    syntax_nodes,
    syntax_tree,
    uses_positions,
)
from zbroker.data.queries.views import time_literal
from zbroker.data.queries.zone_names import set_named_zone
from zbroker.data.views.definition import Definition
from zbroker.data.views.feed import NEVER, Feed, Need, Reader
from zbroker.data.views.feeds import Feeds
from zbroker.data.views.other_values import OtherValueSenders
from zbroker.data.views.topic_copy import TopicCopy
from zbroker.errors import InvalidRequest
from zbroker.formats.times import now_ms

_LIMITS = "_timestamp >= getvariable('zbroker since') and _timestamp < getvariable('zbroker until')"
_TIME_MAX = 10**15
"""In ms. No record's timestamp is as far from 1970."""


class InputIsEmpty(Exception):
    """The SQL needs columns, and a topic has no record yet from which it could have any."""


def visible_at(definition: Definition, now: int) -> Period:
    """Returns the timestamps that `--from` leaves at some time."""
    return Period(definition.since(now), now + AHEAD_MAX_MS if definition.has_moving_start else LATEST)


class LiveQuery:
    """One query.

    Args:
        note: gets each of the query's notes once.

    Attributes:
        connection: has the query's time zone, and its names for the topics.
        inputs: by topic, once `open` has succeeded.
        mistake: why a new query is refused, although a running query would go on; empty if there is no such reason.
    """

    def __init__(self, feeds: Feeds, sql: str, time_zone: str, archive: str, note: Callable[[str], None]) -> None:
        self.connection = feeds.cache.connect()
        self.inputs: dict[str, tuple[Feed, Reader]] = {}
        self.mistake = ""
        self._other_values: list[tuple[OtherValues, Scope]] = []
        self._senders = OtherValueSenders(self.connection)
        self._feeds = feeds
        self._sql = sql
        self._archive = archive
        self._on_note = note
        self._told = LogLimiter()
        self._paths: dict[TablePath, str] = {}
        self._catalog = Catalog(self.connection)
        self._limits: dict[str, int] = {}
        self._shape: object = None
        self._depends_on_values = False
        self._is_new = True
        self._result: duckdb.DuckDBPyRelation | None = None
        with explaining_errors():
            set_named_zone(self.connection, time_zone or "local", self._note)
            self.nodes = syntax_nodes(self.connection, sql)
        self._uses_raw = uses_positions(self.nodes) or any(may_use(sql, name) for name in RAW_COLUMNS)

    @property
    def feeds(self) -> list[Feed]:
        """The feeds of the query's topics."""
        return [feed for feed, _ in self.inputs.values()]

    @property
    def doubt(self) -> str:
        """Why the result may be wrong; empty if there is no such reason."""
        return self._senders.describe(now_ms())

    def outermost_node(self) -> Node | None:
        """Returns the root of the query's syntax tree; None if DuckDB shows no tree."""
        return syntax_tree(self.connection, self._sql)["statements"][0]["node"] if self.nodes else None

    def topics_among(self, names: list[str]) -> dict[TablePath, str | None]:
        """Returns the topic for each table that the SQL reads, as far as it has one of these names."""
        with explaining_errors():
            check_syntax(self.connection, self._sql)
            return topics_by_path(self.connection, self._sql, names)

    def open(self) -> None:
        """Finds the query's topics. Raises `InvalidRequest` or `UnknownTopic` for a mistake in the SQL."""
        self.topics_among([])  # a syntax error does not wait for the cluster
        topics = {topic.name: topic for topic in self._feeds.client.metadata().topics}
        names = sorted(topics)
        paths = self.topics_among(names)
        for path in (path for path, topic in paths.items() if topic is None):
            try:
                self.connection.sql(f"from {'.'.join(map(identifier, path))}")  # such as one of DuckDB's own tables
            except duckdb.CatalogException:
                raise unknown_topic(".".join(path), names) from None
            except duckdb.Error as error:
                with explaining_errors():
                    raise error from None
        self._paths = {path: topic for path, topic in paths.items() if topic}
        try:
            for name in dict.fromkeys(self._paths.values()):
                self.inputs[name] = self._feeds.open(topics[name], self._archive)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Lets go of the feeds, until `open` is called again."""
        while self.inputs:
            self._feeds.close(*self.inputs.popitem()[1])

    def ask(
        self, name: str, since: int = ALWAYS.since, urgent: Period | None = None, kept: Period | None = None
    ) -> None:
        """Says which records of a topic the next runs need."""
        self.inputs[name][1].need = Need(since, urgent, self._uses_raw, kept)

    def complete(self) -> Period:
        """Returns the timestamps of which all copies have all records."""
        period = ALWAYS
        for feed, reader in self.inputs.values():
            # Another query's urgent period is of no use to a query that needs the whole topic.
            period &= feed.complete if reader.need.urgent or feed.complete == ALWAYS else NEVER
        return period

    def limit(self, period: Period) -> None:
        """Sets the timestamps that the next runs see of the limited topics."""
        for name, time in (("since", period.since), ("until", period.until)):
            if self._limits.get(name) != time:
                moment = time_literal(max(-_TIME_MAX, min(time, _TIME_MAX)))
                self.connection.execute(f'set variable "zbroker {name}" = {moment}')
                self._limits[name] = time

    def bind(self, limited: Collection[str], period: Period, *, afresh: bool = False) -> duckdb.DuckDBPyRelation:
        """Returns the query's result, which DuckDB computes each time it is fetched.

        Args:
            limited: the topics to which `limit` applies.
            period: the timestamps whose values decide the types. Later records get a note.
            afresh: choose the types again, even if no record has brought a new kind of value.

        Raises:
            InputIsEmpty: see there.
            InvalidRequest: the SQL does not fit the topics.
        """
        copies = {name: feed.copy for name, (feed, _) in self.inputs.items() if feed.copy is not None}
        shape = ([copy.shape for copy in copies.values()], sorted(limited))
        if self._result is None or shape != self._shape or afresh or self._depends_on_values:
            self._result = None
            self.limit(period)
            try:
                self._result = self._bind(copies, limited, has_notes=shape != self._shape)
            except InvalidRequest as error:
                empty = [name for name, copy in copies.items() if not copy.table.layout.columns]
                if empty and may_lack_column(error):
                    raise InputIsEmpty(f"waiting for the first records of {', '.join(empty)}") from error
                raise
            self._shape = shape
        for name in limited:
            self._note_far_ahead(name, copies[name], period.until)
        return self._result

    def find_other_values(self, period: Period) -> None:
        """Looks for new values that the bound query leaves out, for `doubt`. The copies must be complete."""
        if self._other_values:
            self.limit(period)
        self._senders.search(self._other_values, {name: feed for name, (feed, _) in self.inputs.items()}, now_ms())

    def _bind(
        self, copies: dict[str, TopicCopy], limited: Collection[str], *, has_notes: bool
    ) -> duckdb.DuckDBPyRelation:
        expressions = Expressions(self.connection)
        tables = {name: copy.table for name, copy in copies.items()}
        inputs = {
            name: Input(copy.table, self._rows(name, copy, name in limited), ALWAYS) for name, copy in copies.items()
        }
        binder = Binder(self._catalog, expressions, self._paths, inputs, fractions="known", allows_unknown_members=True)
        sees_all = self._is_new and not limited and self.complete() == ALWAYS
        self._is_new = False
        with explaining_errors():
            if not self.nodes:
                self._drop_pivot_types()
            with explaining_columns(tables, self._catalog, self.nodes, expressions):
                result = binder.bind(self._sql, self.nodes, None)
            self._depends_on_values = binder.depends_on_values or not self.nodes  # a PIVOT's columns are data
            self.mistake = binder.unknown_members[0] if binder.unknown_members and sees_all else ""
            if has_notes:
                scopes = {name: Scope(self.nodes, name, expressions, is_fetched_now=True) for name in copies}
                self._other_values = [(one, scopes[one.topic]) for one in binder.other_values]
                notes = [*binder.notes, *self._catalog.notes(self._sql, None, scopes)]
                notes += [] if self.mistake else binder.unknown_members
                for note in (*notes, *binder.notes_on_other_values(scopes)):
                    self._note(note)
        return result

    def _rows(self, name: str, copy: TopicCopy, is_limited: bool) -> str:
        with_deleted = self.inputs[name][1].need.kept is not None
        return copy.rows_for(self._sql, with_deleted=with_deleted, condition=_LIMITS if is_limited else "")

    def _drop_pivot_types(self) -> None:
        """Drops the types that DuckDB creates for each run of a PIVOT."""
        sql = "select type_name from duckdb_types() where starts_with(type_name, '__pivot_enum')"
        for (name,) in self.connection.execute(sql).fetchall():
            self.connection.execute(f"drop type if exists {identifier(name)}")

    def _note_far_ahead(self, name: str, copy: TopicCopy, until: int) -> None:
        if copy.newest >= until and (note := describe_far_ahead(self.connection, name, Rows(copy.rows(), {}), until)):
            self._note(note)

    def _note(self, note: str) -> None:
        if self._told.admits(re.sub(r"[\d,]+ (\w+?)s?\b", r"\1", note)):  # a count may have grown
            self._on_note(note)
