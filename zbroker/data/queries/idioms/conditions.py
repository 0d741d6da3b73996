r"""Translates PostgreSQL's idioms in one condition on a record's time, key and partition into DuckDB's own SQL.

`scope` takes such conditions out of a query's `where`, and has DuckDB compute them alone, to decide which records are
read and counted. That happens before the query is rewritten. A condition such as `to_char(_timestamp, 'YYYY') = '2026'`
would then fail, and one such as `_key like 'a\_b'` would select other rows than in the query itself.

So each idiom in the condition goes through the rewriter, with stand-ins for the three columns. If the rewriter refuses
it, the condition is dropped. It then limits nothing, and the query itself reports the error.
"""

from __future__ import annotations

from typing import NoReturn

from zbroker.data.queries.expressions import Expressions, arguments_of, function_of
from zbroker.data.queries.idioms import forms, functions
from zbroker.data.queries.sent_values.operands import Operands
from zbroker.data.queries.sent_values.scopes import Rewriting, Scope, Unsupported
from zbroker.data.queries.sent_values.syntax import Syntax, replaced, without_locations
from zbroker.data.queries.sent_values.values import Value
from zbroker.data.queries.statement import Node
from zbroker.errors import InvalidRequest

_COLUMNS = {"_timestamp": functions.INSTANT, "_key": "VARCHAR", "_partition": "INTEGER"}
_CALLS = {*functions.RULES, *((name, 2) for name in (*forms.LIKES, "date_part", "substring"))} - {("-", 2)}
"""The idioms that such a condition is likely to have. The usual `now() - …` is spared the work."""


def without_idioms(condition: Node, expressions: Expressions) -> Node | None:
    """Returns a condition in DuckDB's own SQL; None if the query itself has to explain it."""

    def translated(node: Node) -> Node | None:
        if not _is_idiom(node):
            return None
        syntax = Syntax(expressions.connection)
        rewriting = Rewriting("", syntax, None, _no_subquery, expressions.parameters)  # type: ignore[arg-type]
        columns = {name: Value(syntax.standing_for(name, kind), kind) for name, kind in _COLUMNS.items()}
        value = Operands(rewriting, Scope(variables=columns)).value(node)
        return without_locations(expressions.parse(syntax.expanded(value.sql))) if rewriting.is_changed else node

    try:
        found: Node = replaced(condition, translated)
    except (InvalidRequest, Unsupported):
        return None
    return found


def _is_idiom(node: Node) -> bool:
    kind = node.get("type_expr", {})
    name = kind.get("type_name", "").lower()
    is_cast = name == "time" or (name == "varchar" and bool(kind["children"]))
    return is_cast or (function_of(node), len(arguments_of(node))) in _CALLS or node.get("subquery_type") == "ANY"


def _no_subquery(_node: Node, _scope: Scope) -> NoReturn:
    raise Unsupported("a subquery")
