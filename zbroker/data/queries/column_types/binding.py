"""Binds a query to its topics, with the types that the package's rules choose."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import duckdb

from zbroker.data.archive.columns import ColumnType
from zbroker.data.archive.conversion import NO_COLUMN, describe_misfits
from zbroker.data.queries.basis import count_misfits
from zbroker.data.queries.catalog import Catalog, View, corrected_view
from zbroker.data.queries.column_types import field_types, other_values
from zbroker.data.queries.column_types.corrections import may_add_misfits
from zbroker.data.queries.column_types.exact_types import Choice, ExactTypes, Source
from zbroker.data.queries.column_types.named_fields import NamedFields
from zbroker.data.queries.column_types.null_columns import find_null_columns, is_empty, with_null_columns
from zbroker.data.queries.column_types.plan_uses import Plan, read_plan_of
from zbroker.data.queries.column_types.typed_rows import Input
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.sql_errors import first_line, may_lack_column
from zbroker.data.queries.statement import Node, TablePath, identifier
from zbroker.data.queries.views import of_period
from zbroker.errors import InvalidRequest

_UNSUITABLE = (duckdb.BinderException, InvalidRequest)
_VARIANT = re.compile(r'("(?:[^"]|"")*")|\bVARIANT\b(?=[,)\[]|$)')
"""Finds the type in a type's name, and skips the names of a STRUCT's fields."""

_Corrections = dict[str, dict[str, ColumnType]]
"""The schema's types that apply, by topic and field."""


class _Attempt(NamedTuple):
    corrections: _Corrections
    types: ExactTypes
    choice: Choice


class Binder:
    """Binds one query, by all of the package's rules.

    Args:
        catalog: gets the topics' views.
        paths: the topic for each name of a table.

    Attributes:
        views: by topic, with the chosen types.
        notes: what the user has to know about the chosen types.
        choice: the nested and mixed fields that do not keep their stored types.
        other_values: the values that the named fields do not hold, unless the query looks after `_misfits` itself.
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
        self.choice: field_types.Choice = {}
        self.other_values: list[other_values.OtherValues] = []
        self._catalog = catalog
        self._expressions = expressions
        self._paths = paths
        self._inputs = inputs
        self._may_use: Callable[[str, str], bool] = lambda _topic, _column: False

    def bind(self, sql: str, nodes: Sequence[Node], parameters: Any) -> duckdb.DuckDBPyRelation:
        """Returns the query's result."""
        connection = self._catalog.connection

        def try_bind(inputs: Mapping[str, Input]) -> str | None:
            try:
                _ColumnBinder(self._catalog, self._expressions, self._paths, inputs).bind(sql, nodes, parameters)
            except (duckdb.ProgrammingError, duckdb.DataError, duckdb.NotSupportedError, InvalidRequest) as error:
                return first_line(error)
            return None

        def read_plan() -> Plan:
            return read_plan_of(connection, self._expressions.with_parameters(self._catalog.renamed(sql)))

        named = NamedFields(connection, sql, nodes, self._expressions, self._inputs)
        types = field_types.FieldTypes(connection, nodes, named, try_bind, read_plan)
        binder = _ColumnBinder(self._catalog, self._expressions, self._paths, types.choose())
        result = binder.bind(sql, nodes, parameters)
        self.views = binder.views
        self.notes = [*named.notes_on_names(result.columns), *types.notes, *binder.notes]
        if any(node.get("show_type") == "DESCRIBE" for node in nodes):
            self.notes += named.describe_nested()
        self.choice = types.choice
        self._may_use = partial(named.may_use, shown=result.columns)
        mixed = [field for field in named.mixed if not named.is_named(field.topic, "_misfits")]
        self.other_values = [types.other_values_in_misfits(field, self.views[field.topic].rows) for field in mixed]
        self.other_values += types.other_values_in_json(self._inputs)
        return result

    def count_misfits(self, topic: str, scope: Scope) -> Counter[str]:
        """Returns by column how many values in a scope do not fit the chosen types."""
        table = self._inputs[topic].table
        view = self.views[topic]
        has_stored = table.misfits or any(file.has_misfits for file in table.archived)
        is_converted = any(field.topic == topic for field in self.choice) or may_add_misfits(table.layout, view.layout)
        if not has_stored and not is_converted:
            return Counter()
        return count_misfits(self._catalog.connection, scope.narrowed(view.rows), table.layout)

    def notes_on_other_values(self, scopes: Mapping[str, Scope]) -> Iterator[str]:
        """Yields a note that counts the values for each field that the query uses, and that leaves values out."""
        nested = {(one.topic, one.label) for one in self.other_values if one.holds}
        for topic, scope in scopes.items():
            for name, count in sorted(self.count_misfits(topic, scope).items()):
                if name == NO_COLUMN or (self._may_use(topic, name) and (topic, name) not in nested):
                    yield describe_misfits(self.views[topic].layout, name, count)
        notes = (one.note(self._catalog.connection, scopes[one.topic]) for one in self.other_values if one.holds)
        yield from filter(None, notes)

    def without_variants(self, result: duckdb.DuckDBPyRelation) -> duckdb.DuckDBPyRelation:
        """Returns a result with text for mixed fields. Of a VARIANT, Arrow and Parquet would have only bytes."""
        if not any("variant" in chosen for chosen in self.choice.values()):
            return result
        columns = []
        for number, (name, kind) in enumerate(zip(result.columns, result.types, strict=True), 1):
            as_text = _VARIANT.sub(lambda found: found[1] or "VARCHAR", str(kind))
            cast = "" if as_text == str(kind) else f"::{as_text}"
            columns.append(f"#{number}{cast} as {identifier(name)}")
        return result.project(", ".join(columns))


class _ColumnBinder:
    """Binds a query with the first column types that suit it.

    All types with which an earlier version may have run the query come first, so that such a query keeps its answer.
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
        for topic, (table, rows, period, _) in self._inputs.items():
            view = corrected_view(of_period(rows, period), table.layout, corrections[topic])
            yield Source(view.rows, view.layout, table.declared)

    def _create_views(self, corrections: _Corrections, choice: Choice) -> None:
        if self._created == (corrections, choice):
            return
        for path, topic in self._paths.items():
            table, rows, *_ = self._inputs[topic]
            types = {field: kind for (owner, field), kind in choice.items() if owner == topic}
            self.views[topic] = self._catalog.add(path, rows, table.layout, corrections[topic], types)
        self._created = (corrections, choice)
