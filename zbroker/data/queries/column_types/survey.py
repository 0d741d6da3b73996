"""Finds out what a topic's values are like, as far as queries ask. Each question costs one scan of the rows.

A query surveys its period once. A view's copy keeps its survey, and adds the rows that arrive. Nothing is taken out
when rows expire, so a view's types may be wider than a query's.
"""

from __future__ import annotations

import contextlib
import json
from typing import Protocol, TypeVar

import duckdb

from zbroker.data.queries.column_types.fields import Field, is_json_number, is_number, json_as, json_of
from zbroker.data.queries.column_types.mixed_types import DISTINCT_MAX, Census
from zbroker.data.queries.column_types.nested_types import Shape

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

    def has_two_spellings_in_a_record(self, field: Field) -> bool:
        """Returns whether a record has values in two of a field's columns."""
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
        # The fullest structure gives a STRUCT's fields their order.
        found = connection.execute(f"select *, count(*) from ({structures}) group by 1, 2 order by -len(structure), 1")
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
        values = f"select try_cast(value as json) as value from (select distinct value from ({field.values(rows)}))"
        described = f"""
            select left({json_as("text", "value")}, {_TEXT_LENGTH}) as text,
                {is_json_number("value")} as is_json_number,
                {is_number("value")} as is_number,
                {json_as("integer", "value")} is null as is_no_integer
            from ({values})
        """
        [(numbers, spelled, others, has_fractions)] = connection.execute(f"""
            select min(distinct text, {DISTINCT_MAX}) filter (is_json_number),
                min(distinct text, {DISTINCT_MAX}) filter (is_number and not is_json_number),
                min(distinct text, {DISTINCT_MAX}) filter (not is_number and not is_json_number),
                bool_or(is_number and is_no_integer)
            from ({described})
        """).fetchall()
        self.census.add(numbers or (), spelled or (), others or (), has_fractions=bool(has_fractions))


class _SpellingsQuestion:
    def __init__(self) -> None:
        self.summary = False

    def learn(self, connection: duckdb.DuckDBPyConnection, field: Field, rows: str) -> None:
        values = ", ".join(map(json_of, (field.column, *field.spellings)))
        self.summary |= bool(connection.execute(f"from ({rows}) where list_count([{values}]) > 1 limit 1").fetchall())
