"""Counts the values that a query leaves out because they are of another kind, such as "n/a" in a mean.

By the rule for untidy JSON, an operation counts such a value as null. That must not happen silently. The rewriter
records for each field which kinds its operations take (`Takes`). From that, this module builds a query for the values
that those operations do not take, and the note that reports their number. A value that does not fit the type in the
topic's schema is reported too.

A text that the query itself compares the field with, as in `where v <> 'n/a'`, is not counted: the user knows of it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import duckdb

from zbroker.base.text import format_count
from zbroker.data.queries.column_types.corrections import misfit_of
from zbroker.data.queries.column_types.topic_fields import RECORD_COLUMNS, TopicFields
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.sent_values.arithmetic import as_factor
from zbroker.data.queries.sent_values.casts import number_cast
from zbroker.data.queries.sent_values.parts import Kind, when
from zbroker.data.queries.sent_values.values import Takes, Value, time_in
from zbroker.data.queries.statement import literal
from zbroker.formats.record_table import EXACT_IN_FLOAT

_CAUSES = {
    Takes.NUMBERS: "a calculation takes only numbers",
    Takes.COMPARED_NUMBERS: "a number is compared only with numbers",
    Takes.SUMMANDS: "a calculation takes only numbers",
    Takes.TEXTS: "a number is neither less nor greater than a text",
    Takes.CAST_NUMBERS: "a cast to a number takes only numbers",
    Takes.TIMES: "a time is compared only with times in ISO 8601",
    Takes.LISTS: "only lists have items, and NAME.* gives an object's members",
    Takes.FACTORS: "a decimal is multiplied only by numbers of up to 19 whole digits",
}


@dataclass(frozen=True)
class OtherValues:
    """The values that a query leaves out of one field.

    Attributes:
        rows: the query for a row with `RECORD_COLUMNS` for each such value.
    """

    topic: str
    label: str
    rows: str
    cause: str

    def count(self, connection: duckdb.DuckDBPyConnection, scope: Scope) -> int:
        """Returns how many there are in the query's scope."""
        rows = scope.narrowed(self.rows)
        return int(connection.execute(f"select count(*) from ({rows.sql})", rows.parameters).fetchall()[0][0])

    def describe(self, count: int) -> str:
        """Returns the note about them."""
        values = format_count(count, "value")
        return f"the query leaves out {values} of the field {self.label!r} of {self.topic}: {self.cause}"


def find(fields: TopicFields) -> Iterator[OtherValues]:
    """Yields what the rewritten query may leave out of a topic's fields."""
    record = ", ".join(RECORD_COLUMNS)
    for column in fields.declared_with_misfits:
        rows = f"select {record} from ({fields.view.rows}) where try({misfit_of(column)}) is not null"
        cause = f"the schema gives it the type {fields.declared[column.field]}, and _misfits has the others"
        yield OtherValues(fields.topic, column.name, rows, cause)
    for origin in (one for field in fields.origins.values() for one in field.family() if one.takes):
        for group in filter(None, (origin.takes - {Takes.FACTORS}, origin.takes & {Takes.FACTORS})):
            uses = sorted(group, key=lambda takes: takes.value)
            # As a filter, the condition would parse the JSON again for each use of the value.
            marked = fields.select(origin, partial(_marks, uses, sorted(origin.compared)))
            cause = _CAUSES[uses[0]].replace("NAME", origin.label)
            yield OtherValues(fields.topic, origin.label, f"select {record} from ({marked})", cause)


def _marks(uses: list[Takes], compared: list[str], value: Value) -> str:
    """Returns an expression that gives a row if none of a query's uses takes a value, and no row otherwise."""
    taken = " and ".join(f"({_taken(takes, value)}) is null" for takes in uses)
    if compared:
        taken += f" and ({value.parts.text}) not in ({', '.join(map(literal, compared))})"
    return f"unnest(case when {value.present} is not null and {taken} then [true] end)"


def _taken(takes: Takes, value: Value) -> str:
    """Returns an expression that is null if an operation does not take a value."""
    match takes:
        case Takes.NUMBERS | Takes.COMPARED_NUMBERS:
            return value.parts.n
        case Takes.SUMMANDS:
            return f"coalesce({value.parts.n}, {when(f'({value.parts.k}) = {Kind.BOOLEAN:d}', '1')})"
        case Takes.TEXTS:
            return f"nullif({value.parts.k}, {Kind.NUMBER:d})"
        case Takes.CAST_NUMBERS:
            return number_cast(value.sent, "DOUBLE", "try_cast")
        case Takes.TIMES:
            return f"coalesce(({time_in(value.parts.text)})::varchar, try_cast({value.parts.text} as time)::varchar)"
        case Takes.LISTS:
            return f"nullif(ascii({value.parts.inside}) = 91, false)"
        case Takes.FACTORS:  # what is no number has its own note
            return f"if(abs({value.parts.n}) >= {EXACT_IN_FLOAT}, {as_factor(value.sent)}, 0)"
