"""Handles the leftovers in SQL that was pasted from an e-mail, a file or another database.

These are a closing semicolon, `CREATE VIEW … AS`, curly quotes and no-break spaces. The semicolon is removed, because
the query is later nested in other SQL. The others get an error or a hint that names the cause, since they are hard to
see and DuckDB's own message would not help. DuckDB even takes curly quotes for letters of a name.

The checks work on DuckDB's tokens, so the same characters within a string or a comment are left alone.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

import duckdb

from zbroker.base.text import escape_text
from zbroker.data.queries.statement import syntax_nodes
from zbroker.errors import InvalidRequest

CURLY_QUOTES = tuple("\u2018\u2019\u201a\u201b\u201c\u201d\u201e\u201f\u00ab\u00bb\u2039\u203a")
NAME_SHOWN = 40

_STRAIGHT_QUOTES = "write straight quotes: '...' around a text, and \"...\" around a name"
_ODD_SPACE = re.compile("[\u00a0\u2000-\u200f\u202f\u205f\u2060\u3000\ufeff]")
"""DuckDB's parser takes these as spaces, but its tokenizer does not."""
_CREATE_VIEW = re.compile(r"create (or replace )?((temp|temporary|materialized|recursive) )*view\b", re.IGNORECASE)


class _Token(NamedTuple):
    """A part of SQL. `start` counts bytes."""

    start: int
    text: str


def without_semicolon(sql: str) -> str:
    """Returns a query without its closing semicolon and the comments behind it, which DuckDB cannot nest.

    >>> without_semicolon("select ';' as a; -- all shops")
    "select ';' as a"
    """
    tokens = _tokens(sql) if ";" in sql else []
    end = None
    while tokens and tokens[-1].text == ";":
        end = tokens.pop().start
    return sql if end is None else sql.encode()[:end].decode()


def check_not_create_view(sql: str) -> None:
    """Raises `InvalidRequest` if a query has the beginning that other databases need for a view."""
    if found := _CREATE_VIEW.match(" ".join(token.text for token in _tokens(sql))):
        raise InvalidRequest(
            f"leave out `{found[0].upper()} ... AS`, and give only the query behind it; a view gets its name from "
            "`zbroker view run NAME SQL`, or from its entry in a file of views"
        )


def syntax_hints(sql: str, cause: str) -> list[str]:
    """Returns hints for the pasted characters that may have caused a syntax error, given its first line."""
    hints = []
    is_closed_by_curly_quote = "unterminated" in cause and any(quote in sql for quote in CURLY_QUOTES)
    if is_closed_by_curly_quote or _curly_names(sql):
        hints.append(f"the SQL has curly quotes; {_STRAIGHT_QUOTES}")
    if _ODD_SPACE.search(cause):
        hints.append("the SQL has a no-break space or another special space there; write a plain space")
    return hints


def check_quotes(connection: duckdb.DuckDBPyConnection, sql: str) -> None:
    """Raises `InvalidRequest` for curly quotes, which DuckDB takes as a part of a name.

    A name that the query itself defines is valid, and a running view may have it. It only gets `quote_notes`.
    """
    names = _curly_names(sql)
    if not names:
        return
    defined = {name.text for word, name in pairwise(_tokens(sql)) if word.text.casefold() == "as"}
    for node in syntax_nodes(connection, sql):
        defined.update(node[part] for part in ("alias", "key") if isinstance(node.get(part), str))
    for name in names:
        if name not in defined:
            raise InvalidRequest(f"the SQL has curly quotes at {_shown(name)}; {_STRAIGHT_QUOTES}")


def quote_notes(sql: str) -> Iterator[str]:
    """Yields a note if a valid query has a name in curly quotes."""
    for name in _curly_names(sql)[:1]:
        yield f"the curly quotes of {_shown(name)} are a part of that name; {_STRAIGHT_QUOTES}"


def _curly_names(sql: str) -> list[str]:
    """Returns the names that begin with a curly quote. Within a name, it may be an apostrophe."""
    return [] if sql.isascii() else [token.text for token in _tokens(sql) if token.text.startswith(CURLY_QUOTES)]


def _shown(name: str) -> str:
    return escape_text(name[:NAME_SHOWN])


def _tokens(sql: str) -> list[_Token]:
    """Returns the tokens of SQL, without the comments."""
    spaced = _ODD_SPACE.sub(lambda found: " " * len(found[0].encode()), sql)
    data = spaced.encode(errors="replace")
    starts = [*duckdb.tokenize(data.decode()), (len(data), None)]
    return [
        _Token(start, data[start:end].decode(errors="replace").strip())
        for (start, kind), (end, _) in pairwise(starts)
        if kind != duckdb.token_type.comment
    ]
