"""Subtotals give the plain query's rows, over a table of DuckDB's own and without a node."""

from __future__ import annotations

import random
import re

import duckdb
import pytest

from zbroker.client.periods import ALWAYS, Period
from zbroker.data.views import subtotal_sql, subtotals
from zbroker.data.views.cache import Cache
from zbroker.data.views.split_check import is_close
from zbroker.data.views.subtotals import TooMany, subtotals_for

START = 1_780_272_000_000
MERGED = [
    "select _key, count(*), sum(n), avg(x), min(word), max(_timestamp)::varchar from t group by all",
    "select count(*), count(x), count_if(n > 5), sum(n) filter (n > 100) from t",
    "select max(n), min(n) from t group by all",
    "select _key from t group by _key",
    "select n % 3 as n, count(*) from t group by 1 having count(*) > 2 order by sum(x), 1 limit 2",
    "select n % 3 as n, count(*) from t group by n",
    "select 2 * n as twice, sum(twice) as s, s + 1 as more from t where twice > 4 group by twice",
    "select upper(_key) || '!', word.upper(), sum(n) / count(*) from t group by upper(_key), word",
    "select r._key, r.air.room, stddev(r.air.c), corr(x, n) from t r group by all",
    "select t._key, _timestamp::date as day, sum(x::decimal(9, 2)), bool_or(x > 2) from t group by all",
    "select count(*) from t group by _key",
    "select distinct count(*) > 3 from t group by _key",
    "select _key, sum(sum(n)) over (order by _key), rank() over (order by count(*)) from t group by _key",
    "select _key, max(_timestamp) < now() - interval 1 minute as silent from t group by all",
    "select _key, arg_max(x, (_timestamp, _offset, _partition)), min_by(n, (x, n)) from t group by all",
    "select _key, last(x order by _timestamp, _offset, _partition), first(n order by x desc, n) from t group by all",
    "select first(x order by x nulls first), last(x order by x), last(n order by n) filter (n < 4) from t",
    "select k, sum(e) from (select _key as k, _timestamp, unnest([n, 1]) as e from t where n > 1) group by all",
    "select u.k, max(m) from (select *, _key as k, n + 1 as m from (from t)) u group by 1",
    "select k, sum(n) from (select *, k || '!' as loud from t as u(k, time)) group by k",
    "select a, sum(c) from (select _key, t._timestamp as time, n from t) u(a, b, c) group by a",
    "select count(*), max(s) from (select _key, sum(n) as s from t group by all)",
    "with sums as (select _key, sum(n) as s from t group by all) from sums a join sums b on a.s < b.s",
    "select _key, [one + n for one in [1, 2]], max(list_sum([one * n for one in [1, 2]])) from t group by _key, n",
]
PLAIN = [
    "from t",
    "select _key, count(distinct n) from t group by all",
    "select _key, median(n) from t group by all",
    "select _key, geomean(n + 1) from t group by all",
    "select _key, max(n, 2) from t group by all",
    "select _key, last(n) from t group by all",
    "select _key, list(n order by n) from t group by all",
    "select _key, n.sum() from t group by all",
    "select _key, count(*) from t group by rollup (_key)",
    "select _key, count(*) from t where _timestamp > now() - interval 1 hour group by all",
    "select _key, count(*) filter (_timestamp::date = current_date) from t group by all",
    "select now() - _timestamp > interval 1 hour, count(*) from t group by all",
    "select now() as present, count(*) from t where _timestamp < present",
    "select count(*) from (from t where _timestamp < now())",
    "select count(*) from t where random() < 0.5",
    "select count(*) from t using sample 5",
    "select count(*) from t tablesample 5",
    "select count(*) from (from t limit 5)",
    "select count(*) from (select distinct _key from t)",
    "select sum(step) from (select n - lag(n) over (order by _offset) as step from t)",
    "select count(*) from t where n > (select avg(n) from t)",
    "select count(*) from t a join t b using (n)",
    "select count(*) from (from t union all select * from t)",
    "with t as (select * from t limit 2) select count(*) from t",
    "select unnest([1, 2]), count(*) from t group by _key",
    "select max(columns('^[nx]$')) from t",
    "select t, count(*) from t group by all",
    "pivot t on _key in ('a') using sum(n) group by word",
]


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZBROKER_STATE_DIR", str(tmp_path_factory.mktemp("state")))
        found = Cache(None)
    yield found
    found.close()


class Table:
    """The table `t`, and the subtotals of a query.

    Attributes:
        read: how many records the last refresh has read.
    """

    def __init__(self, cache, sql, *, is_moving=False):
        self.connection = cache.connect()
        self.connection.execute("""
            create table records (
                _key varchar, _timestamp timestamptz, _partition int, _offset bigint, n bigint, x double, word varchar,
                air struct(room varchar, c double))""")
        self.sql = sql
        self.ends = {0: 0}
        self.rewritten = []
        self.newest = self.read = 0
        self._limit(ALWAYS)
        bound = self.connection.sql(sql)
        self.subtotals = subtotals_for(self.connection, sql, bound, is_moving=is_moving)

    def add(self, chance, times, partitions=1):
        rows = []
        for time in times:
            partition = chance.randrange(partitions)
            offset = self.ends.get(partition, 0)
            self.ends[partition] = offset + 1
            self.newest = max(self.newest, time)
            key, word = chance.choice(["'a'", "'A'", "'b'", "null"]), chance.choice(["'on'", "'off'", "null"])
            x = chance.choice(["null", chance.randrange(20) / 4])
            place = f"make_timestamptz({time * 1000}), {partition}, {offset}"
            rows.append(f"({key}, {place}, {chance.randrange(9)}, {x}, {word}, ({word}, {x}))")
        self.connection.execute(f"insert into records values {', '.join(rows)}")

    def delete(self, period):
        self.connection.execute(f"delete from records where {self._condition(period)}")
        self.rewritten.append(period)

    def refresh(self, period=ALWAYS):
        """Checks that the subtotals give the plain query's rows."""
        self.read = 0
        self.subtotals.update(period, self.ends, self.rewritten, self.newest, self._limit)
        self.rewritten = []
        found = self._rows(self.subtotals.result)
        self._limit(period)
        assert is_close(found, self._rows(self.connection.sql(self.sql)))

    def _rows(self, result):
        rows = result.project("columns(*)").fetchall()
        return [
            list(row) for row in sorted(rows, key=lambda row: [f"{v:.6f}" if type(v) is float else str(v) for v in row])
        ]

    def _condition(self, period):
        return f"epoch_ms(_timestamp) >= ({period.since}) and epoch_ms(_timestamp) < {period.until}"

    def _limit(self, period, offsets=None):
        places = [
            f"_partition = {at} and _offset >= {one.start} and _offset < {one.stop}"
            for at, one in (offsets or {}).items()
        ]
        condition = f"{self._condition(period)} and ({' or '.join(places) or 'true'})"
        self.connection.execute(f"create or replace view t as from records where {condition}")
        if offsets:
            self.read += len(self.connection.sql("from t"))


def change_at_random(table, seed, *, is_moving):
    chance = random.Random(seed)
    now = START
    for _ in range(8):
        now += chance.choice([0, 1, 7, 300, 5000, -20])
        period = Period(now - 4000, now + 1000) if is_moving else ALWAYS
        table.refresh(period)
        if chance.random() < 0.8:
            table.add(chance, [now + chance.randrange(-4500, 1500) for _ in range(chance.randint(1, 30))], 2)
        if chance.random() < 0.2:
            table.delete(Period(0, now - chance.randrange(3000, 5000)))


@pytest.mark.parametrize("is_moving", [False, True])
@pytest.mark.parametrize("sql", MERGED, ids=range(len(MERGED)))
def test_subtotals_give_the_plain_rows(cache, sql, is_moving):
    change_at_random(Table(cache, sql, is_moving=is_moving), sql, is_moving=is_moving)


@pytest.mark.parametrize("seed", range(10))
def test_each_record_counts_once_while_the_start_moves(cache, seed):
    table = Table(cache, "select _partition, _offset, count(*) from t group by all", is_moving=True)
    change_at_random(table, seed, is_moving=True)


@pytest.mark.parametrize("name", sorted(subtotal_sql.MERGEABLE))
def test_each_aggregate_gives_the_plain_value(cache, name):
    arguments = {"bool_": "x > 1", "count_star": "", "count_?if": "x > 1", "covar|corr|regr": "x, n"}
    arguments |= {"arg|..._by": "x, n", "bit_": "n", "": "x"}
    chosen = next(text for start, text in arguments.items() if re.match(start, name))
    table = Table(cache, f"select {name}({chosen}) from t")
    chance = random.Random(0)
    for _ in range(3):
        table.refresh()
        table.add(chance, [START] * 12)
    table.refresh()


@pytest.mark.parametrize("sql", PLAIN, ids=range(len(PLAIN)))
def test_doubtful_sql_gets_no_subtotals(cache, sql):
    assert Table(cache, sql).subtotals is None


@pytest.mark.parametrize(
    "source",
    [
        "select n, now_ as _timestamp from (select n, timestamptz '2026-01-01' as now_ from t)",
        "select * replace (_timestamp + interval 1 day as _timestamp) from t",
        "select n from t",
        "select n, one._timestamp from (select n, {'_timestamp': timestamptz '2026-01-01'} as one from t)",
        "select timestamptz '2026-01-01' as _timestamp, * from t",
    ],
)
def test_a_moving_start_needs_the_records_own_timestamps(cache, source):
    assert Table(cache, f"select sum(n) from ({source})").subtotals is not None
    assert Table(cache, f"select sum(n) from ({source})", is_moving=True).subtotals is None


def test_the_first_of_equal_values_stays_the_first_while_the_start_moves(cache):
    table = Table(cache, "select _key, arg_max(_offset, n), arg_min(_offset, n) from t group by all", is_moving=True)
    chance = random.Random(0)
    for now in range(START, START + 2000, 100):
        table.add(chance, range(now, now + 100, 2))
        table.refresh(Period(now - 700, now + 1000))


def test_a_refresh_reads_the_new_records_and_few_of_those_at_the_start(cache):
    table = Table(cache, "select count(*) from t", is_moving=True)
    chance = random.Random(0)
    table.add(chance, range(START - 2_000_000, START, 1000))
    reads = []
    for now in range(START, START + 32_000, 1000):
        table.add(chance, [now])
        table.delete(Period(0, now - 2_000_000))  # a retention that is as long as `--from`
        table.refresh(Period(now - 2_000_000, now + 10**9))
        reads.append(table.read)
    assert reads[0] == 2001
    assert sum(reads[1:]) < 200
    assert len(table.connection.sql(f"from {subtotal_sql.TABLE}")) < 25


def test_subtotals_begin_again_after_an_error(cache, monkeypatch):
    table = Table(cache, "select _offset, count(*) from t group by all")
    table.add(random.Random(0), [START] * 5)
    with monkeypatch.context() as patch:
        patch.setattr(subtotals, "SUBTOTALS_MAX", 4)
        with pytest.raises(TooMany):
            table.refresh()
    table.refresh()


def test_the_lists_have_duckdbs_volatile_and_unnesting_functions():
    functions = duckdb.sql("select distinct function_name, stability, macro_definition from duckdb_functions()")
    found = functions.filter("stability = 'VOLATILE'").project("function_name").fetchall()
    harmless = {"error", "setseed", "sleep_ms", "write_log", "stats", "vector_type", "nextval", "currval", "setval"}
    assert {name for (name,) in found} - harmless == subtotal_sql.VOLATILE
    macros = functions.filter("macro_definition ilike 'unnest(%'").project("function_name").fetchall()
    assert {name for (name,) in macros} | {"unnest", "unlist"} == subtotal_sql.UNNESTING
