"""Finds the fields that a query names, and what is known of their values."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence

import duckdb

from zbroker.data.archive.columns import Column
from zbroker.data.queries.basis import count_misfits
from zbroker.data.queries.column_types.fields import Field
from zbroker.data.queries.column_types.nested_types import paths_in
from zbroker.data.queries.column_types.survey import Survey
from zbroker.data.queries.column_types.typed_rows import Input
from zbroker.data.queries.expressions import (
    Expressions,
    arguments_of,
    column_of,
    extraction_of,
    function_of,
    table_names,
)
from zbroker.data.queries.joins import names_of_others
from zbroker.data.queries.scope import KeyScope, Rows
from zbroker.data.queries.statement import Node, has_name, takes_all_columns, uses_positions, without_columns_of
from zbroker.data.queries.views import of_period

PATHS_SHOWN = 100

_USES_ALL_COLUMNS = re.compile(r"\b(distinct|union|except|intersect|(un)?pivot|summarize|columns|rename)\b", re.I)


class NamedFields:
    """The outermost fields that one query names. A field that only `*` shows keeps its stored type.

    Attributes:
        inputs: by topic, with each field's spellings in one column.
        surveys, keys: by topic.
        fields: all named fields.
        mixed: the fields that have values of another kind than their column.
    """

    def __init__(
        self,
        connection: duckdb.DuckDBPyConnection,
        sql: str,
        nodes: Sequence[Node],
        expressions: Expressions,
        inputs: Mapping[str, Input],
    ) -> None:
        self.inputs = dict(inputs)
        self.surveys = {
            topic: one.survey or Survey(connection, of_period(one.rows, one.period)) for topic, one in inputs.items()
        }
        self.keys = {topic: KeyScope(nodes, topic, expressions) for topic in inputs}
        self.fields: list[Field] = []
        self.mixed: list[Field] = []
        self._connection = connection
        self._has_tree = bool(nodes)
        self._uses_positions = uses_positions(nodes)
        self._joins_naturally = any(node.get("ref_type") == "NATURAL" for node in nodes)
        self._outermost_names = set(map(str.casefold, _outermost_names(nodes)))
        self._all_names = set(map(str.casefold, _all_names(nodes)))
        self._may_use_rows = not nodes or any(map(_has_whole_rows, nodes)) or _names_a_row(nodes)
        self._extracted = [pair[0] for pair in map(extraction_of, nodes) if pair]
        json_calls = [arguments_of(node) for node in nodes if (function_of(node) or "").startswith("json_")]
        self._parsed_names = {column_of(arguments[0]) for arguments in json_calls if arguments}
        self._whole_names = {column_of(node) for node in nodes if not any(node is one for one in self._extracted)}
        self._texts = {topic: without_columns_of(sql, names_of_others(nodes, topic, list(inputs))) for topic in inputs}
        for topic in inputs:
            self._add_topic(topic)

    def is_named(self, topic: str, column: str) -> bool:
        """Returns whether the query has a name that may mean a topic's column."""
        return self._has_name(self._outermost_names, topic, column)

    def may_use(self, topic: str, column: str, shown: Collection[str]) -> bool:
        """Returns whether the query names a topic's column, or may depend on it without its name.

        Args:
            shown: the result's columns. A `*` in a subquery does not count if the outer query takes other columns.
        """
        if self._uses_positions or self.is_named(topic, column):
            return True
        text = self._texts[topic]
        is_shown = not {column.casefold(), "_misfits"}.isdisjoint(map(str.casefold, shown))
        return takes_all_columns(text) and (is_shown or self._may_use_rows or bool(_USES_ALL_COLUMNS.search(text)))

    def notes_on_names(self, shown: Collection[str]) -> Iterator[str]:
        """Yields a note for each used field whose column has another name. `shown` is as for `may_use`."""
        for topic, source in self.inputs.items():
            merged = [column for field in self.fields if field.topic == topic for column in field.spellings]
            for column in source.table.layout.columns:
                if column.name != column.field and column not in merged and self.may_use(topic, column.field, shown):
                    yield f"the field {column.field!r} of {topic} is in the column {column.name!r}"

    def may_be_inside(self, topic: str, name: str) -> bool:
        """Returns whether the query has a name that may mean a field inside an object."""
        return self._has_name(self._all_names, topic, name)

    def is_extracted_from(self, field: Field) -> bool:
        """Returns whether `->>` or the like looks into a field."""
        return field.name.casefold() in map(column_of, self._extracted)

    def is_parsed(self, field: Field) -> bool:
        """Returns whether the query needs valid JSON in a field, as `->>` and `json_keys` do."""
        return self.is_extracted_from(field) or field.name.casefold() in self._parsed_names

    def is_only_looked_into(self, field: Field) -> bool:
        """Returns whether the query names a field only to reach what is inside, as in `air.celsius`."""
        return self._has_tree and not self._joins_naturally and field.name.casefold() not in self._whole_names

    def may_show(self, field: Field) -> bool:
        """Returns whether the result may have a field as a whole: by its name, in an outer object, or through `*`."""
        is_whole = not self._whole_names.isdisjoint(map(str.casefold, field.names))
        return is_whole or not self.is_only_looked_into(field) or takes_all_columns(self._texts[field.topic])

    def _has_name(self, names: Collection[str], topic: str, name: str) -> bool:
        if self._joins_naturally:
            return True
        return (not self._has_tree or name.casefold() in names) and has_name(self._texts[topic], name)

    def describe_nested(self) -> Iterator[str]:
        """Yields a note that lists the fields inside each topic's objects, which `describe` shows only as text."""
        for topic, source in self.inputs.items():
            fields = [Field(topic, column) for column in source.table.layout.columns if column.type == "json"]
            paths = [path for field in fields for path in paths_in(field, self.surveys[topic].shape(field))]
            if paths:
                more = f" and {len(paths) - PATHS_SHOWN} more" if len(paths) > PATHS_SHOWN else ""
                yield f"a query of {topic} can also name {', '.join(paths[:PATHS_SHOWN])}{more}"

    def _add_topic(self, topic: str) -> None:
        source = self.inputs[topic]
        columns = source.table.layout.columns
        fields = [self._field(topic, column) for column in columns if self.is_named(topic, column.name)]
        with_misfits = self._columns_with_misfits(source) if fields else set()
        for field in fields:
            self.inputs[topic] = self.inputs[topic]._replace(rows=field.with_spellings(self.inputs[topic].rows))
            spellings = (field.column, *field.spellings)
            if any(one.name in with_misfits or one.type != field.column.type for one in spellings):
                self.mixed.append(field)
        self.fields += fields

    def _field(self, topic: str, column: Column) -> Field:
        """Returns a column's field, with its other spellings unless the query or the records tell these apart."""
        table = self.inputs[topic].table
        twins = [
            one for one in table.layout.columns if one != column and one.field.casefold() == column.name.casefold()
        ]
        field = Field(topic, column, tuple(twins))
        is_apart = any(self.is_named(topic, one.name) or one.field in table.declared for one in twins)
        if twins and (is_apart or self.surveys[topic].are_spellings_apart(field)):
            return Field(topic, column)
        return field

    def _columns_with_misfits(self, source: Input) -> set[str]:
        table = source.table
        if not any(file.has_misfits for file in table.archived):
            return set(table.misfits)
        return set(count_misfits(self._connection, Rows(of_period(source.rows, source.period), {}), table.layout))


def _has_whole_rows(node: Node) -> bool:
    """Returns whether a `select *` also groups, and so may group by all columns."""
    has_star = any(one.get("class") == "STAR" for one in node.get("select_list", ()))
    return has_star and node.get("aggregate_handling") == "FORCE_AGGREGATES"


def _names_a_row(nodes: Sequence[Node]) -> bool:
    """Returns whether a query may take a subquery's whole row as a value, as in `select to_json(s) from (…) s`."""
    return not table_names(nodes).isdisjoint(filter(None, map(column_of, nodes)))


def _outermost_names(nodes: Sequence[Node]) -> Iterator[str]:
    """Yields the names that may be columns. In `t.air.celsius`, these are `t` and `air`."""
    tables = table_names(nodes)
    for node in nodes:
        yield from node.get("using_columns", ())
        yield node.get("relation_name", "")  # as in `air.*`
        for name in node.get("column_names", ()):
            yield name
            if name.casefold() not in tables:
                break


def _all_names(nodes: Sequence[Node]) -> Iterator[str]:
    yield from _outermost_names(nodes)
    for node in nodes:
        yield from node.get("column_names", ())
        yield node.get("literal", {}).get("text", "")  # as in `air['celsius']`
