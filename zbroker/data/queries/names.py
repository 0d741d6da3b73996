"""Finds the topics that a query names, and explains mistakes in its syntax or its names.

DuckDB's errors speak of tables and generated views. A user needs to hear about topics and fields. So an unknown table
becomes an error that lists similar topics, and an unknown column becomes one that lists the topic's columns and
suggests the closest.

Topics' names are case-sensitive, and SQL's are not. A table's name matches its exact spelling first, and else the only
topic that differs just in case.
"""

from __future__ import annotations

import contextlib
import difflib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

import duckdb

from zbroker.data.queries import pasted
from zbroker.data.queries.catalog import Catalog
from zbroker.data.queries.column_types.topic_fields import shown_name
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.idioms import refusals
from zbroker.data.queries.sql_errors import TypeMismatch, first_line, may_lack_column, message_of, quoting_hints
from zbroker.data.queries.statement import Node, TablePath, table_paths
from zbroker.data.queries.topic_table import TopicTable
from zbroker.errors import InvalidRequest, UnknownTopic
from zbroker.shared.schemas.foreign_values import ADVICE
from zbroker.shared.topics import NOTIFY_TOPIC_PREFIX, closest_names

NAMES_SHOWN = 50

_SOUGHT = re.compile(r'(?:[Cc]olumn|column named|Referenced table) "(.+?)"')


class UnknownField(InvalidRequest):
    """A query names a column that none of the records has."""

    name = ""


def check_syntax(connection: duckdb.DuckDBPyConnection, sql: str) -> None:
    """Raises `InvalidRequest` if DuckDB cannot parse a query, or would misread what was pasted."""
    pasted.check_not_create_view(sql)
    try:
        connection.extract_statements(sql)
    except duckdb.ParserException as error:
        hints = pasted.syntax_hints(sql, first_line(error)) or quoting_hints(connection, sql)
        hints = hints or refusals.syntax_hints(sql)
        raise InvalidRequest(message_of(error, hints)) from None
    pasted.check_quotes(connection, sql)


def topics_by_path(connection: duckdb.DuckDBPyConnection, sql: str, topics: list[str]) -> dict[TablePath, str | None]:
    """Returns the topic for each table that a query reads; None for a table that is no topic."""
    paths = {path: topic_at(path, topics) for path in table_paths(connection, sql, topics)}
    check_case(filter(None, paths.values()))
    return paths


@contextlib.contextmanager
def explaining_topics(unknown: Sequence[TablePath], topics: list[str]) -> Iterator[None]:
    """Raises `UnknownTopic` if DuckDB misses one of the tables that are no topics."""
    try:
        yield
    except duckdb.CatalogException as error:
        missing = [".".join(path) for path in unknown if ".".join(path) in str(error)]
        if not missing:
            raise
        raise unknown_topic(missing[0], topics) from None


def unknown_topic(name: str, topics: list[str]) -> UnknownTopic:
    """Returns the error for a table that is no topic."""
    offered = [one for one in topics if not one.startswith(("_", NOTIFY_TOPIC_PREFIX))]
    advice = f"choose one of {closest_names(name, offered)}" if offered else "the cluster has none to query yet"
    return UnknownTopic(f"there is no topic {name!r}; {advice}", topic=name)


@contextlib.contextmanager
def explaining_columns(
    tables: Mapping[str, TopicTable], catalog: Catalog, nodes: list[Node], expressions: Expressions
) -> Iterator[None]:
    """Raises `InvalidRequest`, with the topics' columns or their types, if DuckDB cannot bind a query."""
    try:
        yield
    except duckdb.BinderException as error:
        if not may_lack_column(error):
            mismatch = TypeMismatch(error, expressions, catalog.view_names(), nodes)
            raise InvalidRequest(mismatch.message()) from None
        columns = [
            f"; {topic} has the columns {listed(_shown_names(table))}"
            + (f"; {ADVICE[table.foreign_format]}" if table.foreign_format else "")
            for topic, table in tables.items()
        ]
        message = first_line(error).rstrip("!.") + "".join(columns)
        spellings = {name.casefold(): name for table in tables.values() for name in table.layout.star_names()}
        sought = _SOUGHT.search(first_line(error))
        if sought is None or sought[1].casefold() in spellings:
            raise InvalidRequest(message) from None
        similar = difflib.get_close_matches(sought[1].casefold(), spellings, 1)
        unknown = UnknownField(message + "".join(f"; did you mean {spellings[name]}?" for name in similar))
        unknown.name = sought[1]
        raise unknown from None


def _shown_names(table: TopicTable) -> list[str]:
    shown = {column.name: shown_name(column) for column in table.layout.columns}
    return [shown.get(name, name) for name in table.layout.star_names()]


def listed(names: list[str]) -> str:
    """Returns the first names as one text."""
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return (", ".join(names[:NAMES_SHOWN]) or "(none)") + more


def topic_at(path: TablePath, topics: list[str]) -> str | None:
    """Returns the topic that a table's name means. As in SQL, letter case counts only if it has to."""
    name = ".".join(path)
    if name in topics:
        return name
    similar = [topic for topic in topics if topic.casefold() == name.casefold()]
    return similar[0] if len(similar) == 1 else None


def check_case(topics: Iterable[str]) -> None:
    """Raises `InvalidRequest` if the names of two topics in a query differ only in their letter case."""
    seen: dict[str, str] = {}
    for topic in topics:
        if seen.setdefault(topic.casefold(), topic) != topic:
            raise InvalidRequest(f"DuckDB cannot tell {topic} from {seen[topic.casefold()]}; use two queries")
