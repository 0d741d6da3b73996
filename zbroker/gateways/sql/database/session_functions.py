"""Defines the SQL functions that tell a statement about its connection, such as `current_user` and `version()`.

DuckDB's own functions of these names would tell about DuckDB, but clients expect their login and PostgreSQL's version.
So temporary macros with the session's values replace them on the statement's DuckDB connection.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import duckdb

from zbroker.data.queries.statement import literal
from zbroker.gateways.sql.channel import Question
from zbroker.gateways.sql.sql_text import tokens

_USERS = ("current_user", "session_user", "current_role", "user")
_DATABASES = ("current_database", "current_catalog")
NAMES = (*_USERS, *_DATABASES, "current_schema", "version", "current_setting")
_NAME = re.compile(rf"""\b(?:{"|".join(NAMES)})\b(?<!version)|\bversion(?="?\s*\()""", re.IGNORECASE)
_NO_FIELD = 'there is no column "user"; for the name of the login, write current_user'


def named_in(sql: str) -> list[str]:
    """Returns the functions that a statement may call. Defining all of them would slow every statement down."""
    return sorted(set(map(str.lower, _NAME.findall(sql))))


def define(
    connection: duckdb.DuckDBPyConnection, question: Question, names: Sequence[str], *, is_lenient: bool = False
) -> None:
    """Replaces some of DuckDB's functions on one connection. A field with such a name still comes first.

    Args:
        is_lenient: whether an unknown setting is null. Tools ask the catalog for many that the port lacks.
    """
    values = dict.fromkeys(_USERS, question.settings["session_authorization"])
    values |= dict.fromkeys(_DATABASES, question.database)
    values |= {"current_schema": "public", "version": "PostgreSQL 15.0 (zbroker, with DuckDB's SQL)"}
    for name in names:
        body = f"() as {literal(values[name])}" if name in values else _current_setting(question, is_lenient)
        if name == "user" and not is_lenient and not _has_bare_user(question.text):
            body = f"() as error({literal(_NO_FIELD)})"  # DuckDB calls the function also for a name in quotes
        connection.execute(f'create or replace temp macro "{name}"{body}')


def _has_bare_user(sql: str) -> bool:
    return any(token.kind == "code" and re.search(r"\buser\b", token.text, re.IGNORECASE) for token in tokens(sql))


def _current_setting(question: Question, may_lack: bool) -> str:
    cases = " ".join(f"when {literal(name)} then {literal(value)}" for name, value in question.settings.items())
    refusal = "error('the port has no setting ' || wanted || '; pg_settings lists its settings')"
    return f"(wanted, may_lack := {may_lack}) as case lower(wanted) {cases} else if(may_lack, null, {refusal}) end"
