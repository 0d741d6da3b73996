"""Resolves the names in a query for the rewriter, and holds the state of one rewriting. Pure.

The rewriter has to know which field each name means, so it repeats DuckDB's name resolution. A `Scope` has the tables,
columns and aliases that are visible at one place, and points to the scope around it. In the rewritten SQL, each column
of a `Table` is called by a token that is unique in the query, so no name can be captured by another table.

A table can get *hidden columns*: expressions of its own columns, such as a member that is extracted from JSON. DuckDB
computes them once a row, however often the query uses them. Only those that were used appear in the table's SQL, so
`Table.text` is called after the other clauses have been rewritten.

SQL ignores letter case, and JSON does not. So the fields `Temp` and `temp` are two *spellings* of one name, and `named`
merges them into one column.

`Rewriting` is shared by all steps. Its `is_changed` only ever goes from False to True. While it is False, the user's
own text gives the same answer as the rewritten SQL.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple, Protocol

from zbroker.data.queries.idioms import short_names
from zbroker.data.queries.sent_values import comparisons
from zbroker.data.queries.sent_values.size_limit import SizeLimit
from zbroker.data.queries.sent_values.syntax import Syntax, tokens_in
from zbroker.data.queries.sent_values.values import SourceField, Value
from zbroker.data.queries.statement import Node, TablePath


class Column(NamedTuple):
    """A column of a table or of a query.

    Attributes:
        is_renamed: whether DuckDB knows the column by another name.
        is_hidden: whether `*` leaves it out.
    """

    name: str
    value: Value
    is_renamed: bool = False
    is_hidden: bool = False


class Query(NamedTuple):
    """A rewritten query."""

    sql: str
    columns: Sequence[Column]


class Table:
    """A table in a FROM clause. Its columns get names that no other column has.

    Args:
        sql: the table, without an alias.
        path: the names that can qualify its columns, in lower case.

    Attributes:
        columns: as the query sees them.
    """

    def __init__(self, syntax: Syntax, sql: str, path: Sequence[str], columns: Sequence[Column]) -> None:
        self.path = tuple(path)
        self._syntax = syntax
        self._sql = sql
        syntax.used.update(tokens_in(sql))  # a lateral table names the columns of those before it
        self._names = [syntax.token(one.value.type, one.name) for one in columns]
        syntax.columns.update(zip(self._names, (one.value.sql for one in columns), strict=True))
        self._added: dict[str, str] = {}
        self.columns = [
            one._replace(value=one.value.elsewhere(name).but(add_column=self.add_column))
            for one, name in zip(columns, self._names, strict=True)
        ]

    def add_column(self, sql: str, sql_type: str) -> str:
        """Returns the name of a hidden column with an expression of the other columns."""
        if sql.isidentifier() or (first := next(tokens_in(sql), None)) is None:
            return sql
        if sql not in self._added:
            self._added[sql] = self._syntax.token(sql_type, first.split("_", 3)[3])
            self._syntax.columns[self._added[sql]] = sql
        return self._added[sql]

    def text(self) -> str:
        """Returns the table's SQL, with those hidden columns that the query has used."""
        needed = set(self._syntax.used)
        for sql, name in reversed(self._added.items()):
            if name in needed:
                needed.update(tokens_in(sql))
        depths: dict[str, int] = {}
        layers: dict[int, list[str]] = {}
        for sql, name in self._added.items():
            if name in needed:  # an expression that named a column of its own layer would compute that column again
                depths[name] = 1 + max(depths.get(one, 0) for one in tokens_in(sql))
                layers.setdefault(depths[name], []).append(f"{sql} as {name}")
        alias = self._syntax.token("")
        text = f"{self._sql} as {alias}({', '.join(self._names)})"
        for depth in sorted(layers):
            text = f"(select *, {', '.join(layers[depth])} from {text}) as {alias}"
        return text


class Topics(Protocol):
    """What the rewriter needs to know of the topics."""

    def table(self, syntax: Syntax, path: TablePath, qualifier: Sequence[str]) -> Table | None:
        """Returns a topic as a table; None for another name."""

    def members(self, origin: SourceField) -> list[str]:
        """Returns the names in a field's objects."""

    def fetch(self, sql: str) -> list[tuple[Any, ...]]:
        """Returns the rows of a rewritten query."""

    def settled(self, sql: str) -> str:
        """Returns a query for the same rows in which each column of sent values has one native type."""


@dataclass
class Rewriting:
    """The state of one query's rewriting.

    Attributes:
        sql: the user's query.
        query: rewrites a subquery.
        parameters: the values of the placeholders, by their names in lower case.
        is_changed: whether the user's own text would give another answer.
        unknown_names: a sentence about each name that means no column, or several.
        calls: the user's calls, each with its rewritten SQL.
        places: for the SQL of a double that stands for a rounded decimal, how many places its text has.
        redefined: by their places in `sql`, a sentence about each idiom that got PostgreSQL's meaning, not DuckDB's.
    """

    sql: str
    syntax: Syntax
    topics: Topics
    query: Callable[[Node, Scope], Query]
    parameters: Mapping[str, Any]
    is_changed: bool = False
    unknown_names: list[str] = field(default_factory=list)
    calls: list[tuple[Node, str]] = field(default_factory=list)
    places: dict[str, int] = field(default_factory=dict)
    redefined: dict[int, str] = field(default_factory=dict)

    @cached_property
    def source(self) -> bytes:
        """The query as the places in its tree count it."""
        return self.sql.encode()

    @cached_property
    def size_limit(self) -> SizeLimit:
        """How long the rewritten query may be."""
        return SizeLimit(self.syntax, self.sql)

    def word_at(self, node: Node) -> str:
        """Returns the word with which the user has written a node, in lower case."""
        return short_names.word_at(self.source, node)

    def redefine(self, node: Node, meaning: str, instead: str) -> None:
        """Records that a node gets PostgreSQL's meaning, and what to write for DuckDB's.

        A view from before version 0.27 may have made its keys with DuckDB's meaning. It then stops with this sentence.
        """
        self.is_changed = True
        if "query_location" in node:
            self.redefined[node["query_location"]] = f"{meaning}, as in PostgreSQL; to keep the keys, write {instead}"

    def track_change(self, sql: str, plain: str) -> str:
        """Returns the rewritten `sql`, and sets `is_changed` if it differs from `plain`, the user's own form."""
        self.is_changed |= sql != plain
        return sql

    def miss(self, name: str) -> None:
        """Records the error that a name means no column."""
        self.unknown_names.append(f'Binder Error: Referenced column "{name}" not found in FROM clause!')


class Unsupported(Exception):
    """The rewriter does not know a piece of SQL. DuckDB still runs it over tidy fields."""


class Cte(NamedTuple):
    """A query from `with`. In the rewritten query, its name is a token."""

    name: str
    columns: Sequence[Column]


@dataclass
class Groups:
    """The keys of a grouped query, as the expressions outside its aggregates see them.

    Attributes:
        by_sql, by_shape: by the key's rewritten SQL, and by the user's own expression.
        keys: for each such value, an expression in `group by`.
    """

    by_sql: dict[str, Value] = field(default_factory=dict)
    by_shape: dict[str, Value] = field(default_factory=dict)
    keys: dict[str, str] = field(default_factory=dict)


@dataclass
class Scope:
    """The names that one place of a query can use.

    Attributes:
        definitions: the SQL of the queries from `with`, here and further out.
        columns: those that `*` and a name without its table mean.
        aliases: the items of the select list that have a name.
        variables: those of lambdas.
        groups: the keys of `group by`, at a place that is computed after the grouping; else None.
        short_names: for the whole query's columns without an alias, PostgreSQL's names in lower case, by DuckDB's.
    """

    outer: Scope | None = None
    ctes: Mapping[str, Cte] = field(default_factory=dict)
    definitions: tuple[str, ...] = ()
    tables: list[Table] = field(default_factory=list)
    columns: list[Column] = field(default_factory=list)
    aliases: Mapping[str, Node] = field(default_factory=dict)
    variables: Mapping[str, Value] = field(default_factory=dict)
    groups: Groups | None = None
    short_names: dict[str, str] = field(default_factory=dict)

    def inner(self) -> Scope:
        """Returns the scope of a query inside this place."""
        return Scope(self, self.ctes, self.definitions, short_names=self.short_names)

    def alone(self, sql: str) -> str:
        """Returns a query of this place that can run by itself."""
        return f"with recursive {', '.join(self.definitions)} from ({sql})" if self.definitions else sql

    def tables_named(self, qualifier: Sequence[str]) -> list[Table]:
        """Returns the tables that some names before a column mean."""
        wanted = tuple(name.casefold() for name in qualifier)
        return [one for one in self.tables if one.path[-len(wanted) :] == wanted or one.path == wanted[1:]]

    def find(self, names: Sequence[str]) -> tuple[list[Column], Sequence[str]]:
        """Returns the columns that the beginning of a dotted name can mean, and the rest of that name."""
        for count in range(len(names) - 1, 0, -1):
            columns = [one for table in self.tables_named(names[:count]) for one in table.columns]
            if found := named(columns, names[count]) or self._by_short_name(columns, names[count]):
                return found, names[count + 1 :]
        return named(self.columns, names[0]) or self._by_short_name(self.columns, names[0]), names[1:]

    def _by_short_name(self, columns: Sequence[Column], name: str) -> list[Column]:
        found = (one for one in columns if self.short_names.get(one.name) == name.casefold())
        return [one._replace(name=name, is_renamed=True) for one in found]


def with_unique_names(columns: Sequence[Column]) -> list[Column]:
    """Returns a subquery's columns with the names that DuckDB gives them, such as `n` and `n_1`.

    The spellings of one field keep their names.
    """
    found: list[Column] = []
    by_name: dict[str, list[Column]] = {}
    for one in columns:
        name, number = one.name, 0
        if not all(_are_spellings(one, other) for other in by_name.get(name.casefold(), ())):
            while name.casefold() in by_name:
                number += 1
                name = f"{one.name}_{number}"
        found.append(one._replace(name=name))
        by_name.setdefault(name.casefold(), []).append(found[-1])
    return found


def _are_spellings(a: Column, b: Column) -> bool:
    x, y = a.value.origin, b.value.origin
    return bool(x and y and x.topic == y.topic and x.name == a.name != b.name == y.name and not (x.path or y.path))


def named(columns: Sequence[Column], name: str) -> list[Column]:
    """Returns the columns with a name. The spellings of one field are one column, and the name's own comes first."""
    found = [one for one in columns if one.name.casefold() == name.casefold()]
    tables = {one.value.add_column for one in found}
    if len(found) < 2 or len(tables) > 1:
        return found
    origins = [one.value.origin for one in found]
    if not all(one and one.name.casefold() == name.casefold() and not one.path for one in origins):
        return found[:1]  # DuckDB gives a subquery's second column with that name another name
    found.sort(key=lambda one: (one.name != name, one.name))
    values = [one.value.sent for one in found]
    merged = comparisons.one_of(f"coalesce({', '.join(one.sql for one in values)})", values, lambda _sql: "")
    origin = next(one for one in origins if one).spelt(found[0].name)
    return [Column(found[0].name, merged.but(origin=origin, add_column=tables.pop()))]
