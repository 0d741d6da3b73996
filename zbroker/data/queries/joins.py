"""Tells which pieces of a query concern which topic, and warns of joins that may miss their matches. Pure.

A query can read several topics, through joins, unions, aliases and `with`. To decide which records and columns of one
topic it needs, other modules ask here which names stand for the other topics, and whether `where` filters a table.

The options of a query apply to all of its topics, and that can spoil a join without any error. For example, with
`--from -1h`, a join of orders with a compacted topic of prices loses every price that was set more than an hour ago.
`join_notes` tells the user so.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator, Mapping, Sequence

from zbroker.data.queries.expressions import column_of
from zbroker.data.queries.statement import Node, nodes_in


def names_of_others(nodes: Sequence[Node], topic: str, topics: Collection[str]) -> set[str]:
    """Returns the names and aliases, in lower case, that stand only for other topics than `topic`."""
    others = {other.casefold() for other in topics if other != topic} - _definitions(nodes).keys()
    aliases = [(node["alias"].casefold(), table_of(node)) for node in nodes if node.get("alias")]
    names = others | {alias for alias, _ in aliases}
    return names - {alias for alias, table in aliases if table not in others}


def is_filtered(table: Node, source: Node) -> bool:
    """Returns whether a `where` condition on a table could be applied before the joins, without changing the result.

    That is so for the left side of a left join, for example, but not for its right side. `source` is the `from` clause.
    """
    filters_left = source.get("join_type") in ("INNER", "LEFT", "SEMI", "ANTI")
    if not filters_left or source["ref_type"] not in ("REGULAR", "CROSS", "ASOF"):
        return source is table
    is_symmetric = source["join_type"] == "INNER" and source["ref_type"] != "ASOF"
    return is_filtered(table, source["left"]) or (is_symmetric and is_filtered(table, source["right"]))


def without_other_branches(nodes: Sequence[Node], topic: str) -> Node:
    """Returns a copy of a query's tree in which each union that reads a topic has only the branches that do."""
    tree = copy.deepcopy(nodes[0])
    definitions = _definitions(nodes)
    for node in nodes_in(tree):
        if node.get("setop_type") in ("UNION", "UNION_BY_NAME"):
            own = [branch for branch in node["children"] if topic.casefold() in _tables_in([branch], definitions)]
            node["children"] = own or node["children"]
    return tree


def join_notes(
    nodes: Sequence[Node], topics: Collection[str], newest_only: Collection[str], *, has_start: bool
) -> Iterator[str]:
    """Yields a note for each topic in which a join looks for records that the query's options leave out.

    Args:
        newest_only: the topics of which the query sees only each key's newest value.
    """
    definitions = _definitions(nodes)
    searched = _tables_in([node["right"] for node in nodes if node.get("ref_type") == "ASOF"], definitions)
    is_joined = any(node.get("type") == "JOIN" or node.get("class") == "SUBQUERY" for node in nodes)
    # With a period in `where`, the start is taken for a margin that the user has chosen.
    has_margin = "_timestamp" in map(column_of, nodes_in([node.get("where_clause") for node in nodes]))
    for topic in topics:
        is_searched = topic.casefold() in searched
        if is_searched and topic in newest_only:
            yield (
                f"the asof join sees only each key's newest value in {topic}, which is compacted; "
                "for earlier values, add --all-versions"
            )
        is_lookup = is_joined and topic in newest_only and len(newest_only) < len(topics)
        if has_start and (is_lookup or (is_searched and not has_margin)):
            yield (
                f"--from also leaves out the earlier records of {topic}, so rows may lack their match in it; "
                "limit the other topic's _timestamp in `where` instead"
            )


def table_of(node: Node) -> str:
    """Returns the name of the table that a node reads, in lower case; empty for other nodes."""
    return ".".join(node["qualified_name"]["path"]).casefold() if node.get("type") == "BASE_TABLE" else ""


def _definitions(nodes: Sequence[Node]) -> dict[str, Node]:
    """Returns the tables that a query defines in `with`, by name."""
    return {entry["key"].casefold(): entry for node in nodes if "cte_map" in node for entry in node["cte_map"]["map"]}


def _tables_in(trees: list[Node], definitions: Mapping[str, Node]) -> set[str]:
    """Returns the tables that parts of a query read, also through `with`."""
    tables = set(map(table_of, nodes_in(trees)))
    used = [tree for name, tree in definitions.items() if name in tables]
    unused = {name: tree for name, tree in definitions.items() if name not in tables}
    return tables | _tables_in(used, unused) if used else tables
