"""Rewrites a query that groups one table into three queries that work with subtotals. It reads no rows.

A view that only aggregates need not read all records for each refresh. DuckDB can export an aggregate's state, merge
such states, and finalize them. In outline, `select k, avg(x) from t group by k` becomes:

    of_records   select first(k) as k, avg(x) export_state as state from t group by k
    merged       select first(k) as k, combine_aggr(state) as state from MERGED group by k
    result       select k, finalize(combine_aggr(state)) from TABLE group by k

So a *subtotal* is a row with a group's states, and with the columns of one of its records. Each expression of GROUP BY
has the same value for that record as for the whole group. The query's own SELECT therefore groups the subtotals as it
groups the records, and DuckDB alone resolves aliases, positions and `group by all`.

If the rewritten queries might give another result, as with a join, a `median` or `random()`, `split` returns None, and
the view reads all records each time. A `Node` is a node of DuckDB's syntax tree, as parsed JSON.
"""

from __future__ import annotations

import copy
import json
from typing import Any, NamedTuple

import duckdb

from zbroker.data.queries.expressions import RANDOM_FUNCTIONS, arguments_of, function_of, may_read_clock
from zbroker.data.queries.sent_values.call_site import is_aggregate
from zbroker.data.queries.sent_values.syntax import Syntax
from zbroker.data.queries.statement import Node, identifier, literal, nodes_in, syntax_tree

TABLE = identifier("zbroker subtotals")
MERGED = identifier("zbroker subtotals to merge")
BLOCK = identifier("zbroker block")
"""The column with the start of a subtotal's block of time, in ms."""

MERGEABLE = frozenset(
    """
    count count_star count_if countif sum fsum kahan_sum sumkahan avg mean favg min max any_value
    arg_min arg_max argmin argmax min_by max_by arg_min_null arg_max_null bool_and bool_or bit_and bit_or bit_xor
    stddev stddev_pop stddev_samp var_pop var_samp variance covar_pop covar_samp corr
    regr_avgx regr_avgy regr_count regr_intercept regr_r2 regr_slope regr_sxx regr_sxy regr_syy
    """.split()  # noqa: SIM905
)
"""The aggregates whose states have a fixed size, and give the same result however the records are split."""
VOLATILE = RANDOM_FUNCTIONS | {"current_query", "current_query_id", "current_connection_id", "current_transaction_id"}
UNNESTING = frozenset(("unnest", "unlist", "generate_subscripts", "regexp_split_to_table"))
_BY_ORDER = {"first": "arg_min_null", "last": "arg_max_null"}
_AFTER_GROUPING: Node = {"modifiers": [], "having": None, "qualify": None}


class SubtotalSql(NamedTuple):
    """The queries. The first two have the columns of `TABLE`.

    Attributes:
        of_records: gives the subtotals of the table's records.
        merged: gives one subtotal for each group and block among those in `MERGED`, which the caller defines.
        result: gives the query's result from `TABLE`.
    """

    of_records: str
    merged: str
    result: str


def split(connection: duckdb.DuckDBPyConnection, sql: str, block: str | None) -> SubtotalSql | None:
    """Returns a query in parts, or None if these might give another result. Raises DuckDB's errors.

    Args:
        block: the expression for a record's block, with `{}` for its `_timestamp`; None for a single block.
    """
    tree = syntax_tree(connection, sql)
    select = None if tree["error"] else _grouping_select(tree)
    if select is None:
        return None
    rewriter = _Rewriter(connection, select)
    if not rewriter.is_mergeable():
        return None
    if block:
        if not (timestamp := rewriter.find_timestamp(select)):
            return None
        block = block.format(f"{rewriter.table}.{identifier(timestamp)}")
    of_records, merged, final = rewriter.rewrite(block)
    select.update(final)
    return SubtotalSql(of_records, merged, rewriter.text(tree["statements"][0]["node"]))


def _grouping_select(tree: Node) -> Node | None:
    """Returns the innermost SELECT that aggregates, if the query reads its only table nowhere else."""
    nodes = list(nodes_in(tree))
    defined = {entry["key"].casefold() for node in nodes if "cte_map" in node for entry in node["cte_map"]["map"]}
    tables = [node for node in nodes if node.get("type") == "BASE_TABLE"]
    tables = [table for table in tables if ".".join(table["qualified_name"]["path"]).casefold() not in defined]
    if len(tables) != 1 or tables[0]["sample"]:
        return None
    selects = {id(_source(node)): node for node in nodes if node.get("type") == "SELECT_NODE"}
    source = tables[0]
    while (select := selects.get(id(source))) and not (select["sample"] or select["cte_map"]["map"]):
        own = list(nodes_in(select | {"from_table": None}))
        if select["from_table"]["sample"] or any(node.get("class") == "SUBQUERY" for node in own):
            return None
        if select["group_sets"] or any(is_aggregate(node) for node in own):
            return select
        if select["modifiers"] or select["aggregate_handling"] != "STANDARD_HANDLING" or select["having"]:
            return None
        if any(node.get("class") == "WINDOW" for node in own):
            return None
        source = select
    return None


def _source(select: Node) -> Node:
    """Returns the query in a SELECT's FROM, or else its table."""
    table: Node = select["from_table"]
    return table["subquery"]["node"] if table["type"] == "SUBQUERY" else table


def name_of(table: Node) -> str:
    """Returns the name that qualifies the columns of a table or a subquery."""
    return str(table["alias"] or table.get("table_name") or "unnamed_subquery")


def _name_given(select: Node, column: str) -> str:
    """Returns the name under which a SELECT gives one of its table's columns unchanged; empty if it may not."""
    table = name_of(select["from_table"]).casefold()
    for item in select["select_list"]:
        if [name.casefold() for name in item.get("column_names", ())] in ([column], [table, column]):
            return str(item["alias"]).casefold() or column
        is_all = item["class"] == "STAR" and not item["columns"] and item["relation_name"].casefold() in ("", table)
        if is_all and not item["alias"] and column not in json.dumps(item, ensure_ascii=False).casefold():
            return column
    return ""


class _Rewriter:
    """Rewrites the SELECT that aggregates."""

    def __init__(self, connection: duckdb.DuckDBPyConnection, select: Node) -> None:
        self._connection = connection
        self._syntax = Syntax(connection)
        self._select = select
        self.table = identifier(name_of(select["from_table"]))

    def text(self, select: Node) -> str:
        """Returns a query as SQL."""
        return self._syntax.query_text(select)

    def is_mergeable(self) -> bool:
        """Returns whether a record's group and contribution depend neither on other records nor on when it is read."""
        select = self._select
        own = list(nodes_in(select | {"from_table": None}))
        calls = self._calls(select)
        if len(select["group_sets"]) > 1 or not all(map(_can_merge, calls)):
            return False
        if any(node.get("class") in ("STAR", "POSITIONAL_REFERENCE") or function_of(node) in UNNESTING for node in own):
            return False
        # What is computed from aggregates may read the clock, as in `max(_timestamp) < now() - interval 1 hour`.
        items = [item for item in select["select_list"] if not self._calls(item)]
        early = select | _AFTER_GROUPING | {"select_list": [*items, *calls]}
        return VOLATILE.isdisjoint(map(function_of, nodes_in(early))) and not may_read_clock(self.text(early))

    def find_timestamp(self, select: Node) -> str:
        """Returns the name that the records' `_timestamp` has in a SELECT's table; empty if it may have none."""
        table, source = select["from_table"], _source(select)
        if source is table:
            name, columns = "_timestamp", self._columns_of(table | {"column_name_alias": []})
        else:
            inner = self.find_timestamp(source)
            name, columns = inner and _name_given(source, inner), self._columns(source)
        places = [place for place, column in enumerate(columns) if column.casefold() == name]
        return self._columns_of(table)[places[0]].casefold() if len(places) == 1 else ""

    def rewrite(self, block: str | None) -> tuple[str, str, Node]:
        """Returns `SubtotalSql.of_records` and `merged`, and the SELECT that takes this one's place."""
        final: Node = copy.deepcopy(self._select) | {"where_clause": None}
        for item, name in zip(final["select_list"], self._columns(self._select), strict=True):
            if self._calls(item):
                item["alias"] = name
        exports: dict[str, Node] = {}
        merges = {}
        for call in self._calls(final):
            export = self._exported(call)
            key = self.text(self._syntax.parse("select 1") | {"select_list": [export]})
            name = f"zbroker state {list(exports).index(key) if key in exports else len(exports)}"
            exports[key] = export | {"alias": name}
            merges[name] = self._expression(f"combine_aggr({identifier(name)}) as {identifier(name)}")
            finalized = self._expression(f"finalize(combine_aggr({identifier(name)}))") | {"alias": call["alias"]}
            call.clear()
            call.update(finalized)
        kept = self._named_columns(final | {"from_table": None})
        of_records = self._subtotals(self._select, list(exports.values()), kept, block)
        merged = self._subtotals(
            final | self._from(MERGED), list(merges.values()), kept, block and f"{self.table}.{BLOCK}"
        )
        return of_records, merged, final | self._from(TABLE)

    def _calls(self, tree: Any) -> list[Node]:
        return [node for node in nodes_in(tree) if is_aggregate(node)]

    def _exported(self, call: Node) -> Node:
        """Returns the call that gives an aggregate's state. That of an ordered aggregate would keep all values."""
        call = copy.deepcopy(call) | {"alias": "", "export_state": True}
        if not (orders := call["order_bys"]["orders"]):
            return call
        key = ", ".join(f"1, {literal(_direction(order))}" for order in orders)
        ordered = self._expression(f"{_BY_ORDER[function_of(call)]}(1, create_sort_key({key})) export_state")
        ordered["arguments"][0] = call["arguments"][0]
        for argument, order in zip(arguments_of(ordered)[1]["arguments"][::2], orders, strict=True):
            argument["expression"] = order["expression"]
        return ordered | {"filter": call["filter"]}

    def _named_columns(self, tree: Node) -> list[str]:
        """Returns the source's columns that a tree may name."""
        names = {name.casefold() for node in nodes_in(tree) for name in node.get("column_names", ())}
        # DuckDB takes `name.upper()` for a function of the schema `name` at first.
        paths = (node["qualified_name"]["path"][:-1] for node in nodes_in(tree) if node.get("class") == "FUNCTION")
        names.update(name.casefold() for path in paths for name in path)
        columns = self._columns_of(self._select["from_table"])
        return [column for column in columns if column.casefold() in names]

    def _subtotals(self, select: Node, states: list[Node], kept: list[str], block: str | None) -> str:
        """Returns the query for the states of a SELECT's groups, each with the columns of its first record."""
        firsts = {f"zbroker column {number}": name for number, name in enumerate(kept)}
        items = [
            self._expression(f"first({self.table}.{identifier(name)}) as {identifier(alias)}")
            for alias, name in firsts.items()
        ]
        # The SELECT's own aggregates only hold their places, and DuckDB would take long to plan them.
        named = {name.casefold() for node in nodes_in(select["select_list"]) for name in node.get("column_names", ())}
        own = [
            self._expression("count(*)") if self._calls(item) and item["alias"].casefold() not in named else item
            for item in select["select_list"]
        ]
        items = [*own, *states, *items, self._expression(f"{block or '0::bigint'} as {BLOCK}")]
        select = select | _AFTER_GROUPING | {"select_list": items}
        if block and select["aggregate_handling"] == "STANDARD_HANDLING":
            groups = [*select["group_expressions"], self._expression(block)]
            select |= {"group_expressions": groups, "group_sets": [list(range(len(groups)))]}
        columns = [f"{identifier(alias)} as {identifier(name)}" for alias, name in firsts.items()]
        columns += [identifier(state["alias"]) for state in states]
        return f"select {', '.join([*columns, BLOCK])} from ({self.text(select)})"

    def _from(self, table: str) -> Node:
        return {"from_table": self._syntax.parse(f"from {table} as {self.table}")["from_table"]}

    def _columns(self, select: Node) -> list[str]:
        return self._connection.sql(self.text(select)).columns

    def _columns_of(self, table: Node) -> list[str]:
        return self._columns(self._syntax.parse("select *") | {"from_table": table})

    def _expression(self, sql: str) -> Node:
        expression: Node = self._syntax.parse(f"select {sql}")["select_list"][0]
        return expression


def _can_merge(call: Node) -> bool:
    if call["distinct"] or call["export_state"] or len(call["qualified_name"]["path"]) > 1:
        return False
    return function_of(call) in (_BY_ORDER if call["order_bys"]["orders"] else MERGEABLE)


def _direction(order: Node) -> str:
    nulls = "FIRST" if "FIRST" in order["null_order"] else "LAST"
    return f"{'DESC' if order['type'] == 'DESCENDING' else 'ASC'} NULLS {nulls}"
