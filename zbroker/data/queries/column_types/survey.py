"""Finds out what a topic's values are like, as far as queries ask. Each question costs one scan of the rows.

A query surveys its period once. A view's copy keeps its survey, and adds the rows that arrive. Nothing is taken out
when rows expire, so a view's types may be wider than a query's.
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from typing import Protocol, TypeVar

import duckdb

from zbroker.data.queries.column_types.fields import Field, is_json_number, is_number, json_as, json_of
from zbroker.data.queries.column_types.mixed_types import DISTINCT_MAX, NO_READING, Census
from zbroker.data.queries.column_types.nested_types import Shape, are_apart
from zbroker.data.queries.column_types.senders import Senders
from zbroker.data.queries.statement import literal

_PAGE_ROWS = 10_000
_TEXT_LENGTH = 100
"""A census tells values apart by so many characters."""
_MAY_EXCEED_BIGINT = r"[^.\d](\d{20}|9\d{18})"


class _Question(Protocol):
    """Collects the answer about one field."""

    @property
    def summary(self) -> object:
        """Changes whenever a query might get other types."""

    def learn(self, connection: duckdb.DuckDBPyConnection, field: Field, rows: str) -> None:
        """Adds some rows to the answer."""


_Asked = TypeVar("_Asked", bound=_Question)


class Survey:
    """The answers about the rows that the query `rows` gives.

    Attributes:
        version: grows whenever added rows change an answer.
    """

    def __init__(self, connection: duckdb.DuckDBPyConnection, rows: str) -> None:
        self.version = 0
        self._connection = connection
        self._rows = rows
        self._questions: dict[tuple[type, Field], _Question] = {}

    def shape(self, field: Field) -> Shape:
        """Returns the shape of an outermost field."""
        return self._ask(_ShapeQuestion, field).shape

    def census(self, field: Field) -> Census:
        """Returns which different values a field has."""
        return self._ask(_CensusQuestion, field).census

    def senders(self, field: Field) -> Senders:
        """Returns which keys send which kinds of values in a field."""
        return self._ask(_SendersQuestion, field).senders

    def are_spellings_apart(self, field: Field) -> bool:
        """Returns whether a field's spellings are different fields; see `are_apart`."""
        return self._ask(_SpellingsQuestion, field).summary

    def add(self, rows: str) -> None:
        """Adds rows that have some of the columns."""
        rows = f"(from ({self._rows}) limit 0) union all by name ({rows})"
        for (_, field), question in self._questions.items():
            before = question.summary
            question.learn(self._connection, field, rows)
            self.version += question.summary != before

    def _ask(self, kind: type[_Asked], field: Field) -> _Asked:
        question = self._questions.get((kind, field))
        if not isinstance(question, kind):
            question = kind()
            question.learn(self._connection, field, self._rows)
            self._questions[kind, field] = question
        return question


class _ShapeQuestion:
    def __init__(self) -> None:
        self.shape = Shape()

    @property
    def summary(self) -> object:
        return self.shape.summary

    def learn(self, connection: duckdb.DuckDBPyConnection, field: Field, rows: str) -> None:
        structures = f"""
            select try(json_structure(value))::varchar as structure, regexp_matches(value, '{_MAY_EXCEED_BIGINT}')
            from ({field.values(rows)})
        """
        # The most common structures give a STRUCT its fields, and their order.
        found = connection.execute(
            f"select *, count(*) from ({structures}) group by 1, 2 order by 3 desc, len(structure), 1"
        )
        while page := found.fetchmany(_PAGE_ROWS):
            for structure, has_long_numbers, count in page:
                with contextlib.suppress(RecursionError):  # such a value has no fields
                    self.shape.add(json.loads(structure or '"NULL"'), count, has_long_numbers=bool(has_long_numbers))


class _CensusQuestion:
    def __init__(self) -> None:
        self.census = Census()

    @property
    def summary(self) -> object:
        return self.census.summary

    def learn(self, connection: duckdb.DuckDBPyConnection, field: Field, rows: str) -> None:
        sent = f"select distinct left(coalesce(_key, ''), {_TEXT_LENGTH}) as key, value from ({field.values(rows)})"
        distinct = 'select value as sent_value, try_cast(value as json) as parsed from "zbroker sent" group by value'
        kind = f"""case
            when {is_json_number("parsed")} then 'number'
            when json_type(parsed) = 'ARRAY' then 'list'
            when lower(text) in ({", ".join(map(literal, sorted(NO_READING)))}) then 'other'
            else 'state'
        end"""
        described = f"""
            select sent_value, left({json_as("text", "parsed")}, {_TEXT_LENGTH}) as text, {kind} as kind,
                {is_number("parsed")} and {json_as("integer", "parsed")} is null as is_fraction
            from ({distinct})
        """
        # A join, since `min(key, n)` for each value would reserve room for n keys, however few the value has.
        found = connection.execute(f"""
            with "zbroker sent" as materialized ({sent})
            select kind, min(distinct text, {DISTINCT_MAX}), min(distinct key, {DISTINCT_MAX}), bool_or(is_fraction)
            from "zbroker sent" join ({described}) on value = sent_value where text is not null group by kind
        """)
        for counted, values, keys, has_fractions in found.fetchall():
            self.census.add(counted, values, keys)
            self.census.fractions += bool(has_fractions)


class _SendersQuestion:
    def __init__(self) -> None:
        self.senders = Senders()

    @property
    def summary(self) -> object:
        return self.senders.summary

    def learn(self, connection: duckdb.DuckDBPyConnection, field: Field, rows: str) -> None:
        parsed = f"select _key, try_cast(value as json) as parsed from ({field.values(rows)})"
        kind = f"""case
            when starts_with(parsed::varchar, '{{') then 'object'
            when starts_with(parsed::varchar, '[') then 'list'
            when {json_as("double", "parsed")} is not null or {is_json_number("parsed")} then 'number'
            when {json_as("boolean", "parsed")} is not null then 'boolean'
            else 'text'
        end"""
        pairs = f"select distinct {kind} as kind, _key from ({parsed}) where parsed::varchar <> 'null'"
        found = connection.execute(f"from ({pairs}) qualify row_number() over (partition by kind) <= {DISTINCT_MAX}")
        for sent, key in found.fetchall():
            self.senders.add(sent, key)


class _SpellingsQuestion:
    def __init__(self) -> None:
        self._each: Counter[int] = Counter()
        self._several = 0

    @property
    def summary(self) -> bool:
        return are_apart(self._each.values(), self._several)

    def learn(self, connection: duckdb.DuckDBPyConnection, field: Field, rows: str) -> None:
        values = list(map(json_of, (field.column, *field.spellings)))
        counts = [f"count(*) filter (list_count([{', '.join(values)}]) > 1)", *(f"count({one})" for one in values)]
        [(several, *each)] = connection.execute(f"select {', '.join(counts)} from ({rows})").fetchall()
        self._several += several
        self._each.update(dict(enumerate(each)))
