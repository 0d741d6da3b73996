"""Finds the name that PostgreSQL gives a column without an alias, such as `count`. Pure.

DuckDB names such a column after its whole expression, as in `count_star()`. SQL that was written for PostgreSQL relies
on the short name, as in `order by count`, and so do the clients of the SQL port. DuckDB's syntax tree has renamed some
functions and types, so the user's own word is read from the query's text.
"""

from __future__ import annotations

import re

from zbroker.data.queries.expressions import function_of
from zbroker.data.queries.statement import Node

NO_NAME = "?column?"

_WORD = re.compile(rb"[\s(]*(?:\w+\.)*(\w*)")
_TYPES = {
    "bigint": "int8", "boolean": "bool", "char": "bpchar", "dec": "numeric", "decimal": "numeric", "double": "float8",
    "float": "float8", "int": "int4", "integer": "int4", "real": "float4", "smallint": "int2",
    "time with time zone": "timetz", "timestamp with time zone": "timestamptz",
}  # fmt: skip
_OPERATORS = {"OPERATOR_COALESCE": "coalesce", "ARRAY_CONSTRUCTOR": "array", "GROUPING_FUNCTION": "grouping"}
_NOT_CALLED = {"timezone": "timezone", "row": "row", "list_value": "array"}
"""The column's name for each function that DuckDB's parser also makes of other syntax.

`t at time zone 'UTC'`, `(a, b)` and `[1, 2]` are such calls, so the word in the query's text is not their name.
"""
_OPERATOR_WORDS = ("", "like", "ilike", "similar", "not", "at")


def word_at(source: bytes, node: Node) -> str:
    """Returns the word with which the user has written a node, in lower case. DuckDB renames some functions."""
    found = _WORD.match(source, min(node.get("query_location", len(source)), len(source)))
    return found[1].decode().lower() if found else ""


def short_name(item: Node, source: bytes) -> str:
    """Returns the name of an item of a select list, given the query's text."""
    return _own_name(item, source) or _name_of_kind(item, source)


def _own_name(node: Node, source: bytes) -> str:
    """Returns a name that a cast around the expression keeps; empty if there is none."""
    match node["class"]:
        case "COLUMN_REF":
            name = str(node["column_names"][-1])
            return name.lower() if name.lower().startswith(("current_", "localtime")) else name
        case "FUNCTION" | "WINDOW":
            word = word_at(source, node)
            if function_of(node) in _NOT_CALLED or node.get("is_operator") or word in (*_OPERATOR_WORDS, "interval"):
                return _NOT_CALLED.get(function_of(node), "")
            return "btrim" if function_of(node) == "trim" else function_of(node) if word == "trim" else word
        case "CAST" if word_at(source, node) == "date":  # `date(t)`
            return "date"
        case "CAST" | "COLLATE":
            return _own_name(node["child"], source)
        case "CASE":
            return _own_name(node["else_expr"], source)
        case "OPERATOR" if node["type"] in ("ARRAY_EXTRACT", "ARRAY_SLICE"):
            return _own_name(node["children"][0], source)
        case "OPERATOR":
            return _OPERATORS.get(node["type"], "")
        case "SUBQUERY" if word_at(source, node) in ("exists", "array"):
            return word_at(source, node)
        case "SUBQUERY" if node["subquery_type"] == "SCALAR":
            items = node["subquery"]["node"].get("select_list")
            return items[0]["alias"] or short_name(items[0], source) if items else ""
    return ""


def _name_of_kind(node: Node, source: bytes) -> str:
    if node["class"] == "CASE":
        return "case"
    if node["class"] == "CAST" and (kind := node.get("type_expr")):
        while kind["type_name"].lower() == "list":
            kind = kind["children"][0]
        name = kind["type_name"].lower()
        if name in ("float", "varchar"):  # DuckDB's tree has these names for `real` and `char` too
            name = word_at(source, kind) if word_at(source, kind) in ("real", "char", "text") else name
        return str(_TYPES.get(name, name))
    return "interval" if function_of(node).startswith("to_") else NO_NAME  # such as `interval 1 day`
