"""Chooses the columns that a query gets as integers, unsigned numbers and times.

Up to version 0.15, queries had only *plain* types: a double for any number, a signed integer for an unsigned number,
and text for a `Timestamp`. A column keeps its plain type in a query whose answer depends on that type.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from zbroker.data.archive.columns import PLAIN_TYPES, Column, ColumnType, Layout
from zbroker.data.queries.column_types.column_uses import Change, ColumnUses
from zbroker.data.queries.column_types.corrections import QueryType, with_types
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.statement import Node, identifier, may_use, uses_positions
from zbroker.formats.record_table import EXACT_IN_FLOAT

SAMPLE_ROWS = 2048
"""Most columns with fractions have a fraction in their first rows, which spares them a scan."""

Choice = dict[tuple[str, str], QueryType]
"""Types by topic and field."""


class Source(NamedTuple):
    """A topic in a query.

    Attributes:
        rows: the query for all rows that the user's query can select, whenever it is fetched.
        declared: the types in the topic's schema.
    """

    rows: str
    layout: Layout
    declared: Mapping[str, ColumnType]


class ExactTypes:
    """The choices for one query.

    Attributes:
        plain: the plain types.
    """

    def __init__(self, sql: str, nodes: Sequence[Node], expressions: Expressions, sources: Sequence[Source]) -> None:
        self._sql = sql
        self._nodes = nodes
        self._expressions = expressions
        self._sources = sources
        self.plain: Choice = {
            (source.layout.topic, column.field): PLAIN_TYPES[change]
            for change in ("time", "unsigned")
            for source, column in self._columns(change)
        }

    def compatible(self, views: Sequence[str]) -> Choice:
        """Returns the exact types on which the answer does not depend, given the views with the plain types."""

        def uses(change: Change) -> ColumnUses:
            names = {column.name.casefold() for _, column in self._columns(change)}
            return ColumnUses(self._nodes, self._expressions, views, change, names)

        whole = uses("whole")
        times = {} if uses("time").dependent else self._times()  # all or none, since they may be compared
        return self.plain | times | self._unsigned(uses("unsigned")) | self._whole(whole.shown - whole.dependent)

    def further(self, compatible: Choice) -> Iterator[Choice]:
        """Yields choices for a query that is not valid with the plain types."""
        yield compatible | self._times()
        whole = self._whole({column.name.casefold() for _, column in self._columns("whole") if self._is_used(column)})
        yield compatible | whole
        yield compatible | whole | self._times()
        texts: Choice = {  # without a schema, a column with mostly numbers from 2⁶³ on was text
            (source.layout.topic, column.field): "text"
            for source, column in self._columns("unsigned")
            if column.field not in source.declared
        }
        yield self.plain | texts

    def notes(self, choice: Choice) -> Iterator[str]:
        """Yields a note for each time that the query gets as text, since text has another order and another zone."""
        for source, column in self._columns("time"):
            if choice[source.layout.topic, column.field] == "text" and self._is_used(column):
                yield (
                    f"the column {column.name!r} of {source.layout.topic} is text in UTC here, because the query may "
                    f"rely on such text; write {identifier(column.name)}::timestamptz wherever you mean a time"
                )

    def _is_used(self, column: Column) -> bool:
        return may_use(self._sql, column.name) or uses_positions(self._nodes)

    def _columns(self, change: Change) -> Iterator[tuple[Source, Column]]:
        for source in self._sources:
            for column in source.layout.columns:
                if _change_of(column.type, source.declared.get(column.field)) == change:
                    yield source, column

    def _times(self) -> Choice:
        return {(source.layout.topic, column.field): "time" for source, column in self._columns("time")}

    def _unsigned(self, uses: ColumnUses) -> Choice:
        choice: Choice = {}
        for source, column in self._columns("unsigned"):
            name = column.name.casefold()
            if name not in uses.dependent or (self._is_used(column) and self._needs_64_bits(source, column)):
                choice[source.layout.topic, column.field] = "huge" if name in uses.calculated else "unsigned"
        return choice

    def _needs_64_bits(self, source: Source, column: Column) -> bool:
        rows, _ = with_types(source.rows, source.layout, {column.field: "unsigned"})
        sql = f"select true from ({rows}) where {identifier(column.name)} >= {2**63} limit 1"
        return bool(self._expressions.value(sql, []))

    def _whole(self, names: Collection[str]) -> Choice:
        """Returns the integer type for those of some doubles that have only whole numbers."""
        choice: Choice = {}
        for source in self._sources:
            columns = [one for owner, one in self._columns("whole") if owner is source and one.name.casefold() in names]
            columns = self._without_fractions(f"select * from ({source.rows}) limit {SAMPLE_ROWS}", columns)
            for column in self._without_fractions(source.rows, columns):
                choice[source.layout.topic, column.field] = "integer"
        return choice

    def _without_fractions(self, rows: str, columns: list[Column]) -> list[Column]:
        if not columns:
            return []
        names = [identifier(column.name) for column in columns]
        # The limit excludes NaN and infinity, and leaves room for sums and differences.
        tests = [f"bool_and({name} = trunc({name}) and abs({name}) <= {EXACT_IN_FLOAT}) is not false" for name in names]
        found = self._expressions.value(f"select [{', '.join(tests)}] from ({rows})", [])
        return [column for column, is_whole in zip(columns, found or (), strict=False) if is_whole]


def _change_of(stored: ColumnType, declared: ColumnType | None) -> Change | None:
    """Returns how a column's exact type may differ from its plain type."""
    match stored, declared:
        case ("time", _) | ("text", "time"):
            return "time"
        case ("unsigned", _) | ("integer", "unsigned"):
            return "unsigned"
        case "double", _ if declared != "double":
            return "whole"
    return None
