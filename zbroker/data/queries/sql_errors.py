"""Turns DuckDB's errors into messages that name the expression at fault, and say what to write instead.

DuckDB runs a rewritten query, so its errors have generated names such as `zb__3_celsius`, and quote SQL that the user
has never seen. These are removed. For a type error, DuckDB names only the types. `TypeMismatch` binds each suspect
expression by itself to find the one with the same error, and looks at its values for a hint.

A message may have several lines. Within a line, control characters are escaped, since it can quote SQL and records.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

import duckdb

from zbroker.base.text import escape_text
from zbroker.data.queries.expressions import (
    Expressions,
    arguments_of,
    column_of,
    function_of,
    table_names,
    unqualified,
)
from zbroker.data.queries.sent_values.parts import SENT
from zbroker.data.queries.statement import Node, identifier, literal, nodes_in

LINES_MAX = 8
"""DuckDB's message is cut off at so many lines. It may list dozens of a function's signatures."""

_OWN_NAME = re.compile(r"\bzb__\d+_(\.|(?=\w))| when casting from source column zb__[a-z]\w*")
_FAILED_CALL = re.compile(r"""(?:argument types '|function call ")"?(.+?)"?\(""")
_FAILED_COMPARISON = re.compile(r"Cannot (compare|mix) values")
_MISSING_COLUMN = re.compile("[Cc]olumn|Referenced table")
"""In a correlated subquery, DuckDB goes on to look for a missing column in the outer query, and misses the table."""
_COMPARISONS = ("COMPARISON", "BETWEEN", "OPERATOR", "CASE")
_ODD_TABLE = re.compile(
    r"(?:\b(?:from|join|describe|summarize|pivot)\s|,)\s*((?:[\w.]*-|(?:[\w.]*\.)?\d)[\w.-]*)", re.I
)
"""A name that may be a table's, and has a hyphen or a part that begins with a digit."""
_PICKS_A_VALUE = frozenset({
    "any_value", "arg_max", "arg_min", "first", "first_value", "lag", "last", "last_value", "lead", "max", "max_by",
    "median", "min", "min_by", "mode",
})  # fmt: skip
"""Functions that return one of the values of their first argument."""
_LIKE_A_TIME = r"\d[-./]\d\d?[-./]\d|\d:\d\d"


def first_line(error: Exception) -> str:
    """Returns the line of an error that says what is wrong."""
    return _in_users_words(str(error).partition("\n")[0])


def _in_users_words(text: str) -> str:
    """Returns a message without the names and the type that only a rewritten query has."""
    return _OWN_NAME.sub("", text).replace(SENT, "ANY")


def may_lack_column(error: Exception) -> bool:
    """Returns whether an error's cause may be a column that does not exist."""
    return _MISSING_COLUMN.search(first_line(error)) is not None


def message_of(error: duckdb.Error, hints: Sequence[str] = ()) -> str:
    """Returns DuckDB's message, followed by hints."""
    text = _in_users_words(str(error))
    if not isinstance(error, duckdb.ParserException):  # later steps quote SQL that the user has not written
        text = text.partition("\n\nLINE")[0]
    lines = [line.replace("\t", " ").rstrip() for line in text.split("\n") if line.strip()]
    if len(lines) > LINES_MAX:
        lines[LINES_MAX - 1 :] = [f" and {len(lines) - LINES_MAX + 1} more"]
    return _joined([*lines, *hints])


def quoting_hints(connection: duckdb.DuckDBPyConnection, sql: str) -> list[str]:
    """Returns a hint for each table's name that causes a syntax error because it lacks quotes."""

    def parses_with_quotes(names: Iterable[str]) -> bool:
        quoted = {name: identifier(name) for name in names}
        text = _ODD_TABLE.sub(lambda found: found[0].removesuffix(found[1]) + quoted.get(found[1], found[1]), sql)
        try:
            connection.extract_statements(text)
        except duckdb.ParserException:
            return False
        return True

    suspects = set(_ODD_TABLE.findall(sql))
    if not parses_with_quotes(suspects):
        return []
    return [
        f'write the topic as {identifier(name)}; in a shell, put the SQL in single quotes, or write \\" for each quote'
        for name in sorted(suspects)
        if not parses_with_quotes(suspects - {name})
    ]


class TypeMismatch:
    """Finds the expression that an error about types means. DuckDB names only the types.

    Args:
        views: the names of the topics' views in SQL.
        nodes: all nodes of the query's syntax tree.
    """

    def __init__(
        self, error: duckdb.Error, expressions: Expressions, views: Sequence[str], nodes: Sequence[Node]
    ) -> None:
        self._error = error
        self._cause = first_line(error)
        self._expressions = expressions
        self._views = views
        self._nodes = nodes
        self._tables = table_names(nodes)

    def message(self) -> str:
        """Returns the error's message."""
        culprits = self._culprits(self._nodes)
        places = [f"in {self._expressions.text(node)}" for node in culprits]
        hints = [hint for node in culprits for hint in self._text_hints(node)] if "VARCHAR" in self._cause else []
        if hints:  # DuckDB's list of signatures would only hide them
            return _joined(dict.fromkeys([self._cause, *places, *hints]))
        return message_of(self._error, list(dict.fromkeys(places)))

    def _culprits(self, nodes: Sequence[Node]) -> list[Node]:
        """Returns the innermost expression that has the same error by itself, or else all calls of the function."""
        call = _FAILED_CALL.search(self._cause)
        if call:
            suspects = [node for node in nodes if function_of(node) == call[1].lower()]
        elif _FAILED_COMPARISON.search(self._cause):
            suspects = [node for node in nodes if node.get("class") in _COMPARISONS]
        else:
            return []
        if failing := list(filter(self._has_same_error, suspects)):
            return [min(failing, key=lambda node: len(self._expressions.text(node)))]
        return suspects if call else []

    def _has_same_error(self, node: Node) -> bool:
        text = self._expressions.text(unqualified(node, self._tables))
        errors = (self._expressions.error(f"select {text} from {view} limit 0", node) for view in self._views)
        return any(error is not None and first_line(error) == self._cause for error in errors)

    def _text_hints(self, node: Node) -> Iterator[str]:
        for operand in _operands(node):
            if any(map(column_of, nodes_in(operand))):
                hints = (self._text_hint(_picked_from(operand), view) for view in self._views)
                yield from filter(None, hints)

    def _text_hint(self, operand: Node, view: str) -> str | None:
        """Returns what to write for an operand that is text, judged by its values; None for other operands."""
        cell = self._expressions.text(unqualified(operand, self._tables))
        if self._expressions.value(f"select typeof((select {cell} from {view} limit 0))", operand) != "VARCHAR":
            return None
        counts = [
            "count(cell)",
            f"count(*) filter (regexp_matches(cell, {literal(_LIKE_A_TIME)}))",
            "count(try_cast(cell as timestamptz))",
        ]
        found = self._expressions.value(
            f"select [{', '.join(counts)}] from (select {cell} as cell from {view})", operand
        )
        values, times, iso_times = found or [0] * len(counts)
        text = self._expressions.text(operand)
        if times * 2 > values:
            cast = f", or {text}::timestamptz" if iso_times == values else ""
            return f"{text} is text; write _timestamp for the record's time{cast}"
        return f"{text} is text"


def _picked_from(expression: Node) -> Node:
    """Returns `x` for `max(x)` and the like. A cast belongs inside, or `max` would still compare text."""
    while function_of(expression) in _PICKS_A_VALUE and (arguments := _operands(expression)):
        expression = arguments[0]
    return expression


def _operands(node: Node) -> list[Node]:
    sides = [node[name] for name in ("left", "right", "input", "lower", "upper") if node.get(name)]
    return [*arguments_of(node), *node.get("children", ()), *sides]


def _joined(lines: Iterable[str]) -> str:
    return "\n".join(map(escape_text, lines))
