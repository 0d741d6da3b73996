"""Finds the statements, the constants and the placeholders in SQL, by PostgreSQL's lexical rules. Pure.

No guard relies on this module. The guards look at DuckDB's own syntax tree of the final text.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Literal, NamedTuple, cast

from zbroker.gateways.sql.sql_error import SqlError, State

Kind = Literal["code", "string", "name", "comment", "parameter", "semicolon"]

_TOKEN = re.compile(
    r"""
    (?P<string>
        (?<![\w$]) [eE]' (?: [^'\\] | \\. | '' )*+ '?
        | ' (?: [^'] | '' )*+ '?
        | (?<![\w$]) \$ (?P<tag> (?:[^\W\d]\w*+)? ) \$ .*? (?: \$(?P=tag)\$ | \Z )
    )
    | (?P<name> " [^"]*+ "? )
    | (?P<comment> --[^\n\r]*+ | /\* )
    | (?P<parameter> (?<![\w$]) \$[0-9]{1,5} (?![0-9]) )
    | (?P<semicolon> ;++ )
    """,
    re.VERBOSE | re.DOTALL,
)
_COMMENT_MARK = re.compile(r"/\*|\*/")
_STRING = re.compile(r"[eE]'((?:[^'\\]|\\.|'')*+)'|'((?:[^']|'')*+)'|(\$\w*\$)(.*)\3", re.DOTALL)
_ESCAPE = re.compile(r"\\(?:([0-7]{1,3})|x([0-9a-fA-F]{1,2})|u([0-9a-fA-F]{4})|(.))|''", re.DOTALL)
_CONTROLS = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t"}


class Token(NamedTuple):
    """A piece of SQL. `code` is all that lies between the other kinds."""

    kind: Kind
    text: str


def tokens(sql: str) -> Iterator[Token]:
    """Yields all pieces of a text."""
    position = 0
    while found := _TOKEN.search(sql, position):
        yield Token("code", sql[position : found.start()])
        kind = cast("Kind", found.lastgroup)
        position = found.end()
        if found[0] == "/*":
            end = _end_of_comment(sql, position)
            # As code, a comment without an end gets a syntax error, and does not hide the rest of the statement.
            kind = "code" if end is None else "comment"
            position = end or len(sql)
        yield Token(kind, sql[found.start() : position])
    yield Token("code", sql[position:])


def split_statements(text: str) -> list[str]:
    """Returns a text's statements, without comments.

    >>> split_statements("select ';' /* ; /* ; */ */; -- ping")
    ["select ';'"]
    """
    statements: list[list[str]] = [[]]
    for token in tokens(text):
        if token.kind == "semicolon":
            statements.append([])
        else:
            statements[-1].append(" " if token.kind == "comment" else token.text)
    return [sql for pieces in statements if (sql := "".join(pieces).strip())]


def count_parameters(sql: str) -> int:
    """Returns the highest number among the placeholders $1, $2 and so on."""
    return max((int(token.text[1:]) for token in tokens(sql) if token.kind == "parameter"), default=0)


def name_in(word: str) -> str:
    """Returns the name that a word with or without quotes stands for."""
    return word[1:-1].replace('""', '"') if word.startswith('"') else word.lower()


def string_in(constant: str) -> str:
    r"""Returns the text that a constant stands for. Raises `SqlError`.

    >>> string_in(r"E'\t\x41'''"), string_in("$$a$$")
    ("\tA'", 'a')
    """
    found = _STRING.fullmatch(constant)
    if not found:
        raise SqlError(State.INVALID_QUERY, f"found {constant[:40]}, expected a text in single quotes")
    if found[1] is not None:
        return _ESCAPE.sub(_unescaped, found[1])
    return found[4] if found[2] is None else found[2].replace("''", "'")


def _unescaped(found: re.Match[str]) -> str:
    octal, byte, code, other = found.groups()
    if octal or byte or code:
        return chr(int(octal, 8) if octal else int(byte or code, 16)).encode(errors="replace").decode()
    return _CONTROLS.get(other, other or "'")


def _end_of_comment(sql: str, position: int) -> int | None:
    depth = 1
    for mark in _COMMENT_MARK.finditer(sql, position):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    return None
