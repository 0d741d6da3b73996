"""Answers the questions that tools ask about tables and columns, from a small database that has no records.

`catalog.sql` gives it the tables of PostgreSQL's catalog that the supported clients read, most of them empty. Only
these questions are rewritten, and never a query of a topic.
"""

from __future__ import annotations

import contextlib
import functools
import json
import re
import threading
from collections.abc import Iterable, Iterator, Mapping
from importlib import resources
from time import monotonic

import duckdb

from zbroker.data.queries.session import prepare_connection
from zbroker.data.queries.statement import literal
from zbroker.gateways.sql import pg_types
from zbroker.gateways.sql.channel import Question
from zbroker.gateways.sql.database import guard
from zbroker.gateways.sql.database.column_names import find_names
from zbroker.gateways.sql.database.job import Job
from zbroker.gateways.sql.database.topic_columns import TopicColumns
from zbroker.gateways.sql.pg_types import PgType
from zbroker.gateways.sql.sql_error import SqlError, State
from zbroker.gateways.sql.sql_text import tokens
from zbroker.protocol.messages import Topic

MEMORY = "64MiB"
FRESH_S = 5.0
"""For how long a topic's columns are kept, since a tool asks many questions in a row."""
FIRST_OID = 16384

_SETUP = resources.files(__package__).joinpath("catalog.sql").read_text(encoding="utf-8")
_TABLES = frozenset(re.findall(r"^create (?:table|view) (\w+)", _SETUP, re.MULTILINE))
_MACROS = tuple(re.findall(r"^create macro (\w+)", _SETUP, re.MULTILINE))
_IS_ASKED = re.compile(
    r"\b(pg_\w+|information_schema|current_(setting|schemas?|database|catalog|user)|session_user|version\s*\()",
    re.IGNORECASE,
)
_LISTS_COLUMNS = re.compile(r"\b(pg_attribute|information_schema_columns)\b", re.IGNORECASE)
_LISTS_TABLES = re.compile(r"\b(pg_class|pg_tables|information_schema_tables|regclass_of)\b", re.IGNORECASE)

_STRING = r"'\d+'"
"""While a statement is rewritten, each string is a number in quotes, so that no rule can change a user's text."""
_REWRITES = [
    (r"\bpg_catalog\.|\binformation_schema\.(?=_)", ""),
    (r"\binformation_schema\.", "information_schema_"),
    (r"\boperator\(([^()]+)\)", r"\1"),
    (r'\bcollate\s+(default\b|"\w+")', ""),
    (rf"({_STRING})::regclass\b", r"regclass_of(\1)"),
    (rf"({_STRING})::regproc\b", r"\1"),
    # Only in a cast, since `oid` is also a common name of a column.
    (r"(::|\bas (?=\w+[\[\]\s]*\)))(oid|regclass|regtype|regproc|regnamespace)\b", r"\1bigint"),
    (r'::(name\b|"char")', "::text"),
    (r"\bjson_build_object\(", "json_object("),
    (r"\bpg_get_(expr|\w+def\w*|serial_sequence)\s*\(", "no_definition("),
    # psql 18 looks for the foreign keys of a table's ancestors, with a function in the place of a table.
    (rf",\s*pg_partition_ancestors\({_STRING}\)", ", (select null::bigint as relid)"),
    # ODBC counts through the columns of foreign keys in a way that DuckDB cannot bind.
    (r"generate_series\(array_lower\(conkey, 1\), array_upper\(conkey, 1\)\)", "1"),
    # Grafana's pickers walk through the search path with functions in the place of tables.
    (r"select\s+case when trim\(s\[i\]\).{0,600}?\) as i,\s*string_to_array\(.{0,60}?\) s\b", "current_schema()"),
]


def is_asked(sql: str) -> bool:
    """Returns whether a statement has a name from PostgreSQL's catalog."""
    return any(_IS_ASKED.search(token.text) for token in tokens(sql) if token.kind in ("code", "name"))


def rewrite(sql: str) -> str:
    """Returns a question about the catalog in DuckDB's SQL.

    >>> rewrite("select 'a::oid'::pg_catalog.name from information_schema.tables")
    "select 'a::oid'::text from information_schema_tables"
    """
    found = list(tokens(sql))
    text = "".join(f"'{place}'" if token.kind == "string" else token.text for place, token in enumerate(found))
    for pattern, replacement in _REWRITES:
        text = re.sub(pattern, replacement, text, flags=re.IGNORECASE | re.DOTALL)
    strings = {f"'{place}'": token.text for place, token in enumerate(found) if token.kind == "string"}
    return "".join(strings.get(token.text, token.text) for token in tokens(text))


class PgCatalog:
    """One user's catalog. Its database is created for the first question, and answers one question at a time."""

    def __init__(self, columns: TopicColumns) -> None:
        self._topic_columns = columns
        self._lock = threading.Lock()
        self._oids: dict[str, int] = {}
        self._columns: dict[str, tuple[float, dict[str, PgType]]] = {}
        """By topic id, when they were found."""

    @contextlib.contextmanager
    def bound(
        self, sql: str, question: Question, topics: Mapping[str, Topic], job: Job
    ) -> Iterator[tuple[duckdb.DuckDBPyConnection, duckdb.DuckDBPyRelation, list[str]]]:
        """Yields the connection, a question's result, which can be fetched within the block, and its columns' names."""
        sql = rewrite(sql)
        with job.holding(self._lock), job.using(connection := self._connection):
            nodes = guard.parse_select(connection, sql)
            guard.check_functions(nodes, allowed=_MACROS)
            if unknown := guard.find_unknown_table(connection, nodes, lambda path: ".".join(path).lower() in _TABLES):
                raise SqlError(State.UNKNOWN_TABLE, f"the port's catalog has no table {'.'.join(unknown)!r}")
            self._set_session(question)
            lists_columns = bool(_LISTS_COLUMNS.search(sql))
            readable = self._topic_columns.readable(topics) if lists_columns or _LISTS_TABLES.search(sql) else []
            _fill(connection, "topics", ([self._oid_of(topic), topic.name] for topic in readable))
            _fill(connection, "topic_columns", self._column_rows(readable, job) if lists_columns else [])
            result = connection.sql(sql)
            yield connection, result, find_names(connection, result.columns, sql, nodes)

    @functools.cached_property
    def _connection(self) -> duckdb.DuckDBPyConnection:
        config: dict[str, str | bool | int | float | list[str]] = {
            "autoinstall_known_extensions": False,
            "autoload_known_extensions": False,
            "enable_external_access": False,
            "memory_limit": MEMORY,
            "temp_directory": "",
            "threads": 1,
        }
        connection = duckdb.connect(config=config)
        prepare_connection(connection)
        connection.execute(_SETUP)
        _fill(connection, "types", map(list, pg_types.TYPES))
        return connection

    def _set_session(self, question: Question) -> None:
        _fill(self._connection, "settings", map(list, question.settings.items()))
        self._connection.execute(f"set variable database = {literal(question.database)}")
        self._connection.execute(f"set TimeZone = {literal(question.settings['timezone'])}")

    def _oid_of(self, topic: Topic) -> int:
        return self._oids.setdefault(topic.name, FIRST_OID + len(self._oids))

    def _column_rows(self, topics: list[Topic], job: Job) -> Iterator[list[object]]:
        self._columns = {key: found for key, found in self._columns.items() if found[0] > monotonic() - FRESH_S}
        for topic in topics:
            job.check()
            if topic.topic_id not in self._columns:
                self._columns[topic.topic_id] = (monotonic(), self._topic_columns.of(topic))
            for place, (name, kind) in enumerate(self._columns[topic.topic_id][1].items(), 1):
                yield [self._oid_of(topic), name, place, kind.oid]


def _fill(connection: duckdb.DuckDBPyConnection, name: str, rows: Iterable[list[object]]) -> None:
    """Sets the rows of one of the views at the beginning of `catalog.sql`."""
    texts = [list(map(str, row)) for row in rows]
    connection.execute(f"set variable {name} = from_json({literal(json.dumps(texts))}, '[[\"varchar\"]]')")
