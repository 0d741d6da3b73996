"""Warns of records that make a valid query give a misleading answer.

For example, if an app writes each update of a running total as a record, `sum(total)` adds up all the outdated totals
too. Each function detects one such situation among a topic's rows, and yields a note that says what to do. The others
are Debezium's change events, window results that are stamped with their window's end, and values that are no objects
and so have no fields. No function changes the result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import duckdb

from zbroker.base.text import format_count
from zbroker.data.archive.columns import Layout
from zbroker.data.queries import basis
from zbroker.data.queries.catalog import View
from zbroker.data.queries.column_types.corrections import has_column
from zbroker.data.queries.replaced_rows import has_repeated_updates
from zbroker.data.queries.scope import SqlWithParameters
from zbroker.data.queries.statement import Node, may_use, uses_positions
from zbroker.formats.record_json import VALUE
from zbroker.shared.schemas.foreign_values import ADVICE

FindRows = Callable[[], SqlWithParameters]
"""Returns the rows in the query's scope. That takes some queries, which most topics do not need."""


def about_updates(connection: duckdb.DuckDBPyConnection, topic: str, rows: FindRows) -> Iterator[str]:
    """Yields a note if the rows have several updates of an app's total."""
    if has_repeated_updates(connection, rows()):
        yield (
            f"each update of a total in {topic} is a row, so sums and rankings include outdated values; for the "
            "present values, change .to() to .to_table() in the app, or for the history, add --all-versions"
        )


def about_changes(connection: duckdb.DuckDBPyConnection, layout: Layout, rows: FindRows, sql: str) -> Iterator[str]:
    """Yields a note if the rows are Debezium's changes. A query that shows or names `op` is meant to see changes."""
    may_have_changes = has_column(layout, "op") or has_column(layout, "payload")
    if may_have_changes and not may_use(sql, "op") and basis.has_debezium_changes(connection, rows(), layout):
        yield f"each change in {layout.topic} is a row, so counts and sums include outdated rows: {ADVICE['envelope']}"


def about_window_ends(connection: duckdb.DuckDBPyConnection, view: View) -> Iterator[str]:
    """Yields a note for a query by time if results have their window's end as their timestamp.

    Not only the rows that `where` selects count, since it may miss a result for this very reason.
    """
    if basis.has_window_ends(connection, *view):
        yield (
            f"results in {view.layout.topic} have their window's end as _timestamp, so a day's result is found under "
            'the next day; write to_timestamp(start / 1000) for its start, or give the app\'s window timestamp="start"'
        )


def about_unreadable(
    connection: duckdb.DuckDBPyConnection, layout: Layout, rows: FindRows, sql: str, nodes: Sequence[Node]
) -> Iterator[str]:
    """Yields a note if a query uses fields, and some of the rows have no object."""
    uses_fields = uses_positions(nodes) or any(may_use(sql, name) for name in basis.field_columns(layout))
    if uses_fields and has_column(layout, VALUE) and (count := basis.count_unreadable(connection, rows(), layout)):
        yield (
            f"all fields are null in {format_count(count, 'record')} of {layout.topic} whose value cannot be read as "
            "an object; _value has the text"
        )
