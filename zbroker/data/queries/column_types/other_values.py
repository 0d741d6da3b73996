"""The values that a query's types cannot hold, such as "n/a" in a mean."""

from __future__ import annotations

from typing import NamedTuple

import duckdb

from zbroker.base.text import format_count
from zbroker.data.queries.column_types.corrections import misfit_of
from zbroker.data.queries.column_types.fields import CONTAINERS, RECORD_COLUMNS, Field, FieldType, json_as
from zbroker.data.queries.scope import Scope

_HOLDS: dict[FieldType, str] = {
    "integer": "numbers",
    "double": "numbers",
    "boolean": "booleans",
    "strings": "strings",
    "list": "lists",
    "object": "objects",
    "map": "objects",
    "json": "objects and lists",
}
_PLAIN_TYPES = ["VARCHAR", "UBIGINT", "BIGINT", "DOUBLE", "BOOLEAN"]


class OtherValues(NamedTuple):
    """The values that one field leaves out.

    Attributes:
        rows: the query for a row with `RECORD_COLUMNS` for each such value.
        holds: the values that the field keeps; empty for a column of plain values, whose note names `_misfits`.
    """

    topic: str
    label: str
    rows: str
    holds: str = ""

    def note(self, connection: duckdb.DuckDBPyConnection, scope: Scope) -> str | None:
        """Returns a note that counts the values, if the query's scope has any."""
        rows = scope.narrowed(self.rows)
        [(count,)] = connection.execute(f"select count(*) from ({rows.sql})", rows.parameters).fetchall()
        if not count:
            return None
        values = format_count(count, "value")
        return f"the field {self.label!r} of {self.topic} has its {self.holds} here, and is null in place of {values}"


def in_misfits(field: Field, chosen: FieldType, typed_rows: str) -> OtherValues:
    """Returns what an outermost field leaves out, given the rows as the query sees them."""
    rows = f"select {RECORD_COLUMNS} from ({typed_rows}) where try({misfit_of(field.column)}) is not null"
    return OtherValues(field.topic, field.label, rows, _HOLDS[chosen] if chosen in CONTAINERS else "")


def in_json(field: Field, chosen: FieldType, stored_rows: str) -> OtherValues | None:
    """Returns what a mixed field inside JSON leaves out, or None if its type holds every value.

    The type `json` stands for a field that only `->>` and the like read, which find nothing in a plain value.
    """
    if chosen not in _HOLDS:
        return None
    if chosen == "json":
        condition = f"try(json_type(value)) in {_PLAIN_TYPES}"
    elif chosen in CONTAINERS:
        others = ["OBJECT"] if chosen == "list" else ["ARRAY"]
        if field.path:  # an outermost field's plain values are in `_misfits`
            others += _PLAIN_TYPES
        condition = f"try(json_type(value)) in {others}"
    else:
        condition = f"{json_as(chosen, 'value')} is null and value::varchar <> 'null'"  # type: ignore[arg-type]
    # As a filter, the condition would parse the JSON again for each use of the value.
    marked = f"select {RECORD_COLUMNS}, unnest(if({condition}, [true], [])) from ({field.values(stored_rows)})"
    rows = f"select {RECORD_COLUMNS} from ({marked})"
    return OtherValues(field.topic, field.label, rows, _HOLDS[chosen])
