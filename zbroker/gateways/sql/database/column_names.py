"""Gives a result's columns the names that PostgreSQL gives them. `zbroker query` and views keep DuckDB's names.

Clients of the SQL port look columns up by name, and the two databases name them differently. PostgreSQL calls an
unnamed expression after its function, and folds an alias without quotes to lower case. DuckDB uses the expression's
text, and keeps the case.
"""

from __future__ import annotations

from collections.abc import Sequence

import duckdb

from zbroker.data.queries.idioms.short_names import short_name
from zbroker.data.queries.sent_values.syntax import Syntax, own_nodes
from zbroker.data.queries.statement import Node, syntax_nodes
from zbroker.gateways.sql.sql_text import tokens

_ASCII_LOWER = str.maketrans("ABCDEFGHIJKLMNOPQRSTUVWXYZ", "abcdefghijklmnopqrstuvwxyz")
"""PostgreSQL folds no other letters."""


def find_names(connection: duckdb.DuckDBPyConnection, columns: list[str], sql: str, nodes: Sequence[Node]) -> list[str]:
    """Returns `count` for `count(*)`, and `time` for `as Time`. A field keeps its own spelling.

    Args:
        columns: DuckDB's names for the columns of the query's result.
    """
    select = next(node for node in nodes if "cte_map" in node)
    while "children" in select:  # a union has its first branch's names
        select = select["children"][0]
    items = select.get("select_list", [])
    source = sql.encode()
    folded = _folded_aliases(connection, columns, sql, nodes, select)
    if len(items) == len(columns) and not any(node.get("class") == "STAR" for node in own_nodes(items)):
        pairs = zip(items, columns, strict=True)
        return [short_name(item, source) if _is_unnamed(item) else folded.get(name, name) for item, name in pairs]
    unnamed = (item for node in nodes for item in node.get("select_list", ()) if _is_unnamed(item))
    short = {Syntax(connection).text(item): short_name(item, source) for item in unnamed}
    return [short.get(name) or folded.get(name, name) for name in columns]


def _is_unnamed(item: Node) -> bool:
    is_expression = item["class"] not in ("COLUMN_REF", "POSITIONAL_REFERENCE", "STAR")
    return not item["alias"] and (is_expression or item.get("column_names", [""])[0].upper().startswith("CURRENT_"))


def _folded_aliases(
    connection: duckdb.DuckDBPyConnection, columns: list[str], sql: str, nodes: Sequence[Node], outermost: Node
) -> dict[str, str]:
    """Returns the aliases as PostgreSQL reads them, by DuckDB's spelling.

    The syntax tree does not say whether an alias had quotes. If the query has a name both with and without quotes, it
    is parsed again with all unquoted text in lower case, and the two trees are compared.
    """
    capitals = {name for name in columns if name != name.translate(_ASCII_LOWER)}
    capitals &= {alias for node in nodes for alias in _aliases_in(node)} if capitals else set()
    pieces = list(tokens(sql)) if capitals else []
    bare = {name for name in capitals if any(name in piece.text for piece in pieces if piece.kind == "code")}
    if bare.isdisjoint(piece.text[1:-1] for piece in pieces if piece.kind in ("name", "string")):
        return {name: name.translate(_ASCII_LOWER) for name in bare}
    lower = "".join(one.text.translate(_ASCII_LOWER) if one.kind == "code" else one.text for one in pieces)
    pairs = zip(nodes, syntax_nodes(connection, lower), strict=False)
    last = sorted(pairs, key=lambda pair: pair[0] is outermost)
    return {old: new for one, other in last for old, new in zip(_aliases_in(one), _aliases_in(other), strict=False)}


def _aliases_in(node: Node) -> list[str]:
    """Returns the names that a select, a table or a query from `with` gives to columns."""
    items = [item["alias"] for item in node.get("select_list", ())]
    return [*items, *node.get("column_name_alias", ()), *node.get("aliases", ())]
