"""Over tidy records, a query equals plain DuckDB with native columns. One key's stray values change no other's rows."""

from __future__ import annotations

import json
import random
import re
from pathlib import Path

import duckdb
import pytest
from data.queries.oracle import is_same
from data.queries.sent_json import Topics
from support.seeds import seeds

COLUMNS = {
    "device": "varchar",
    "n": "bigint",
    "i": "bigint",
    "x": "double",
    "s": "varchar",
    "b": "boolean",
    "day": "varchar",
    "air": "struct(p bigint, c double, unit varchar)",
    "tags": "varchar[]",
    "l": "bigint[]",
    "items": "struct(qty bigint, price double)[]",
}
STRAYS = [
    {"i": "n/a", "x": "n/a", "s": 5, "b": "on", "day": 0, "air": "off", "tags": "none", "l": 7, "items": {"qty": 1}},
    {"i": 0.5, "s": "12", "air": {"p": "n/a", "c": [1], "unit": 3}, "tags": [1], "l": ["x"], "items": [{"qty": 0.5}]},
]

QUERIES = dict(enumerate(Path(__file__).with_name("tidy_queries.sql").read_text("utf-8").splitlines()[1:], 2))
"""By the number of their line."""


def tidy_records(chance):
    def values():
        return {
            "i": chance.choice([-7, 0, 1, 2, 3, 9, 100]),
            "x": chance.choice([-0.5, 2.25, 9.5, 100.125]),
            "s": chance.choice(["a", "b", "B", "a b", "ä'"]),
            "b": chance.random() < 0.5,
            "day": f"2026-03-0{chance.randint(1, 3)}",
            "air": {"p": chance.choice([2, 9, 100]), "c": chance.choice([9.5, 10.25]), "unit": chance.choice("ac")},
            "tags": chance.sample(["red", "dark-red", "sale"], chance.randint(1, 3)),
            "l": chance.sample([2, 9, 100], chance.randint(1, 3)),
            "items": [{"qty": chance.randint(1, 11), "price": 2.515625} for _ in range(chance.randint(1, 2))],
        }

    return [
        {"device": chance.choice("pq"), "n": n} | {k: v for k, v in values().items() if n == 0 or chance.random() < 0.9}
        for n in range(12)
    ]


@pytest.fixture(scope="module")
def connections():
    with duckdb.connect(config={"threads": 1}) as plain, duckdb.connect(config={"threads": 1}) as own:
        yield plain, own


def check(connections, sql, records, strays=(), **options):
    plain, own = connections
    sql = sql.replace("OK", "device <> 'stray'")
    columns = ", ".join(f'"{name}" {kind}' for name, kind in COLUMNS.items())
    rows = f"select unnest(?::json::struct({columns})[], max_depth := 2)"
    filled = [dict.fromkeys(COLUMNS) | one for one in records]
    plain.execute(f"create or replace table t as {rows}", [json.dumps(filled)])
    expected = plain.sql(sql)
    found = Topics(own, t=[*strays, *records], **options).result(sql)
    assert found.columns == expected.columns, sql
    found_rows, expected_rows = found.fetchall(), expected.fetchall()
    if not re.search(r"order by [^)]*$", sql):
        found_rows, expected_rows = (sorted(one, key=_order) for one in (found_rows, expected_rows))
    assert is_same(found_rows, expected_rows), (sql, found_rows, expected_rows)
    if not strays:
        assert [_whole(row) for row in found_rows] == [_whole(row) for row in expected_rows], sql


def _order(row):
    return [f"{float(cell):.9g}" if type(cell) in (int, float) else str(cell) for cell in row]


def _whole(row):
    return [isinstance(cell, int) for cell in row]


def strays(*values):
    return [{"device": "stray", "n": -1} | one for one in values]


@pytest.mark.parametrize("sql", QUERIES.values(), ids=QUERIES)
def test_tidy_records_give_duckdbs_answer(sql, connections):
    check(connections, sql, tidy_records(random.Random(0)))


@pytest.mark.parametrize("sql", QUERIES.values(), ids=QUERIES)
def test_stray_values_stop_no_query_and_change_no_other_row(sql, connections):
    check(connections, sql, tidy_records(random.Random(0)), strays(*STRAYS))


@pytest.mark.parametrize("seed", seeds(100))
def test_any_tidy_records_give_duckdbs_answer_beside_any_stray_values(seed, connections):
    chance = random.Random(seed)
    for sql in chance.sample(list(QUERIES.values()), 4):
        some = [dict(chance.sample(sorted(one.items()), 3)) for one in chance.sample(STRAYS, chance.randint(0, 2))]
        options = {"piece": chance.choice([1, 100]), "has_traits": chance.random() < 0.7}
        check(connections, sql, tidy_records(chance), strays(*some), **options)


@pytest.mark.parametrize(
    "step", ["({} * i + 2)", "(coalesce({}, 0) + air.p)", "greatest(least({}, 50), 0)", "nullif({}, 5)"]
)
def test_nested_calls_do_not_grow_exponentially(step, connections):
    expression = "i"
    for _ in range(8):
        expression = step.format(expression)
    sql = f"select n, {expression} as v from t where OK"
    check(connections, sql, tidy_records(random.Random(0)), strays(*STRAYS))
    assert len(Topics(connections[1], t=STRAYS).result(f"select {expression} from t").sql_query()) < 200_000
