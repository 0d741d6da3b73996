"""Periods are computed and written together, with the rows that each would have alone."""

from __future__ import annotations

import itertools
import time
from types import SimpleNamespace
from unittest import mock

import duckdb
import pytest
from support.views import TODAY

from zbroker.data.queries.sent_values.syntax import Syntax
from zbroker.data.views import output, result, view
from zbroker.data.views.column_sources import find_column_source
from zbroker.shared.topics import DAY, HOUR

FIRST = TODAY - 30 * DAY
HOURLY = "select _key as k, date_trunc('hour', _timestamp) as hour, {} as n from T group by all"


@pytest.fixture(autouse=True)
def _no_hurry(monkeypatch):
    monkeypatch.setattr(view, "SLICE_S", 3600)


def load(site, hours, value=lambda hour: hour):
    site.create(retention="forever")
    for hour in range(hours - 1):
        site.producer.send(site.t, f'{{"n": {value(hour)}}}', "ab"[hour % 2], timestamp=FIRST + hour * HOUR)
    site.send({"n": 1}, at=FIRST + (hours - 1) * HOUR)


def counted(monkeypatch, owner, name):
    calls = mock.create_autospec(getattr(owner, name), side_effect=getattr(owner, name))
    monkeypatch.setattr(owner, name, calls)
    return calls


@pytest.mark.parametrize("value", [lambda hour: hour, lambda hour: hour if hour % 2 else '"7"'], ids=["plain", "mixed"])
def test_many_hours_take_a_few_runs(site, monkeypatch, value):
    load(site, 100, value)
    runs, sql = counted(monkeypatch, result, "store"), HOURLY.format("avg(n)")
    site.refresh(sql, each="hour")
    assert site.rows() == site.query(sql)
    site.admin.erase_records(site.t, keys=["b"])
    site.refresh(sql, each="hour")
    assert site.rows() == site.query(sql)
    assert runs.call_count < 20


def test_slow_writes_do_not_leave_single_periods(site, monkeypatch):
    load(site, 21)
    clock = SimpleNamespace(monotonic=itertools.count(0, 10_000).__next__, thread_time=time.thread_time)
    monkeypatch.setattr(view, "time", clock)
    writes = counted(monkeypatch, output.Output, "write")
    site.refresh(HOURLY.format("avg(n)"), each="hour")
    assert (len(site.rows()), writes.call_count) == (21, 3)


def test_periods_that_could_affect_each_other_run_alone_and_are_written_together(site, monkeypatch):
    load(site, 21)
    sql = "select _timestamp as time, n - lag(n) over (order by _timestamp) as step from T"
    site.send({"n": 0}, at=FIRST - 5 * HOUR)  # beyond the margin of the next record
    writes = counted(monkeypatch, output.Output, "write")
    site.refresh(sql, each="hour", margin=HOUR)
    assert [row["step"] for row in site.rows()][:3] == [None, None, 1]
    assert writes.call_count < 8


def test_a_row_outside_its_period_is_left_out_among_many_periods(site):
    load(site, 21)
    stray = f"if(epoch_ms(_timestamp) = {FIRST + 6 * HOUR}, _timestamp + interval 61 minute, _timestamp)"
    assert "left out" in site.refresh(f"select {stray} as time, n from T", each="hour")
    assert sorted(row["n"] for row in site.rows()) == sorted([1, *range(6), *range(7, 20)])


def test_a_failing_period_holds_up_none_of_those_beside_it(site):
    load(site, 1)
    running = site.start(HOURLY.format("sum(if(n = 13, error('unlucky'), n))"), each="hour")
    running.settle()
    for hour in range(1, 21):
        site.send({"n": hour}, at=FIRST + hour * HOUR)
    running.until(lambda: len(site.rows()) == 20)
    assert "13:00: " in running.trouble(site.v).cause


@pytest.mark.parametrize(
    ("sql", "origin"),
    [
        ("select _key as k, sum(n) from t group by all having sum(n) > 1 order by 2", "_key"),
        ("select distinct t._key as k from t left join u using (_key) where n in (from v)", "_key"),
        ("select _key as k, sum(sum(n)) over (partition by _key order by d) from t group by k, d", "_key"),
        ("with s as (select *, lag(n) over (partition by _key) from t) select _key as k from s", "_key"),
        ("select _key as k, lag(n) over w from t window w as (partition by _key)", "_key"),
        ("select a::date as k from (select _timestamp as a from t)", "CAST(_timestamp AS date)"),
        ("select site as k from (select *, _key as site from t)", "site"),
        ("select _key as k from (select * replace (site as _key) from t)", None),
        ("select _key as k from (from t) s(site, _key)", None),
        ("with s(site, _key) as (from t) select _key as k from s", None),
        ("select body._key as k from t", None),
        ("select u._key as k from t join u on true", None),
        ("select _key as k from t full join u using (_key)", None),
        ("select _key as k from t positional join u", None),
        ("select max(_key) as k from t", None),
        ("select _key || site as k from t", None),
        ("select _key as k, sum(n) from t group by rollup (k)", None),
        ("select _key as k, sum(n) / sum(sum(n)) over () from t group by all", None),
        ("select _key as k, sum(n) over (partition by k) from t", None),
        ("select _key as k, sum(sum(n)) over (partition by k) from t group by k, _key", None),
        ("select _key as k, n - (select avg(n) from t) from t", None),
        ("select _key as k, n - (select avg(n) from query_table('t')) from t", None),
        ("select _key as k, _key as j, sum(sum(n)) over (partition by k) from t group by k, j", None),
        ("select _key as k, n from t, histogram(t, n)", None),
        ("select if(#1, _key, '') as k from t", None),
        ("select unnest([_key]) as k from t", None),
        ("select _key as k, x from t, unnest(xs) one(x)", "_key"),
        ("with s as (from t) select s._key as k from s, s other", None),
        ("select _key as k from t order by n limit 3", None),
        ("select distinct on (site) _key as k from t", None),
        ("select _key as k from t using sample 3", None),
        ("select _key as k from t union all select 'a'", None),
    ],
)
def test_a_column_has_an_origin_only_if_no_row_mixes_its_values(sql, origin):
    with duckdb.connect() as connection:
        syntax = Syntax(connection)
        found = find_column_source(syntax.parse(sql), "k")
        assert (found and syntax.text(found.expression)) == origin
