"""What the rewriter of queries relies on in DuckDB. Run this and test_tidy_data.py before allowing a newer series."""

from __future__ import annotations

import re
from pathlib import Path

import duckdb
import pytest

from zbroker.data.queries.sent_values.aggregates import AGGREGATES
from zbroker.data.queries.sent_values.syntax import Syntax, without_locations
from zbroker.data.queries.statement import syntax_tree

COLUMN = {"class": "COLUMN_REF"}
EXPRESSIONS = {
    "t.air.p": {"class": "COLUMN_REF", "column_names": ["t", "air", "p"]},
    "#2": {"class": "POSITIONAL_REFERENCE", "index": 2},
    "'a'": {"class": "CONSTANT", "literal": {"kind": "STRING", "text": "a"}},
    "1.50": {"literal": {"kind": "NUMERIC", "text": "1.50"}},
    "7": {"literal": {"kind": "INTEGER", "text": "7"}},
    "null": {"literal": {"kind": "NULL_LITERAL"}},
    "$since": {"class": "PARAMETER", "identifier": "since"},
    "a::numeric": {"class": "CAST", "try_cast": False, "type_expr": {"type_name": "DECIMAL", "children": []}},
    "a + b": {"class": "FUNCTION", "function_name": "+", "is_operator": True},
    "a.upper()": {"qualified_name": {"path": ["a", "upper"]}, "arguments": []},
    "sum(distinct a) filter (b)": {"distinct": True, "arguments": [{"expression": COLUMN}], "filter": COLUMN},
    "list(a order by b desc nulls first)": {
        "order_bys": {"orders": [{"type": "DESCENDING", "null_order": "NULLS FIRST", "expression": COLUMN}]}
    },
    "sum(a) over (partition by b order by c range between 1 preceding and current row)": {
        "class": "WINDOW",
        "partitions": [COLUMN],
        "orders": [{"expression": COLUMN}],
        "start": "EXPR_PRECEDING_RANGE",
        "arg_orders": [],
    },
    "a -> 'p'": {"class": "LAMBDA", "syntax_type": "SINGLE_ARROW", "lhs": COLUMN},
    "a[1]": {"class": "OPERATOR", "type": "ARRAY_EXTRACT"},
    "a[2:]": {"type": "ARRAY_SLICE", "children": [COLUMN, {"class": "CONSTANT"}, {"function_name": "list_value"}]},
    "a in (1)": {"class": "OPERATOR", "type": "COMPARE_IN"},
    "a between 1 and 2": {"class": "BETWEEN", "input": COLUMN},
    "a is distinct from b": {"class": "COMPARISON", "type": "COMPARE_DISTINCT_FROM", "left": COLUMN},
    "case a when 1 then b end": {"class": "CASE", "case_checks": [{"when_expr": {"type": "COMPARE_EQUAL"}}]},
    "a in (select 1)": {"class": "SUBQUERY", "subquery_type": "ANY", "comparison_type": "COMPARE_EQUAL"},
    "air.* exclude (p)": {"class": "STAR", "relation_name": "air", "exclude_list": ["p"], "columns": False},
}
QUERIES = {
    "select a from t group by all": {"type": "SELECT_NODE", "aggregate_handling": "FORCE_AGGREGATES"},
    "select a from t group by rollup (a)": {"group_expressions": [COLUMN], "group_sets": [[], [0]]},
    "with x as (select 1) from x": {"cte_map": {"map": [{"key": "x", "value": {"query_node": {}}}]}},
    "select 1 union all by name select 2": {"setop_type": "UNION_BY_NAME", "setop_all": True, "children": [{}, {}]},
    "from t asof join u using (a)": {"from_table": {"type": "JOIN", "ref_type": "ASOF", "using_columns": ["a"]}},
    "pivot t on a in (north)": {"from_table": {"pivots": [{"entries": [{"values": [{"value": "north"}]}]}]}},
    "summarize select 1": {"from_table": {"type": "SHOW_REF", "show_type": "SUMMARY"}},
}


@pytest.fixture(scope="module")
def syntax():
    with duckdb.connect() as connection:
        yield Syntax(connection)


def part_of(tree, like):
    """Returns as much of a tree as another has."""
    if isinstance(like, dict):
        return {key: part_of(tree[key], one) for key, one in like.items()}
    return [part_of(*pair) for pair in zip(tree, like, strict=True)] if isinstance(like, list) else tree


@pytest.mark.parametrize("sql", EXPRESSIONS)
def test_an_expression_has_the_expected_tree(sql, syntax):
    [tree] = syntax.parse(f"select {sql}")["select_list"]
    assert part_of(tree, EXPRESSIONS[sql]) == EXPRESSIONS[sql]


@pytest.mark.parametrize("sql", QUERIES)
def test_a_query_has_the_expected_tree(sql, syntax):
    assert part_of(syntax.parse(sql), QUERIES[sql]) == QUERIES[sql]


def test_an_expressions_text_gives_its_tree_again(syntax):
    queries = Path(__file__).with_name("tidy_queries.sql").read_text("utf-8").splitlines()[1:]
    trees = [syntax.parse(sql) for sql in queries if sql.startswith("select n, i")]
    expressions = [one | {"alias": ""} for tree in trees for one in tree["select_list"]]
    assert len(expressions) > 40
    again = [syntax.parse(f"select {syntax.text(one)}")["select_list"][0] for one in expressions]
    assert without_locations(again) == without_locations(expressions)


def test_the_list_of_aggregates_is_duckdbs(syntax):
    sql = "select distinct function_name, function_type, macro_definition from duckdb_functions()"
    functions = syntax.connection.execute(sql).fetchall()
    names = {name for name, kind, _ in functions if kind == "aggregate"}
    calls = [(name, re.findall(r'(\w+)"?\(', body)) for name, kind, body in functions if kind == "macro"]
    while found := {name for name, called in calls if name not in names and not names.isdisjoint(called)}:
        names |= found
    assert names == AGGREGATES


def test_a_tree_that_a_caller_has_changed_is_not_given_to_the_next():
    with duckdb.connect() as connection:
        syntax_tree(connection, "select a, b")["statements"][0]["node"]["select_list"].clear()
        assert len(syntax_tree(connection, "select a, b")["statements"][0]["node"]["select_list"]) == 2
