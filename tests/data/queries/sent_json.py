"""Queries over JSON values without a node. The values are converted as a query converts the log's records."""

from __future__ import annotations

import json
import re

import duckdb
import pyarrow as pa

from zbroker import Record
from zbroker.client.periods import ALWAYS
from zbroker.data.archive.columns import Layout, declared_types
from zbroker.data.archive.conversion import Converter
from zbroker.data.archive.traits import traits_of, united
from zbroker.data.queries.catalog import Catalog
from zbroker.data.queries.column_types.binding import Binder
from zbroker.data.queries.column_types.topic_fields import Input
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.statement import syntax_nodes
from zbroker.data.queries.topic_table import LIVE_ARRIVAL, TopicTable

PLAIN_NUMBER = re.compile(r"-?(0|[1-9]\d{0,14})(\.\d+)?")


def number(value):
    """The oracle for SQL that calculates."""
    if isinstance(value, str):
        return float(value) if PLAIN_NUMBER.fullmatch(value) else None
    return float(value) if type(value) in (int, float) else None


def identity(value):
    """The oracle for SQL that tells values apart: 17, 17.0 and "17" are one value."""
    if value is None or isinstance(value, str):
        return value
    return json.dumps(int(value) if isinstance(value, float) and value.is_integer() else value, separators=(",", ":"))


def key_of(value, offset):
    """Returns a value's field `device`, or else a key that no other record has."""
    return str(value.get("device", offset)).encode()


class Topics:
    """Some topics, each given as its values. `notes` are those of the last query.

    Args:
        piece: so many records are converted at once. A field's first piece chooses its stored type.
        has_traits: whether the binder is told which fields are untidy, or has to find out.
    """

    def __init__(self, connection: duckdb.DuckDBPyConnection, *, piece=10_000, has_traits=True, **topics):
        self._connection = connection
        self._piece = piece
        self._has_traits = has_traits
        self._inputs = {name: self._load(name, values) for name, values in topics.items()}
        self.notes = ""

    def _load(self, name, values):
        table = TopicTable(Layout(name, arrival=LIVE_ARRIVAL), declared=declared_types(None))
        converter = Converter(table.layout, table.add_columns, {}, raw=False)
        records = [
            Record(name, 0, at, at, key_of(one, at), json.dumps(one).encode(), ()) for at, one in enumerate(values)
        ]
        pieces = (records[first : first + self._piece] for first in range(0, len(records), self._piece))
        parts = [part for piece in pieces for part in converter.tables(piece, 1)]
        if self._has_traits:
            with_misfits = [column.field for column in table.layout.columns if column.name in converter.misfits]
            table.traits = united(*(traits_of(part, table.layout, with_misfits) for part in parts))
        table.null_fields = converter.null_fields
        rows = pa.concat_tables([table.layout.schema(raw=False).empty_table(), *parts], promote_options="default")
        self._connection.register(f"rows of {name}", rows.drop_columns(LIVE_ARRIVAL))
        return Input(table, f'from "rows of {name}"', ALWAYS)

    def result(self, sql, parameters=None, *, keeps_variants=True):
        connection = self._connection
        catalog, expressions = Catalog(connection), Expressions(connection, parameters)
        nodes = syntax_nodes(connection, sql)
        inputs = {name: one for name, one in self._inputs.items() if re.search(rf"\b{name}\b", sql)}
        binder = Binder(catalog, expressions, {(name,): name for name in inputs}, inputs)
        result = binder.bind(sql, nodes, parameters)
        scopes = {name: Scope(nodes, name, expressions, is_fetched_now=True) for name in inputs}
        notes = [*binder.notes, *catalog.notes(sql, parameters, scopes), *binder.notes_on_other_values(scopes)]
        self.notes = "\n".join(notes)
        return result if keeps_variants else binder.typed_result()

    def __call__(self, sql, parameters=None):
        return self.result(sql, parameters).fetchall()
