"""Times in texts, the time between two instants, PostgreSQL's casts, and the division of whole numbers."""

from __future__ import annotations

import functools
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import duckdb
import pytest
from data.queries.sent_json import Topics

SEEN = ["2026-06-15T09:30:00Z", "2026-06-15T11:45:00+02:00", "2026-06-15 11:50:00", "2026-06-15T09:30:00+02:00"]
"""The first three are between 09:00 and 10:00 in UTC, if the query's zone is Berlin's."""


@pytest.fixture(scope="module")
def topics():
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.execute("set TimeZone = 'Europe/Berlin'")
        yield functools.partial(Topics, connection)


@pytest.mark.parametrize("path", ["seen", "o.seen"])
@pytest.mark.parametrize("strays", [[], ["never"], [17]], ids=str)
@pytest.mark.parametrize(
    "condition",
    [
        "V between '2026-06-15T09:00:00Z' and '2026-06-15T10:00:00Z'",
        "V >= '2026-06-15T11:00:00+02:00' and '2026-06-15T10:00:00.000Z' > V",
        "V > timestamptz '2026-06-15 11:00'",
        "V > timestamp '2026-06-15 11:00'",
        "V > to_timestamp(1781514000) and V < now() + interval 100 year",
        "V in ('2026-06-15T11:30:00+02:00', '2026-06-15T09:45:00Z', '2026-06-15T09:50:00Z')",
    ],
)
def test_a_text_that_is_compared_with_a_time_is_a_time(condition, strays, path, topics):
    ask = topics(t=[{"seen": one, "o": {"seen": one}} for one in [*SEEN, *strays]])
    assert ask(f"select _offset from t where {condition.replace('V', path)} order by 1") == [(0,), (1,), (2,)]


def test_a_parameter_may_be_the_time(topics):
    ask = topics(t=[{"seen": one} for one in SEEN])
    for limit in (datetime(2026, 6, 15, 9, tzinfo=UTC), "2026-06-15T09:00:00Z"):
        assert ask("select count(*) from t where seen > ?", [limit]) == [(3,)]


def test_a_text_that_is_compared_with_other_text_stays_text(topics):
    ask = topics(t=[{"seen": one} for one in [*SEEN, "never"]])
    assert ask("select seen from t where seen = 'never' or seen like '%Z' order by 1") == [(SEEN[0],), ("never",)]


def test_a_cast_to_a_time_fails_for_other_texts(topics):
    ask = topics(t=[{"seen": one} for one in [*SEEN, "never"]])
    with pytest.raises(duckdb.Error, match="never"):
        ask("select max(seen::timestamptz) from t")
    assert ask("select count(try_cast(seen as timestamptz)) from t") == [(4,)]


@pytest.mark.parametrize(
    ("first", "second", "hours"),
    [
        ("2026-03-28T12:00:00+01:00", "2026-03-29T12:00:00+02:00", 23),
        ("2026-03-28T12:00:00+01:00", "2026-03-30T12:00:00+02:00", 47),
        ("2026-10-24T12:00:00+02:00", "2026-10-25T12:00:00+01:00", 25),
        ("2026-10-25T02:30:00+02:00", "2026-10-25T02:30:00+01:00", 1),
        ("2026-10-26T12:00:00+01:00", "2026-10-24T12:00:00+02:00", -49),
    ],
)
def test_the_time_between_two_instants_is_the_time_that_passed(first, second, hours, topics):
    ask = topics(t=[{"time": first}, {"time": second}])
    times = "(select _offset, time::timestamptz as x, lag(x) over (order by _offset) as before from t offset 1)"
    assert ask(f"select epoch(x - before), extract(epoch from x - before) from {times}") == [(hours * 3600,) * 2]
    assert ask(f"select x - before from {times}") == [(timedelta(hours=hours),)]
    assert ask(f"select extract(day from x - before) from {times}") == [(int(hours / 24),)]  # as in PostgreSQL
    assert ask(f"select epoch(step) from (select x - before as step from {times})") == [(hours * 3600,)]
    assert ask(f"select x - before = to_hours({hours}) from {times}") == [(True,)]


def test_a_day_that_is_subtracted_is_still_a_calendar_day(topics):
    ask = topics(t=[{"time": "2026-03-29T12:00:00+02:00"}])
    assert ask("select hour(time::timestamptz - interval 1 day), time::date - date '2026-03-01' from t") == [(12, 28)]


@pytest.mark.parametrize("cast", ["V::numeric", "cast(V as numeric)", "V::decimal", "try_cast(V as numeric)"])
@pytest.mark.parametrize("path", ["kwh", "o.kwh"])
def test_a_bare_numeric_keeps_its_digits(cast, path, topics):
    ask = topics(t=[{"kwh": 0.0425, "o": {"kwh": 0.0425}}] * 1000)
    [(total, rounded)] = ask("select sum(C), round(max(C), 4) from t".replace("C", cast.replace("V", path)))
    assert (float(total), float(rounded)) == (42.5, 0.0425)


@pytest.mark.parametrize("others", [[], [{"v": "n/a", "o": {"v": "n/a"}}]], ids=len)
@pytest.mark.parametrize("field", ["v", "o.v"])
@pytest.mark.parametrize(
    ("values", "total"),
    [([0.0425] * 1000, 42.5), ([0.1, 0.2], 0.3), ([100.1, -100], 0.1), ([1e-12, 2e-12], 3e-12), ([0.5, -0.5], 0)],
)
def test_a_sum_of_numerics_has_no_digits_from_rounding(topics, others, field, values, total):
    ask = topics(t=[*({"v": one, "o": {"v": one}, "qty": 10} for one in values), *others])
    sql = "select sum(V::numeric), sum(qty * V::numeric), sum(V::numeric) filter (qty = 0) from t"
    assert ask(sql.replace("V", field)) == [(total, float(Decimal(str(total)) * 10), None)]


def test_casts_of_constants_keep_their_digits_unless_they_name_a_size(topics):
    ask = topics(t=[{"n": 16_777_217}])
    [(number, field, constant)] = ask("select 1.23456::numeric, n::float, 16777217::float from t")
    assert (float(number), field, constant) == (1.23456, 16_777_217, 16_777_217)
    sized = "select 1.23456::numeric(18, 3), n::real, n::float4 from t"
    assert ask(sized) == [(Decimal("1.235"), 16_777_216, 16_777_216)]


@pytest.mark.parametrize(
    "sql",
    [
        "select sum(case when price > 0 then price::decimal(18, 2) else null::numeric end) from t",
        "select sum(x) from (select price::decimal(18, 2) as x from t union all select null::numeric)",
        "select list_sum([0.1, 0.2, null::numeric])",
    ],
)
def test_a_numeric_null_keeps_the_decimals_beside_it_exact(sql, topics):
    assert topics(t=[{"price": 0.1}, {"price": 0.2}])(sql) == [(Decimal("0.3"),)]


@pytest.mark.parametrize("path", ["n", "o.n"])
@pytest.mark.parametrize("strays", [[], [0.5], ["n/a"]], ids=str)
def test_whole_numbers_are_divided_as_whole_numbers(strays, path, topics):
    ask = topics(t=[{"n": one, "o": {"n": one}} for one in [7, -7, 125, *strays]])
    assert ask(f"select {path} // 2, {path} / 2 from t limit 2") == [(3, 3.5), (-3, -3.5)]
    assert (ask(f"select sum({path}) // 60 from t where _key in ('0', '1', '2')"), ask.notes) == ([(2,)], "")
    assert ask(f"select m // 2 from (select max({path}) as m from t)") == [(62,)]


def test_seconds_are_divided_into_minutes(topics):
    ask = topics(t=[{"time": "1970-01-01T00:01:40Z"}])
    assert ask("select extract(epoch from time::timestamptz)::int // 60 * 60 from t") == [(60,)]
