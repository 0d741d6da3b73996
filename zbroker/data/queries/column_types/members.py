"""Looks up which members the JSON objects in a field have, such as `celsius` in `air.celsius`.

Only top-level fields have columns. A nested object is stored as JSON text, so DuckDB cannot check a member's name, and
a typo such as `air.celsuis` would silently give nulls. `find_missing` searches the records for each member that a query
names, and suggests the closest name if neither a record nor the schema has it. The other functions list the members,
for `air.*` and for `describe`.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterator
from functools import partial

import duckdb

from zbroker.data.queries.column_types.topic_fields import TopicFields
from zbroker.data.queries.sent_values import inside
from zbroker.data.queries.sent_values.values import SourceField, Value
from zbroker.errors import InvalidRequest

NAMES_MAX = 1000
"""More names in one field's objects are data rather than names."""
NAMES_SHOWN = 20
PATHS_SHOWN = 100
SAMPLE_VALUES = 10_000
"""`describe` lists the members of so many values of a field, so that it need not parse all records."""


class UnknownMember(InvalidRequest):
    """A query names a member that none of the records has."""


def names_of(connection: duckdb.DuckDBPyConnection, fields: TopicFields, origin: SourceField) -> list[str]:
    """Returns the names in the objects from an origin, in the order in which the objects have them."""
    objects = fields.select(origin, lambda value: f"try(json_keys({value.parts.inside}))", of_any_period=True)
    places = f"select unnest(v) as name, generate_subscripts(v, 1) as place from (select distinct v from ({objects}))"
    sql = f"select name from ({places}) group by name order by min(place), name limit {NAMES_MAX + 1}"
    return [name for (name,) in connection.execute(sql).fetchall()]


def find_missing(
    connection: duckdb.DuckDBPyConnection, fields: TopicFields, declared: Collection[str]
) -> Iterator[str | None]:
    """Yields a sentence about each member that the query names, and that neither the records nor the schema have.

    It yields None instead if the records also lack what should contain the member.

    Args:
        declared: the schema's fields, with dots between the names.
    """

    def exists(values: str) -> bool:
        return bool(connection.execute(f"select 1 from ({values}) where v is not null limit 1").fetchall())

    def member_of(name: str, value: Value) -> str:
        return inside.member_json(value.parts.inside, name)

    in_schema = {name.casefold() for name in declared}
    parents = [parent for origin in fields.origins.values() for parent in origin.family()]
    for parent, name in [(one, step) for one in parents for step in one.steps if isinstance(step, str)]:
        origin = parent.steps[name]
        names = [origin.name, *(step for step in origin.path if isinstance(step, str))]
        if ".".join(names).casefold() in in_schema:
            continue
        found = fields.select(parent, partial(member_of, name), of_any_period=True)
        if exists(found):
            continue
        if exists(fields.select(parent, _unless_empty, of_any_period=True)):
            advice = _advice(name, parent, names_of(connection, fields, parent))
            yield f"no record of {fields.topic} has {origin.label}; {advice}"
        else:
            yield None


def _unless_empty(value: Value) -> str:
    return f"nullif(nullif({value.parts.text}, '{{}}'), '[]')"


def _advice(name: str, parent: SourceField, names: list[str]) -> str:
    if not names:
        return f"{parent.label} has no objects, and `unnest({parent.label})` gives the items of its lists"
    spellings = {one.casefold(): one for one in names}
    if similar := difflib.get_close_matches(name.casefold(), spellings, 1):
        return f"did you mean {parent.label}.{spellings[similar[0]]}?"
    return f"{parent.label} has {', '.join(names[:NAMES_SHOWN])}{' and others' * (len(names) > NAMES_SHOWN)}"


def describe_paths(connection: duckdb.DuckDBPyConnection, fields: TopicFields) -> Iterator[str]:
    """Yields a note that lists what is inside a topic's objects, which `describe` shows only as text."""
    paths = []
    for column in (one for one in fields.view.layout.columns if one.type == "json" and one.name in fields.origins):
        origin = fields.origins[column.name]
        values = fields.select(origin, lambda value: value.parts.inside)
        sample = f"(select distinct v from (select v from ({values}) where json_valid(v) limit {SAMPLE_VALUES}))"
        sql = rf"""
            select regexp_replace(fullkey[2:], '\[\d+\]', '[1]', 'g') as path from {sample}, json_tree(v)
            where type not in ('OBJECT', 'ARRAY') group by 1 order by min(id), 1 limit {PATHS_SHOWN + 1}
        """
        paths += [origin.name + path for (path,) in connection.execute(sql).fetchall()]
    if paths:
        more = " and others" * (len(paths) > PATHS_SHOWN)
        yield f"a query of {fields.topic} can also name {', '.join(paths[:PATHS_SHOWN])}{more}"
