"""Parses a query with DuckDB, and finds the tables and columns that it names.

zbroker has to know a query's topics before it can load them, and so before DuckDB can bind the query. It reads the
syntax tree from DuckDB's `json_serialize_sql`. DuckDB gives no tree for PIVOT and EXPLAIN, so there the text is
searched for the topics' names.

`may_use`, `has_name` and `takes_all_columns` also look only at the text. They may report a use that is none, such as a
name in a comment, which costs the caller only some needless work.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from typing import Any

import duckdb

from zbroker.data.columns.quoting import identifier as identifier
from zbroker.data.columns.quoting import literal as literal
from zbroker.errors import InvalidRequest

TablePath = tuple[str, ...]
"""A table's name as DuckDB reads it: `sensors.hall1` without quotes has two parts."""

Node = dict[str, Any]
"""A node of DuckDB's syntax tree."""

_PART = r'"(?:[^"]|"")+"|\w+'
_NAME = re.compile(rf"--.*|/\*(?s:.*?)\*/|'(?:[^']|'')*'|((?:{_PART})(?:\.(?:{_PART}))*)")
_QUERIES = (duckdb.StatementType.SELECT, duckdb.StatementType.EXPLAIN, duckdb.StatementType.MULTI)
_TREES_MAX = 20
_TREE_SIZE_MAX = 100_000
"""The cache has at most `_TREES_MAX` trees of so many characters each, which limits its memory."""

_last_trees: dict[str, str] = {}
"""Recent syntax trees as JSON, by their SQL. Several steps of one query need its tree."""


def table_paths(connection: duckdb.DuckDBPyConnection, sql: str, topics: Collection[str]) -> list[TablePath]:
    """Returns the tables that a query reads, apart from those that it defines itself.

    Raises:
        InvalidRequest: the text is not one query.
    """
    statements = connection.extract_statements(sql)
    if len(statements) != 1 or statements[0].type not in _QUERIES:
        raise InvalidRequest("expected one query, such as `select * from readings`; a query changes no topic")
    nodes = syntax_nodes(connection, sql)
    known = {topic.casefold() for topic in topics}
    if not nodes:
        return [path for path in dict.fromkeys(_names_in(sql)) if ".".join(path).casefold() in known]
    defined = {entry["key"].casefold() for node in nodes if "cte_map" in node for entry in node["cte_map"]["map"]}
    paths = (tuple(node["qualified_name"]["path"]) for node in nodes if node.get("type") == "BASE_TABLE")
    return [path for path in dict.fromkeys(paths) if ".".join(path).casefold() not in defined - known]


def syntax_nodes(connection: duckdb.DuckDBPyConnection, sql: str) -> list[dict[str, Any]]:
    """Returns all nodes of a query's syntax tree; no nodes for PIVOT and EXPLAIN, whose trees DuckDB does not show."""
    tree = syntax_tree(connection, sql)
    return [] if tree["error"] else list(nodes_in(tree))


def syntax_tree(connection: duckdb.DuckDBPyConnection, sql: str) -> Any:
    """Returns a query's syntax tree, which the caller may change."""
    if (tree := _last_trees.get(sql)) is None:
        tree = connection.execute("select json_serialize_sql(?)", [sql]).fetchall()[0][0]
        if len(_last_trees) >= _TREES_MAX:
            _last_trees.clear()
        if len(sql) + len(tree) <= _TREE_SIZE_MAX:
            _last_trees[sql] = tree
    return json.loads(tree)


def nodes_in(tree: Any) -> Iterator[Node]:
    """Yields a tree's nodes, each before its children."""
    waiting = [tree]
    while waiting:
        node = waiting.pop()
        if isinstance(node, dict):
            yield node
            waiting += node.values()
        elif isinstance(node, list):
            waiting += node


def _names_in(sql: str) -> Iterator[TablePath]:
    for name in filter(None, _NAME.findall(sql)):
        yield tuple(part.strip('"') for part in re.findall(_PART, name))


def rename_table(sql: str, old: TablePath, new: TablePath) -> str:
    """Returns a query with another name for a table, also where that name qualifies a column."""

    def renamed(found: re.Match[str]) -> str:
        parts = re.findall(_PART, found[1] or "")
        if [part.strip('"').casefold() for part in parts[: len(old)]] != [part.casefold() for part in old]:
            return found[0]
        return ".".join([*map(identifier, new), *parts[len(old) :]])

    return _NAME.sub(renamed, sql)


def without_columns_of(sql: str, tables: Collection[str]) -> str:
    """Returns a query's text without the columns that it takes from some tables, for `may_use`.

    >>> without_columns_of("select a.v, B.v, b.*, a.b.c", {"b"})
    'select a.v, ?, ?, a.b.c'
    """

    def replaced(found: re.Match[str]) -> str:
        parts = [part.strip('"').casefold() for part in re.findall(_PART, found[1] or "")]
        table = parts if found[2] else parts[:-1]
        return "?" if ".".join(table) in tables else found[0]

    return re.sub(rf"(?:{_NAME.pattern})(\.\*)?", replaced, sql)


def may_use(sql: str, column: str) -> bool:
    """Returns whether a query names a column, or may get it without its name.

    >>> may_use("select avg(V) from t", "v"), may_use("select count(*) from t", "v"), may_use("from t", "v")
    (True, False, True)
    """
    return has_name(sql, column) or takes_all_columns(sql)


def takes_all_columns(sql: str) -> bool:
    """Returns whether a query may get columns without naming them, as with `*`."""
    text = re.sub(r"count\s*\(\s*\*\s*\)", "", sql.casefold())
    takes_all = re.search(r"[\s,.(]\*\s*(?:[,)]|$|from|exclude|replace|rename)|columns\s*\(", text)
    return bool(takes_all or "select" not in text)


def has_name(sql: str, column: str) -> bool:
    """Returns whether a query's text has a column's name."""
    name = identifier(column.casefold())[1:-1]
    return re.search(rf"(?<!\w){re.escape(name)}(?!\w)", sql.casefold()) is not None


def uses_positions(nodes: Collection[Node]) -> bool:
    """Returns whether a query picks or renames columns by their positions, as with `#5` or `readings r(a, b)`."""
    is_renamed = any(node.get("type") == "BASE_TABLE" and node["column_name_alias"] for node in nodes)
    return is_renamed or any(node.get("class") == "POSITIONAL_REFERENCE" for node in nodes)
