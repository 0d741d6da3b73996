"""A rewritten query draws an item's random value once."""

from __future__ import annotations

import duckdb
import pytest
from data.queries.sent_json import Topics


@pytest.fixture(scope="module")
def ask():
    """Each use of the mixed field `v` has the query rewritten."""
    with duckdb.connect(config={"threads": 1}) as connection:
        yield Topics(connection, t=[{"v": one} for one in [*[1] * 50, "1"]])


@pytest.mark.parametrize(
    "sql",
    [
        "select v, random() r, r + 0 from t",
        "select v, random() r from t where r > 0.5",
        "select v, uuid() r from t order by r::varchar",
        "select v, (select sum(random()) from t) r, r + 0 from t",
    ],
)
def test_a_random_alias_is_refused_as_in_duckdb(ask, sql):
    with pytest.raises(duckdb.BinderException, match='"r" has a random value; compute it in a subquery'):
        ask(sql)


@pytest.mark.parametrize(
    "sql",
    [
        "select r, r + 0 from (select v * random() r from t)",
        "select sum(v * random()) r, r + 0 from t",
        "select v * random() r, r + 0 from t group by r having r > 0",
    ],
)
def test_a_subquery_an_aggregate_and_a_key_keep_their_value(ask, sql):
    first, second = zip(*ask(sql), strict=True)
    assert first == second


@pytest.mark.parametrize("rest", ["v * random() r from t order by r", "v || uuid() r from t order by r collate nocase"])
def test_rows_are_sorted_by_the_values_that_they_show(ask, rest):
    rows = ask(f"select {rest}")
    assert rows == sorted(rows)


def test_a_random_item_of_a_mixed_field_is_sorted_by_the_rule():
    with duckdb.connect() as connection:
        ask = Topics(connection, t=[{"v": one} for one in (10, "n/a", "007", 9)])
        assert ask("select if(random() < 2, v, null) r from t order by r desc limit 3") == [(10,), (9,), ("007",)]
