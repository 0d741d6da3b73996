"""The rule for untidy JSON in single cases: exact whole numbers, members' names, postcodes, notes and errors."""

from __future__ import annotations

import functools
import json
import re

import duckdb
import pytest
from data.queries.payloads import NANOSECONDS
from data.queries.sent_json import Topics

import zbroker
from zbroker import InvalidRequest

DAY = 86_400_000
MARCH_3 = 1_772_496_000_000


@pytest.fixture(scope="module")
def topics():
    with duckdb.connect(config={"threads": 1}) as connection:
        yield functools.partial(Topics, connection)


@pytest.fixture(params=["v", "o.v", "l[1]"])
def ask(request, topics):
    """Runs SQL in which V is a field of `t` with some values, at each depth."""

    def ask(sql, values):
        asked = topics(t=[{"v": value, "o": {"v": value}, "l": [value]} for value in values])
        rows = asked(sql.replace("V", request.param))
        ask.notes = asked.notes
        return rows

    return ask


@pytest.mark.parametrize("strays", [[], ["n/a"], [0.5], ["n/a"] * 5], ids=str)
def test_long_whole_numbers_are_exact(strays, ask):
    values = [*strays, NANOSECONDS, NANOSECONDS + 2]
    own = f"from t where _offset >= {len(strays)}"
    assert ask(f"select V, V + 1 {own}", values) == [(NANOSECONDS, NANOSECONDS + 1), (NANOSECONDS + 2, NANOSECONDS + 3)]
    assert ask(f"select max(V) - min(V), sum(V), count(distinct V) {own}", values) == [(2, 2 * NANOSECONDS + 2, 2)]
    assert ask(f"select V - lag(V) over (order by _offset) {own}", values) == [(None,), (2,)]
    assert ask(f"select count(*) from t where V = {NANOSECONDS} or V > {NANOSECONDS + 2}", values) == [(1,)]
    assert ask(f"select _offset {own} order by V desc", values) == [(len(values) - 1,), (len(values) - 2,)]


@pytest.mark.parametrize("values", [[1, 3], [1, 3.0], [1, "n/a", 3], [1, "3"]], ids=str)
def test_a_sum_of_whole_numbers_is_a_whole_number(values, ask):
    assert repr(ask("select sum(V) from t", values)) == "[(4,)]"


def test_a_product_of_long_numbers_does_not_overflow(ask):
    assert ask("select V * V from t", [MARCH_3]) == [(pytest.approx(MARCH_3**2),)]


@pytest.mark.parametrize("strays", [[], ["n/a"], [0.5]], ids=str)
def test_a_label_is_the_same_beside_any_other_value(strays, ask):
    assert ask("select 'size ' || V, V::varchar from t limit 2", [4, 4.0, *strays]) == [("size 4", "4")] * 2


def test_a_shown_field_has_every_value(ask):
    values = [9, 2.5, "n/a", "4.00", True, None]
    assert (repr(ask("select V from t", values)), ask.notes) == (repr([(value,) for value in values]), "")
    assert (ask("select count(V) from t", values), ask.notes) == ([(5,)], "")


def test_one_query_uses_objects_lists_and_numbers(ask):
    assert ask("select max(V), max(V.tC), max(V[2]) from t", [21.5, {"tC": 40}, [1, 9]]) == [(21.5, 40, 9)]


@pytest.mark.parametrize("values", [[1, 2], [1, 2, "n/a"], ["n/a", "n/a", 1, 2]], ids=str)
def test_a_guard_against_a_stray_text_works_before_that_text_arrives(values, ask):
    assert ask("select avg(V) from t where V <> 'n/a'", values) == [(1.5,)]


def test_numbers_in_quotes_are_numbers(ask):
    values = ["9", "100", "4.00"]
    assert ask("select sum(V), count(*) filter (V < 10), max(V)::double from t", values) == [(113, 2, 100)]
    assert ask("select sum(V) from t", [1, "007"]) == [(1,)]


def test_booleans_are_summed_only_without_numbers(topics):
    sent = [("door", True), ("door", True), ("meter", 5), ("meter", True)]
    ask = topics(t=[{"device": key, "v": value} for key, value in sent])
    assert ask("select _key, sum(v) from t group by all order by all") == [("door", 2), ("meter", 5)]


@pytest.mark.parametrize("strays", [[], [50667], ["SW1A 1AA"]], ids=str)
def test_postcodes_sort_in_their_order(strays, ask):
    values = ["10115", "01067", "80331", "04109", *strays]
    own = "from t where _offset < 4"
    assert ask(f"select V {own} order by V", values) == [("01067",), ("04109",), ("10115",), ("80331",)]
    assert ask("select min(V), max(V) from t", values) == [("01067", "80331")]


def test_numbers_come_before_texts_in_both_directions(ask):
    values = ["b", 100, None, "a", 9]
    assert ask("select V from t order by V", values) == [(9,), (100,), ("a",), ("b",), (None,)]
    assert ask("select V from t order by V desc", values) == [(100,), (9,), ("b",), ("a",), (None,)]
    assert ask("select min(V), max(V) from t", values) == [(9, 100)]
    assert ask("select min(V), max(V) from t where _offset in (0, 3)", values) == [("a", "b")]
    assert ask("select V::varchar from t order by 1 limit 2", values) == [("100",), ("9",)]


def test_a_calculations_note_counts_the_values_that_it_left_out(ask):
    values = [1, "2", "n/a", None, "007", {"error": 1}]
    assert ask("select avg(V) from t", values) == [(1.5,)]
    assert re.findall(r"(\d+) values?", ask.notes) == ["3"]
    assert (ask("select avg(V) from t where _key in ('0', '1')", values), ask.notes) == ([(1.5,)], "")


@pytest.mark.parametrize(
    "sql",
    [
        "select avg(v), max(o.p), nope from T",
        "select avg(v), no_such_function(o.p) from T",
        "select v, max(o.p) from T",
        "select sum(v, o.p, 3) from T",
        "select max(v) from T where max(o.p) > 1",
        "select v from T order by 7",
        "select date_trunc(v + 1, o.p, 2) from T",
    ],
)
def test_an_error_shows_only_the_users_sql(sql, archive, topic):
    archive.send({"v": 1, "o": {"p": 1}}, {"v": "n/a", "o": {"p": "n/a"}})
    with pytest.raises(InvalidRequest) as error:
        archive.query(sql, archive="")
    message = str(error.value)
    assert not re.search(r"(?i)zb__|zn double|json_|variant|try_cast|case when|zbroker|\\x0|[\x00-\x09]", message), (
        message
    )
    for quoted in re.findall(r"LINE \d+: (.*)", message):
        assert quoted.strip(". ") in sql.replace("T", f'"{topic}"')


def test_an_error_at_the_fetch_quotes_no_rewritten_sql(archive, topic, servers):
    archive.send({"o": {"p": 1}}, {"o": {"p": "n/a"}})
    result = zbroker.query(f'select o.p::timestamp from "{topic}"', servers=servers)
    with pytest.raises(duckdb.ConversionException) as error:
        result.fetchall()
    assert not re.search("(?i)struct|case when|coalesce|cast\\(\\(", str(error.value))


@pytest.mark.parametrize("period", ["", "where _timestamp > '2026-03-01'", "where _timestamp < '2001-01-01'"])
@pytest.mark.parametrize(
    ("sql", "member"),
    [("avg(air.celcius)", "celsius"), ("max(air.inner.humidty)", "humidity"), ("sum(items[1].prise)", "price")],
)
def test_a_member_that_no_record_has_is_an_error_with_the_right_name(sql, member, period, archive, topic):
    record = {"air": {"celsius": 20, "inner": {"humidity": 50}}, "items": [{"price": 2}]}
    archive.send(record, {"air": "off"}, timestamp=MARCH_3)
    with pytest.raises(InvalidRequest, match=member):
        archive.query(f"select {sql} from T {period}", archive="")


@pytest.mark.parametrize("is_archived", [False, True])
@pytest.mark.parametrize("days", [-30, 30])
def test_a_member_that_only_the_period_lacks_is_null(days, is_archived, archive, topic, admin):
    usual = [{"air": {"celsius": 20}}] * 150
    for day, records in sorted({-60: usual, 0: usual[:1], days: [{"air": {"ppm": 400}}], 60: usual}.items()):
        archive.send(*records, timestamp=MARCH_3 + day * DAY)
    if is_archived:
        archive.catch_up()
        admin.delete_records(topic, 0, 302)
    options = {"time_zone": "UTC"} | ({} if is_archived else {"archive": ""})
    sql = "select max(air.celsius), max(air.ppm) from T"
    assert archive.query(sql, start="2026-03-03", until="2026-03-04", **options) == [(20, None)]
    assert archive.query(f"{sql} where _timestamp::date = '2026-03-03'", **options) == [(20, None)]


def test_a_member_that_only_the_schema_has_is_null(archive, topic, admin):
    members = {"celsius": {"type": "number"}, "ppm": {"type": "number"}}
    admin.set_schema(topic, {"properties": {"air": {"type": "object", "properties": members}}})
    archive.send({"air": {"celsius": 20}})
    assert archive.query("select max(air.ppm) from T", archive="") == [(None,)]


def test_a_results_own_values_decide_its_arrow_type(archive, topic, servers):
    archive.send({"v": 9}, {"v": 2.5}, {"v": "n/a"}, {"v": {"a": 1}})

    def column(condition):
        result = zbroker.query(f'select v from "{topic}" where {condition}', servers=servers, archive="")
        return result.to_arrow_table()["v"].to_pylist()

    assert column("_offset < 2") == [9, 2.5]
    assert column("_offset < 3") == ["9", "2.5", "n/a"]
    assert json.loads(*column("_offset = 3")) == {"a": 1}
