"""Refuses every statement but one `select` that reads nothing except topics.

Whoever can log in to the SQL port can send any SQL, and DuckDB has statements and functions that read files, show its
settings, or change the tables that hold the topics' records.

It looks at each node of DuckDB's own syntax tree, because DuckDB counts `with x as (insert …) select …` as a `select`.
Two further layers do not depend on it: the database reaches no file and no network, and it has one user's records only.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

import duckdb

from zbroker.data.queries.expressions import function_of
from zbroker.data.queries.names import check_syntax
from zbroker.data.queries.statement import Node, TablePath, identifier, nodes_in, syntax_tree
from zbroker.gateways.sql.sql_error import SqlError, State

TABLE_FUNCTIONS = ("range", "generate_series", "unnest", "json_each", "json_tree")
"""All others are refused. Some read files or DuckDB's own tables, and some change the database."""
REFUSED_FUNCTIONS = frozenset({
    "current_setting", "get_block_size", "json_serialize_plan", "pg_get_constraintdef", "pg_get_viewdef", "pg_sleep",
    "sleep_ms", "write_log",
})  # fmt: skip
"""They show DuckDB's settings and tables, bind SQL that no guard has seen, write, or only waste time."""

_CURSOR = re.compile(r"(declare|fetch|move)\b", re.IGNORECASE)
_QUERY_NODES = ("SELECT_NODE", "SET_OPERATION_NODE", "RECURSIVE_CTE_NODE")


def parse_select(connection: duckdb.DuckDBPyConnection, sql: str) -> list[Node]:
    """Returns the nodes of one `select`. Raises `InvalidRequest` for a syntax error, and otherwise `SqlError`."""
    # The port itself handles the forms of `declare` and `fetch` that it supports, so only other forms come here.
    if _CURSOR.match(sql):  # DuckDB would only find a syntax error
        problem = (
            "a cursor only goes forward, within its transaction; write `declare c cursor for …` and `fetch 9 from c`"
        )
        raise SqlError(State.NOT_SUPPORTED, problem)
    tree = syntax_tree(connection, sql)
    if tree["error"] and tree["error_type"] == "parser":
        check_syntax(connection, sql)
    nodes = [] if tree["error"] or len(tree["statements"]) != 1 else list(nodes_in(tree))
    if not nodes or any("cte_map" in node and node["type"] not in _QUERY_NODES for node in nodes):
        hint = "; a `pivot` has to list its values with `in (…)`" if "pivot" in sql.lower() else ""
        raise SqlError(State.READ_ONLY, f"the port only reads, and takes one `select`{hint}")
    return nodes


def check_functions(nodes: Sequence[Node], allowed: Sequence[str] = ()) -> None:
    """Raises `SqlError` if a query calls a function that reaches beyond its tables.

    Args:
        allowed: refused names that mean other functions in this database.
    """
    for node in nodes:
        name = function_of(node.get("function") or {}) if node.get("type") == "TABLE_FUNCTION" else function_of(node)
        is_refused = name not in TABLE_FUNCTIONS if node.get("type") == "TABLE_FUNCTION" else name in REFUSED_FUNCTIONS
        is_qualified = len(node.get("qualified_name", {}).get("path", ())) > 1
        if is_refused and (name not in allowed or is_qualified):
            raise SqlError(State.FORBIDDEN, f"the port reads only topics, so it has no {name}()")
        if name == "set_config" and name not in allowed:
            raise SqlError(State.NOT_SUPPORTED, "set_config() changes no setting within a query; use `set`")
        if node.get("type") == "SHOW_REF" and not node["query"]:
            raise SqlError(State.FORBIDDEN, "the port shows only its tables; write `show tables` or `describe TOPIC`")


def table_paths(nodes: Sequence[Node]) -> list[TablePath]:
    """Returns the names of all tables in a query, also of those that it defines with `with`."""
    paths = (tuple(node["qualified_name"]["path"]) for node in nodes if node.get("type") == "BASE_TABLE")
    return list(dict.fromkeys(paths))


def find_unknown_table(
    connection: duckdb.DuckDBPyConnection, nodes: Sequence[Node], is_known: Callable[[TablePath], bool]
) -> TablePath | None:
    """Returns a table of a query that is neither known nor defined by the query, if there is one.

    A name from `with` holds only in a part of the query. So it passes only if it means nothing to DuckDB elsewhere.
    """
    defined = {(entry["key"].lower(),) for node in nodes if "cte_map" in node for entry in node["cte_map"]["map"]}
    for path in table_paths(nodes):
        is_defined = tuple(map(str.lower, path)) in defined
        if not is_known(path) and not (is_defined and _means_nothing(connection, path[0])):
            return path
    return None


def _means_nothing(connection: duckdb.DuckDBPyConnection, name: str) -> bool:
    if "." in name:  # DuckDB may take it for a file
        return False
    try:
        connection.sql(f"from {identifier(name)}")
    except duckdb.CatalogException:
        return True
    return False
