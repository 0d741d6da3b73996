"""Objects and lists are what they are in JSON, at any depth."""

from __future__ import annotations

import functools
from decimal import Decimal

import duckdb
import pytest
from data.queries.sent_json import Topics

from zbroker import InvalidRequest

MANY = 300
ORDERS = [
    {"tags": ["dark-red", "sale"], "air": {"p": 9, "in": {"c": 20.5}}, "items": [{"q": 2, "price": 19.99}], "n": 3},
    {"tags": ["red"], "air": {"p": 100, "unit": "hPa"}, "items": [{"q": 1, "price": 2}, {"q": 3, "price": 4}], "n": 1},
    {"tags": [], "air": {}, "items": [], "n": 2},
]


@pytest.fixture(scope="module")
def topics():
    with duckdb.connect() as connection:
        yield functools.partial(Topics, connection)


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select len(tags), tags[1], 'red' in tags from t limit 1", [(2, "dark-red", False)]),
        ("with a as (select tags as x from t) select max(len(x)) from a", [(2,)]),
        ("select unnest(tags) from t", [("dark-red",), ("sale",), ("red",)]),
        ("select max(o.air.p), avg(air['in'].c), count(AIR.UNIT) from t o", [(100, 20.5, 1)]),
        ("select sum(i.q * i.price::decimal(18, 2)) from t, unnest(items) u(i)", [(Decimal("53.98"),)]),
        ("select sum(q) from (select unnest(items, recursive := true) from t)", [(6,)]),
        ("select list_sum([i.q for i in items]) from t", [(2,), (4,), (None,)]),
        ("select len(tags), replace('\"', '\"', ''), list_sort(tags)[1] from t limit 1", [(2, "", "dark-red")]),
        ("select air[lower('P')] from t limit 1", [(9,)]),
        ("select unit from (select air.* from t) where p = 100", [("hPa",)]),
        ("select tags, air.p from t limit 1", [('["dark-red","sale"]', 9)]),
        ("select len(tags::varchar), air->>'p' from t limit 1", [(19, "9")]),
        ("select epoch_ms(air.p)::varchar from t limit 1", [("1970-01-01 00:00:00.009",)]),
        ("pivot (select air.p as p, len(tags) as n from t) on n in (1, 2) using max(p)", [(100, 9)]),
        ("pivot (select air.p as p, len(tags) as n from t where n > 0) on n using max(p)", [(None, 100, 9)]),
    ],
)
def test_a_query_looks_inside(sql, expected, topics):
    ask = topics(t=ORDERS)
    assert (ask(sql), ask.notes) == (expected, "")


def test_a_text_function_takes_a_lists_json(topics):
    ask = topics(t=ORDERS)
    assert ask("select count(*), max(i.q) from t, unnest(items) u(i) where tags like '%red%'") == [(3, 3)]


@pytest.mark.parametrize(
    ("sql", "cause"),
    [
        ("select air.p, nope from t", "nope"),
        ("select tags like 'a', nope from t", "nope"),
        ("select air.q from t", r"\bq\b"),
        ("select item.coupon.off from t, unnest(items) as lines(item)", "coupon"),
        ("select nope from t, unnest(tags)", "nope"),
    ],
)
def test_an_error_names_the_querys_own_mistake(sql, cause, topics):
    with pytest.raises((duckdb.BinderException, InvalidRequest), match=cause):
        topics(t=ORDERS)(sql)


def test_numbers_in_quotes_and_behind_an_arrow_are_compared_as_numbers(topics):
    ask = topics(t=[{"air": {"p": 9, "s": "9"}}, {"air": {"p": 100, "s": "100"}}])
    assert (ask("select max(air->>'p')::int, max(t.air.s)::int from t"), ask.notes) == ([(100, 100)], "")


def test_describe_keeps_its_rows_and_lists_the_fields_inside(topics):
    ask = topics(t=[*ORDERS, {"air": {"Phase 1": 2}}])
    assert [row[:2] for row in ask("describe t")][4:6] == [("tags", "VARCHAR"), ("air", "VARCHAR")]
    listed = ask.notes.removeprefix("a query of t can also name ").split(", ")
    assert set(listed) == {"tags[1]", "air.p", "air.in.c", "air.unit", 'air."Phase 1"', "items[1].q", "items[1].price"}
    assert len(ask(f"select {', '.join(listed)} from t")) == 4


def test_empty_values_and_nulls_suit_any_use(topics):
    ask = topics(t=[{"items": [], "air": {}, "o": {"p": None}}])
    assert ask("select sum(i.q), max(air.p), avg(o.p) from t left join unnest(items) u(i) on true") == [(None,) * 3]


def test_large_integers_are_exact(topics):
    ids = [2**53 + 1, 2**64 - 1]
    assert topics(t=[{"o": {"id": one}} for one in ids])("select o.id from t") == [(one,) for one in ids]


def test_an_object_may_have_ever_new_keys(topics):
    ask = topics(t=[*({"o": {f"k{number}": number}} for number in range(MANY + 1)), {"o": {"k7": "n/a"}}])
    assert ask("select sum(o.k7), count(o['k' || _offset]) from t") == [(7, MANY + 1)]
    assert " 1 value" in ask.notes


@pytest.mark.parametrize(
    "junk",
    [
        functools.reduce(lambda inner, _: {"x": inner, "X": 1}, range(60), 1),
        {f"k{number}": "x" for number in range(2 * MANY)},
        {"x\0y": 1, "": 2},
        {"POWER": 0, "Power": 0},
    ],
    ids=["deep", "wide", "odd keys", "two spellings"],
)
def test_one_odd_record_harms_no_other(junk, topics):
    ask = topics(t=[{"o": {"Power": 9}}, {"o": {"Power": 100}}, {"o": junk}])
    assert ask("select sum(o.power) from t") == [(109,)]


def test_an_object_that_has_only_been_null_has_any_field(topics):
    assert topics(t=[{"before": None, "after": {"id": 1}}])("select after.id, before.id from t") == [(1, None)]


@pytest.mark.parametrize("path", ["{}", "o.{}", "l[1].{}"])
def test_a_name_matches_its_own_spelling_and_else_any_letter_case(path, topics):
    def at_each_depth(*objects):
        return topics(t=[one | {"o": one, "l": [one]} for one in objects])

    name = path.format("temp")
    ask = at_each_depth({"Temp": 20, "x": 1}, {"temp": 30}, {"temp": "40"}, {"temp": "n/a"})
    assert ask(f"select sum({name}) from t") == [(90,)]
    assert " 1 value" in ask.notes
    ask = at_each_depth({"Temp": 1}, {"Temp": 2}, {"temp": 4}, {"temp": 8}, {"Temp": 16, "temp": 16})
    assert ask(f"with x as (select * from t) select sum({name}) from x") == [(31,)]
    ask = at_each_depth({"Temp": 20, "temp": 1}, {"Temp": 30})
    assert ask(f"select sum({name}), sum({path.format('Temp')}) from t") == [(31, 50)]


@pytest.mark.parametrize("garbage", [1, 50])
@pytest.mark.parametrize("path", ["air.p", "o.air.p"])
def test_text_in_the_place_of_an_object_harms_no_other_record(path, garbage, topics):
    values = [{"air": "n/a"}] * garbage + [{"air": {"p": 1}}, {"air": {"p": 2}}, {"air": [5]}]
    ask = topics(t=[one | {"o": one} for one in values])
    assert ask(f"select sum({path}) from t") == [(3,)]


def test_a_whole_number_times_a_decimal_is_exact(topics):
    ask = topics(t=[{"qty": 3, "price": 19.99, "packs": 1, "kilos": 0.5}] * 30)
    for sql in (
        "select sum(qty * price::decimal(18, 2)) from t",
        "select sum(price::numeric(18, 2) * qty * packs * 1.0) from t",
        "select sum(qty * euros) from (select qty, price::decimal(18, 2) as euros from t)",
    ):
        assert (ask(sql), ask.notes) == ([(Decimal("1799.10"),)], "")
    assert ask("select max(kilos * price::decimal(18, 2)) from t") == [(Decimal("9.995"),)]


@pytest.mark.parametrize("call", ["list_zip(tags, tags)", "list_zip([1], tags)", "format('{:.3}', air.p)"])
def test_a_call_whose_answer_depends_on_the_type_asks_for_it(call, topics):
    with pytest.raises(InvalidRequest, match="needs a"):
        topics(t=[{"tags": ["red"], "air": {"p": 101.625}}])(f"select {call} from t")
