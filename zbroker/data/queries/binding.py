"""Binds a query with the first types that suit it.

All types with which an earlier version may have run the query come first, so that such a query keeps its answer.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import duckdb

from zbroker.client.periods import Period
from zbroker.data.archive.columns import ColumnType
from zbroker.data.queries.catalog import Catalog, View, corrected_view
from zbroker.data.queries.exact_types import Choice, ExactTypes, Source
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.null_columns import find_null_columns, is_empty, with_null_columns
from zbroker.data.queries.sql_errors import first_line, may_lack_column
from zbroker.data.queries.statement import Node, TablePath
from zbroker.data.queries.topic_table import TopicTable
from zbroker.data.queries.views import of_period
from zbroker.errors import InvalidRequest

_UNSUITABLE = (duckdb.BinderException, InvalidRequest)

_Corrections = dict[str, dict[str, ColumnType]]
"""The schema's types that apply, by topic and field."""


class Input(NamedTuple):
    """A topic's table, the query for its stored rows, and the period outside which the user's query selects no row."""

    table: TopicTable
    rows: str
    period: Period


class _Attempt(NamedTuple):
    corrections: _Corrections
    types: ExactTypes
    choice: Choice


class Binder:
    """Binds one query.

    Args:
        catalog: gets the topics' views.
        paths: the topic for each name of a table.

    Attributes:
        views: by topic, with the types of the last attempt.
        notes: what the user has to know about the chosen types.
    """

    def __init__(
        self,
        catalog: Catalog,
        expressions: Expressions,
        paths: Mapping[TablePath, str],
        inputs: Mapping[str, Input],
    ) -> None:
        self.views: dict[str, View] = {}
        self.notes: list[str] = []
        self._catalog = catalog
        self._expressions = expressions
        self._paths = paths
        self._inputs = dict(inputs)
        self._created: tuple[_Corrections, Choice] | None = None

    def bind(self, sql: str, nodes: Sequence[Node], parameters: Any) -> duckdb.DuckDBPyRelation:
        """Returns the query's result.

        Only a query that fails without them gets the columns that have no value yet. So they change no query
        that was valid before.
        """
        try:
            return self._bind_with_types(sql, nodes, parameters)
        except duckdb.BinderException as error:
            if not may_lack_column(error) or not self._add_null_columns(nodes):
                raise
            try:
                return self._bind_with_types(sql, nodes, parameters)
            except _UNSUITABLE as second:
                # A view waits for an empty topic's types if the error is about a column.
                has_empty = any(is_empty(one.table) for one in self._inputs.values())
                raise (error if has_empty and not may_lack_column(second) else second) from None

    def _add_null_columns(self, nodes: Sequence[Node]) -> bool:
        """Adds the named columns that have no value yet, and returns whether there are any."""
        found = find_null_columns(nodes, {topic: one.table for topic, one in self._inputs.items()}, self._expressions)
        for topic, names in found.items():
            known = self._inputs[topic]
            self._inputs[topic] = known._replace(rows=with_null_columns(known.rows, names))
            if is_empty(known.table):
                self.notes.append(f"{topic} has no records yet, and is taken to have the columns {', '.join(names)}")
        self._created = None
        return bool(found)

    def _bind_with_types(self, sql: str, nodes: Sequence[Node], parameters: Any) -> duckdb.DuckDBPyRelation:
        """Returns the query's result. If no types suit the query, raises the error of the preferred types."""

        def bind(attempt: _Attempt) -> duckdb.DuckDBPyRelation:
            self._create_views(attempt.corrections, attempt.choice)
            self._created = None  # the catalog may add `_number`
            result = self._catalog.bind(sql, parameters)
            self.notes += attempt.types.notes(attempt.choice)
            return result

        attempts = self._attempts(sql, nodes)
        preferred = next(attempts)
        try:
            return bind(preferred)
        except _UNSUITABLE as error:
            cause = first_line(error)
            if "Referenced column" in cause:  # no type mends a wrong name, and further attempts may scan the rows
                raise
        for attempt in attempts:
            with contextlib.suppress(*_UNSUITABLE):
                result = bind(attempt)
                if any(preferred.corrections.values()) and not any(attempt.corrections.values()):
                    self.notes.append(f"the query uses the archive's types, since the schema's do not fit: {cause}")
                return result
        return bind(preferred)  # whoever explains the error needs these views

    def _attempts(self, sql: str, nodes: Sequence[Node]) -> Iterator[_Attempt]:
        compatible = []
        for corrections in self._corrections():
            types = ExactTypes(sql, nodes, self._expressions, list(self._sources(corrections)))
            self._create_views(corrections, types.plain)
            compatible.append(_Attempt(corrections, types, types.compatible(self._catalog.view_names())))
            yield compatible[-1]
            yield _Attempt(corrections, types, types.plain)
        for attempt in compatible:
            for choice in attempt.types.further(attempt.choice):
                if choice != attempt.choice:
                    yield attempt._replace(choice=choice)

    def _corrections(self) -> Iterator[_Corrections]:
        """Yields the corrected types, then the stored types, and then all declared types."""
        tables = {topic: one.table for topic, one in self._inputs.items()}
        yield {topic: table.corrections for topic, table in tables.items()}
        if any(table.corrections for table in tables.values()):
            yield {topic: {} for topic in tables}
        if any(table.retyped for table in tables.values()):
            yield {topic: table.corrections | table.retyped for topic, table in tables.items()}

    def _sources(self, corrections: _Corrections) -> Iterator[Source]:
        for topic, (table, rows, period) in self._inputs.items():
            view = corrected_view(of_period(rows, period), table.layout, corrections[topic])
            yield Source(view.rows, view.layout, table.declared)

    def _create_views(self, corrections: _Corrections, choice: Choice) -> None:
        if self._created == (corrections, choice):
            return
        for path, topic in self._paths.items():
            table, rows, _ = self._inputs[topic]
            types = {field: kind for (owner, field), kind in choice.items() if owner == topic}
            self.views[topic] = self._catalog.add(path, rows, table.layout, corrections[topic], types)
        self._created = (corrections, choice)
