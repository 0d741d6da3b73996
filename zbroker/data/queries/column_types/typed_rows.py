"""Applies the types that were chosen for fields to a topic's rows. Pure."""

from __future__ import annotations

import copy
from typing import NamedTuple, cast

import msgspec

from zbroker.client.periods import Period
from zbroker.data.archive.columns import Column, ColumnType
from zbroker.data.queries.column_types.corrections import misfit_of, valid_json, with_value
from zbroker.data.queries.column_types.fields import SQL_TYPES, FieldType, PlainType, column_as
from zbroker.data.queries.column_types.nested_types import NestedType
from zbroker.data.queries.column_types.survey import Survey
from zbroker.data.queries.statement import identifier
from zbroker.data.queries.topic_table import TopicTable

_COLUMN_TYPES: dict[FieldType, ColumnType] = {"integer": "integer", "double": "double", "boolean": "boolean"}


class Input(NamedTuple):
    """A topic's table, the query for its stored rows, and the period outside which the user's query selects no row.

    Attributes:
        survey: what is known of the values. Without it, the period's rows are surveyed.
    """

    table: TopicTable
    rows: str
    period: Period
    survey: Survey | None = None


def with_plain_type(source: Input, column: Column, wanted: PlainType) -> Input:
    """Returns an input in which a column has each value that a type can hold. All other values are in `_misfits`."""
    rows = with_value(source.rows, column, column_as(wanted, column))
    return _retyped(source, rows, column, _COLUMN_TYPES.get(wanted, "text"))


def with_json_type(source: Input, column: Column) -> Input:
    """Returns an input in which a column has the field's objects and lists as JSON, and no other values."""
    if column.type == "json":
        return source
    misfit = f"try({misfit_of(column)})"
    rows = with_value(source.rows, column, f"if(json_type({misfit}) in ('ARRAY', 'OBJECT'), {misfit}::varchar, null)")
    return _retyped(source, rows, column, "json")


def with_nested_type(source: Input, nested: NestedType) -> Input:
    """Returns an input in which a column is a STRUCT, a MAP or a LIST."""
    column = nested.field.column
    name = identifier(column.name)
    rows = with_json_type(source, column).rows
    return _retyped(source, f"select * replace ({nested.parse(valid_json(name))} as {name}) from ({rows})", column)


def with_stand_in(source: Input, column: Column, wanted: FieldType | NestedType) -> Input:
    """Returns an input in which a column has a type, but no values."""
    if wanted in _COLUMN_TYPES:  # a double may yet become an integer
        return with_plain_type(source, column, cast("PlainType", wanted))
    sql_type = wanted.sql if isinstance(wanted, NestedType) else SQL_TYPES[wanted]
    rows = f"select * replace (null::{sql_type} as {identifier(column.name)}) from ({source.rows})"
    return _retyped(source, rows, column)


def _retyped(source: Input, rows: str, column: Column, kind: ColumnType = "text") -> Input:
    """Returns an input with other rows. A column counts as text if the later rules have to leave it alone."""
    table = copy.copy(source.table)
    if kind != column.type:
        columns = [msgspec.structs.replace(one, type=kind) if one == column else one for one in table.layout.columns]
        table.layout = msgspec.structs.replace(table.layout, columns=tuple(columns))
    table.declared, table.retyped, table.corrections = (
        {field: declared for field, declared in types.items() if field != column.field}
        for types in (table.declared, table.retyped, table.corrections)
    )
    return source._replace(table=table, rows=rows)
