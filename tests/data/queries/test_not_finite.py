"""A NaN or an infinity is shown as it was sent, and changes no number that is computed from other values."""

from __future__ import annotations

import math
import random

import duckdb
import pytest
from data.queries.sent_json import Topics
from data.queries.test_tidy_data import QUERIES, check, strays, tidy_records

DAY = 86_400_000
MARCH_3 = 1_772_496_000_000
ODD = {"nan": math.nan, "inf": math.inf, "-inf": -math.inf, "huge": 10**400}


@pytest.fixture(scope="module")
def connections():
    with duckdb.connect(config={"threads": 1}) as plain, duckdb.connect(config={"threads": 1}) as own:
        yield plain, own


@pytest.mark.parametrize("path", ["v", "o.v"])
@pytest.mark.parametrize("others", [[], ["n/a"], ["n/a"] * 9], ids=len)
@pytest.mark.parametrize("odd", ODD.values(), ids=ODD)
def test_it_is_shown_and_counted_but_not_computed_with(odd, others, path, connections):
    values = [odd, odd, 1.5, 4.5, *others]
    topics = Topics(connections[1], t=[{"v": one, "o": {"v": one}} for one in values], has_traits=not others)

    def ask(items, rows="_offset < 4"):
        return topics(f"select {items} from t where {rows}".replace("V", path))

    assert ask("avg(V), sum(V), min(V), max(V), max(V + 1), sum(V::double), arg_max(_offset, V)") == [
        (3, 6, 1.5, 4.5, 5.5, 6, 3)
    ]
    assert ask("count(V), count(distinct V), count_if(V > 0), count_if(V < 9)") == [(4, 3, 2, 2)]
    assert ask("min(V), max(V), max(greatest(V, 2)), max(round(V))", "_offset = 0") == [(None, None, 2, None)]
    [(shown, *tests)] = ask("V, isnan(V), isinf(V), isfinite(V), isfinite(V::double)", "_offset = 0")
    assert str(shown) == str(odd)
    assert tests == [odd is math.nan, odd is not math.nan, False, False]
    assert ask("_offset", "_offset < 4 order by V desc, 1") == [(3,), (2,), (0,), (1,)]
    assert ask("count(*)", "_offset < 4 group by V order by 1") == [(1,), (1,), (2,)]


@pytest.mark.parametrize("member", ["o->'v'", "json_extract(o, '$.v')"])
@pytest.mark.parametrize("others", [[], ["off"]], ids=len)
def test_a_cast_behind_an_arrow_leaves_it_out(member, others, connections):
    objects = [{"v": one} for one in (math.nan, math.inf, 1.5, "4.5", "n/a", None)]
    topics = Topics(connections[1], t=[{"o": one} for one in (*objects, *others)])
    sql = "select avg(V), max(V), count_if(isnan(V)), count_if(isinf(V)) from t"
    assert topics(sql.replace("V", f"({member})::double")) == [(3, 4.5, 1, 1)]


@pytest.mark.parametrize("text", ["v::text", "o.v::text", "trim(v::text)", "coalesce(v::text, '0')", "spelt"])
@pytest.mark.parametrize("others", [[], ["2"]], ids=len)
def test_a_cast_by_way_of_text_leaves_it_out(text, others, connections):
    topics = Topics(connections[1], t=[{"v": one, "o": {"v": one}} for one in (math.nan, math.inf, 1.5, 4.5, *others)])
    sql = "select avg(V), max(V), count_if(isnan(V)) from (select *, v::text as spelt from t where _offset < 4)"
    assert topics(sql.replace("V", f"({text})::double")) == [(3, 4.5, 1)]


def test_too_many_digits_in_quotes_are_no_number(connections):
    topics = Topics(connections[1], t=[{"v": str(10**400)}, {"v": "2"}])
    assert topics("select avg(v), max(v) from t") == [(2, "2")]


def test_a_column_with_a_nan_is_still_one_of_doubles(connections):
    topics = Topics(connections[1], t=[{"v": math.nan}, {"v": 2}, {"v": 4}])
    assert repr(topics.result("select v from t", keeps_variants=False).fetchall()) == "[(nan,), (2.0,), (4.0,)]"
    assert topics("select avg::double, max from (summarize select v from t)") == [(3, "4")]


def test_finite_numbers_run_as_the_users_own_sql(connections):
    assert "zb__" not in Topics(connections[1], t=[{"v": 1.5}]).result("select avg(v) from t where v > 1").sql_query()


@pytest.mark.parametrize("sql", [one for one in QUERIES.values() if " x" in one or "(x" in one])
def test_it_changes_no_other_row(sql, connections):
    check(connections, sql, tidy_records(random.Random(0)), strays({"x": math.nan}, {"x": math.inf}))


@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("odd", [b"NaN", b"-Infinity"])
def test_the_log_and_an_archive_give_one_answer(odd, is_declared, archive, topic, admin):
    archive.send(b'{"v":%s}' % odd, {"v": 2}, {"v": 4}, timestamp=MARCH_3)
    archive.send({"v": 6}, timestamp=MARCH_3 + 9 * DAY)
    if is_declared:
        admin.set_schema(topic, {"properties": {"v": {"type": "number"}}}, force=True)

    def answers(**options):
        return repr([
            archive.query("select avg(v), min(v), count(v), count_if(isfinite(v)) from T", **options),
            archive.query("select avg(v) from T where _timestamp::date < '2026-03-06'", **options),
            archive.query("select v from T where v > 5", **options),
        ])  # fmt: skip

    two, six = ("2.0", "6.0") if is_declared else ("2", "6")
    expected = f"[[(4.0, {two}, 4, 3)], [(3.0,)], [({six},)]]"
    assert answers(archive="") == expected
    archive.catch_up()
    admin.delete_records(topic, 0, 4)
    assert answers() == expected
