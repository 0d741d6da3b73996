"""Answers the questions that tools ask about tables and columns, from a small database that has no records.

Tools such as psql and Grafana find tables by querying PostgreSQL's catalog, as in `select relname from pg_class`. So
this module imitates that catalog, with each topic that the user may read as a table. zbroker's own topics appear only
if the question names them. It fills in the topics for each question, and replaces the constructs of these tools that
DuckDB lacks. Finding a topic's columns is *thorough* if it reads samples from all over the log, and not only the newest
records.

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
from zbroker.gateways.sql.database import guard, session_functions
from zbroker.gateways.sql.database.column_names import find_names
from zbroker.gateways.sql.database.job import Job
from zbroker.gateways.sql.database.rights import Rights
from zbroker.gateways.sql.database.topic_columns import TopicColumns
from zbroker.gateways.sql.pg_types import Column, PgType
from zbroker.gateways.sql.sql_error import SqlError, State
from zbroker.gateways.sql.sql_text import tokens
from zbroker.protocol.erasures import last_erasure_id
from zbroker.protocol.messages import Topic
from zbroker.shared.mqtt.routes import STATE_TOPIC
from zbroker.shared.refused_topics import REFUSED_PREFIX
from zbroker.shared.topics import APP_TOPIC_PREFIX, is_bookkeeping, is_error_topic

MEMORY = "64MiB"
FRESH_S = 5.0
"""For how long the columns of a topic that no question names are kept, since a tool asks many questions in a row."""
THOROUGH_S = 5.0
"""For how long a question about all topics takes samples. Further topics show their newest fields until the next."""
FIRST_OID = 16384

_SETUP = resources.files(__package__).joinpath("catalog.sql").read_text(encoding="utf-8")
_TABLES = frozenset(re.findall(r"^create (?:table|view) (\w+)", _SETUP, re.MULTILINE))
_MACROS = (*re.findall(r"^create macro (\w+)", _SETUP, re.MULTILINE), *session_functions.NAMES)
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
    (rf"({_STRING})::regtype\b", r"to_regtype(\1)"),
    (rf"\bany\s*\(\s*({_STRING})\s*\)", r"any(list_of(\1))"),
    (rf"({_STRING})::regproc\b", r"\1"),
    # Only in a cast, since `oid` is also a common name of a column.
    (r"(::|\bas (?=\w+[\[\]\s]*\)))(oid|regclass|regtype|regproc|regnamespace)\b", r"\1bigint"),
    (r'::(name\b|"char")', "::text"),
    # ADBC compares the names of functions with a number.
    (r"\b(typreceive|typsend) != 0", r"\1 is not null"),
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

    def __init__(self, columns: TopicColumns, rights: Rights) -> None:
        self._rights = rights
        self._session: object = None
        self._topic_columns = columns
        self._lock = threading.Lock()
        self._oids: dict[str, int] = {}
        self._columns: dict[tuple[str, str, bool], tuple[float, dict[str, PgType]]] = {}
        """When they were found, by the topic's id, its last erasure, and whether the look was thorough."""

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
            words = _constants_in(sql)
            listed = self._listed(topics, words, question) if lists_columns or _LISTS_TABLES.search(sql) else []
            views = dict(enumerate(question.views.items(), FIRST_OID - len(question.views)))
            names = [[self._oid_of(topic), topic.name] for topic in listed]
            _fill(connection, "topics", [*names, *([oid, name] for oid, (name, _) in views.items())])
            columns = dict(self._columns_of(listed, words, job)) if lists_columns else {}
            columns |= {oid: found for oid, (_, found) in views.items()}
            rows = ([oid, *column, place] for oid, found in columns.items() for place, column in enumerate(found, 1))
            _fill(connection, "topic_columns", rows)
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
        if self._session == (question.database, question.settings):
            return
        self._session = None  # in case the next statements are interrupted
        _fill(self._connection, "settings", map(list, question.settings.items()))
        session_functions.define(self._connection, question, session_functions.NAMES, is_lenient=True)
        self._connection.execute(f"set TimeZone = {literal(question.settings['timezone'])}")
        self._session = (question.database, question.settings)

    def _listed(self, topics: Mapping[str, Topic], words: set[str], question: Question) -> list[Topic]:
        """Returns the topics that a node lets the user read. zbroker's own count only if the question names them."""
        self._topic_columns.keep_only(topics)
        shown = [one for one in topics.values() if not _is_own(one.name) or self._is_named(one, words)]
        refused = self._rights.refusals(shown)
        return [one for one in shown if one.name not in refused and one.name not in question.views]

    def _is_named(self, topic: Topic, words: set[str]) -> bool:
        return topic.name in words or str(self._oids.get(topic.name, topic.name)) in words

    def _oid_of(self, topic: Topic) -> int:
        return self._oids.setdefault(topic.name, FIRST_OID + len(self._oids))

    def _columns_of(self, topics: list[Topic], words: set[str], job: Job) -> Iterator[tuple[int, list[Column]]]:
        """Yields each topic's oid and columns. A question about some topics costs no samples of the others."""
        self._columns = {key: found for key, found in self._columns.items() if found[0] > monotonic() - FRESH_S}
        named = {topic.name for topic in topics if self._is_named(topic, words)}
        for topic in topics:
            job.check()
            is_thorough = topic.name in named or (not named and monotonic() < job.started_at + THOROUGH_S)
            key = (topic.topic_id, last_erasure_id(topic.erasures), is_thorough)
            if topic.name in named or key not in self._columns:
                self._columns[key] = monotonic(), self._topic_columns.of(topic, job, is_thorough=is_thorough)
            yield self._oid_of(topic), [Column(name, kind.oid) for name, kind in self._columns[key][1].items()]


def _is_own(topic: str) -> bool:
    """Returns whether zbroker has created a topic for its own needs."""
    is_of_part = topic == STATE_TOPIC or topic.startswith((APP_TOPIC_PREFIX, REFUSED_PREFIX))
    return is_of_part or is_bookkeeping(topic) or is_error_topic(topic)


def _constants_in(sql: str) -> set[str]:
    """Returns a question's numbers, and its strings without the signs that tools put around a table's name."""
    found = list(tokens(sql))
    numbers = {number for token in found if token.kind == "code" for number in re.findall(r"\d{5,}", token.text)}
    strings = (token.text.removeprefix("E").replace("\\", "") for token in found if token.kind == "string")
    return numbers | {text.strip("'^()$\"") for text in strings}


def _fill(connection: duckdb.DuckDBPyConnection, name: str, rows: Iterable[list[object]]) -> None:
    """Sets the rows of one of the views at the beginning of `catalog.sql`."""
    texts = [list(map(str, row)) for row in rows]
    connection.execute(f"set variable {name} = from_json({literal(json.dumps(texts))}, '[[\"varchar\"]]')")
