"""`where` on `_timestamp` limits what a query reads from the log, and changes no answer."""

from __future__ import annotations

import json
import random
import re
from datetime import UTC, datetime, timedelta

import pytest
from support.patience import PATIENCE
from support.rows import HOUR, START, replacing, send_all, send_result, update, version

import zbroker
from zbroker import InvalidRequest
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.periods import ALWAYS
from zbroker.data.queries import topic_table
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.session import QuerySession
from zbroker.data.queries.topic_table import Selection
from zbroker.formats.times import now_ms


def time(hour):
    return datetime.fromtimestamp((START + hour * HOUR) / 1000, UTC)


def hours(first, end, table=""):
    return f"{table}_timestamp >= '{time(first)}' and {table}_timestamp < '{time(end)}'"


class Topics:
    """The topics T and U. `read` is how many records the last query has got from the log."""

    def __init__(self, servers, admin, name, monkeypatch):
        self.servers, self.admin, self.t, self.u = servers, admin, name, f"{name}u"
        self.read = 0
        self._monkeypatch = monkeypatch
        add = topic_table.add_stored_fields

        def count(table):
            groups = [group for cut in table.cuts for group in cut.part.read(["_timestamp"])]
            times = [time for group in groups for time in group["_timestamp"].cast("int64").to_pylist()]
            self.read += sum(time in table.period for time in times)
            return add(table)

        monkeypatch.setattr(topic_table, "add_stored_fields", count)

    def named(self, text):
        return re.sub(r"\b[TU]\b", lambda found: getattr(self, found[0].lower()), text)

    def create(self, topic="T", partitions=1, **settings):
        self.admin.create_topic(self.named(topic), partitions, retention="forever", **settings)

    def send(self, values, to="T", start=START):
        """Sends a batch for each hour and its value."""
        with zbroker.Producer(self.servers) as producer:
            for hour, value in values:
                key = str(value.get("k", "a"))
                timestamp = start + round(hour * HOUR)
                producer.send(self.named(to), json.dumps(value), key, timestamp=timestamp).result(PATIENCE)

    def answer(self, sql, parameters=None, *, zone="UTC", fetched_in=None, **selection):
        """Returns the columns, the rows and the notes, or the error. Without `fetched_in`, runs as the command does."""
        self.read = 0
        notes = []
        session = QuerySession(
            None, Selection(**selection), time_zone=zone, memory=None, note=notes.append, on_progress=lambda *_: None
        )
        try:
            with BatchClient(self.servers, PATIENCE) as client:
                result = session.run(client, self.named(sql), parameters, is_fetched_now=not fetched_in)
            if fetched_in:
                result.query("any", f"set TimeZone = '{fetched_in}'")
            return result.columns, result.types, sorted(result.fetchall(), key=repr), notes
        except InvalidRequest as error:
            return str(error)
        finally:
            session.close()

    def rows(self, *arguments, **options):
        """Returns the rows, or the error, after comparing the answer with that of a query without the limit."""
        with self._monkeypatch.context() as patch:
            patch.setattr(Scope, "find_log_period", lambda _self: ALWAYS)
            expected = self.answer(*arguments, **options)
        assert self.answer(*arguments, **options) == expected
        return expected if isinstance(expected, str) else expected[2]


@pytest.fixture
def topics(servers, admin, name, monkeypatch):
    return Topics(servers, admin, name, monkeypatch)


@pytest.fixture
def day(topics):
    """A record for each hour, and a late record of the 10th hour."""
    topics.create()
    topics.send([*((hour, {"n": hour}) for hour in range(24)), (10.5, {"n": 100})])
    return topics


def test_only_the_period_is_read(day):
    for sql, parameters in [
        (f"select sum(n) from T where {hours(9.5, 11.5)}", None),
        ("select sum(T.n) as total from T where _timestamp between ? and ? order by total", [time(10), time(11)]),
        (f"with d as (select n as m from T r where {hours(9.5, 11.5, 'r.')}) select sum(m) from d", None),
    ]:
        assert (day.rows(sql, parameters), day.read) == ([(121,)], 3), sql
        assert (day.answer(sql, parameters, fetched_in="Asia/Tokyo")[2], day.read) == ([(121,)], 3), sql


def test_where_and_the_options_limit_together(day):
    sql = f"select n from T where {hours(9.5, 20)}"
    assert (day.rows(sql, since=START, until=START + 11 * HOUR), day.read) == ([(10,), (100,)], 2)


@pytest.mark.parametrize(
    "where", [hours(12, 10), "_timestamp > '1960-01-01'", "_timestamp < '1960-01-01'", "_timestamp > '9999-01-01'"]
)
def test_a_period_may_be_empty_or_beyond_all_timestamps(day, where):
    assert day.rows(f"select count(*) from T where {where}") == [(25 * ("> '1960" in where),)]


def test_the_clock_sets_a_start_but_no_end(topics):
    topics.create()
    topics.send([(-3, {"n": 1}), (-0.5, {"n": 2})], start=now_ms())
    for start in ("now() - interval 1 hour", "ago(interval '1 hour')", "current_timestamp - ?"):
        sql = topics.named(f"select n from T where _timestamp between {start} and now()")
        parameters = [timedelta(hours=1)] if "?" in start else None
        topics.read = 0
        result = zbroker.query(sql, parameters, servers=topics.servers, archive="")
        assert (result.fetchall(), topics.read) == ([(2,)], 1), start
    topics.send([(1, {"n": 3})], start=now_ms())
    for fetched_in in (None, "UTC"):  # the record is in the answer if that is fetched an hour later
        assert topics.answer(sql, parameters, fetched_in=fetched_in)[2] == [(2,)]
        assert topics.read == 2


@pytest.mark.parametrize(
    "where", ["_timestamp::date = '2026-03-03'", "_timestamp >= '2026-03-03' and _timestamp < '2026-03-04'"]
)
def test_a_result_may_be_fetched_in_another_zone(topics, where):
    topics.create()
    topics.send((hour, {"n": hour}) for hour in (-100, -8, 1, 20, 100))
    sql = f"select n from T where {where}"
    assert (topics.rows(sql), topics.read) == ([(1,), (20,)], 2)
    assert (topics.rows(sql, fetched_in="Asia/Tokyo"), topics.read) == ([(-8,), (1,)], 3)


def test_a_local_time_may_occur_twice(topics):
    topics.create()
    first = int(datetime(2026, 10, 25, 0, 45, tzinfo=UTC).timestamp() * 1000)
    topics.send([(-5, {"n": 0}), (0, {"n": 1}), (1, {"n": 2})], start=first)
    sql = "select n from T where _timestamp::timestamp >= '2026-10-25 02:30'"
    assert (topics.rows(sql, zone="Europe/Berlin"), topics.read) == ([(1,), (2,)], 2)


@pytest.mark.parametrize(
    "sql",
    [
        "select rare from (select * exclude (_timestamp, _headers) from T where {})",
        "select to_json(T)->>'rare' from T where {}",
        "select columns('^ra') from T where {}",
        "select n, #6 from T where {}",
        "select n, rare from T where {}",
        "select coalesce(rare, 'none') as rare from T where {}",
        "select n as rare from T where {} and rare is null",
        "select air.wind, air.celsius from T where {}",
        "select later from T where {}",
        "select typo from T where {}",
        "select rare from U where exists (select 1 from T where {} and rare is null)",
        "select n from T natural join U where {}",
    ],
)
def test_columns_that_the_period_lacks_come_from_the_other_records(topics, monkeypatch, sql):
    monkeypatch.setattr(topic_table, "SAMPLE_RECORDS", 1)
    topics.create()
    topics.create("U")
    usual = {"n": 1, "air": {"celsius": 2}, "later": None}
    topics.send([(0, usual), (1, {"rare": "x", "air": {"wind": 3}, "later": "y"}), (5, usual), (9, usual)])
    topics.send([(0, {"rare": "u", "n": 1})], to="U")
    answer = topics.rows(sql.format(hours(5, 6, "T.")))
    assert isinstance(answer, str) == ("typo" in sql)


def test_a_period_of_stray_values_is_read_alone(topics):
    topics.create()
    topics.send([(0, {"n": 1.5}), (1, {"n": 2}), (2, {"n": 2}), (5, {"n": "n/a"}), (5, {"n": "n/a"}), (5, {"n": 4.5})])
    rows = topics.rows(f"select n, n * 2 from T where {hours(4, 6)}")
    assert (rows, topics.read) == ([("4.5", 9), ("n/a", None), ("n/a", None)], 3)


def test_only_the_periods_numbers_decide_whether_they_are_whole(topics):
    topics.create()
    topics.send([(0, {"n": 0.5}), (5, {"n": 1})])
    assert topics.answer(f"select n from T where {hours(4, 6)}")[1] == ["BIGINT"]


def test_a_record_of_another_time_still_removes_a_row(topics, servers):
    topics.create()
    send_result(servers, topics.t, 5, {"n": 1}, headers=replacing())
    send_result(servers, topics.t, 6, {"n": 2}, headers=replacing())
    send_result(servers, topics.t, 100, {"n": 3}, headers=replacing(5))
    assert topics.rows(f"select n from T where {hours(5, 7)}") == [(2,)]
    topics.create("U")
    send_all(servers, topics.u, update("a", 1, hour=5), update("b", 2, hour=5), version("a", 3, hour=100))
    assert topics.rows(f"select n from U where {hours(5, 7)}") == [(2,)]


def test_the_archive_and_the_log_share_a_period(day, archive):
    archive.catch_up()
    day.send([(10.7, {"n": 1000}), (30, {"n": 5})])
    day.read = 0
    assert (archive.query(f"select sum(n) from T where {hours(9.5, 11.5)}"), day.read) == ([(1121,)], 1)


QUERIES = [
    "select k, sum(n), count(*) from T where {t} group by all",
    "select T.n, U.m from T join U using (k) where {t}",
    "select n, m from T left join U on T.k = U.k where {t}",
    "select n, m from T left join U on T.k = U.k where {u}",
    "select n, epoch(U._timestamp) from T asof join U on T.k = U.k and T._timestamp >= U._timestamp where {t}",
    "select n, m from T join U using (k) where {t} and {u}",
    "select m from U where {u} and k in (select k from T)",
    "select n from T where {t} or n = 3",
    "select n from T where {t} union all select n from T",
    "select n from (select n, _timestamp, lag(n) over (order by _offset, _partition) from T) T where {t}",
]


@pytest.mark.parametrize(("seed", "kind"), [(0, "delete"), (1, "compact"), (2, "windows")])
@pytest.mark.usefixtures("harmed_files")
def test_the_answers_equal_those_without_the_limit(topics, servers, seed, kind):
    chance = random.Random(seed)
    topics.create(partitions=2)
    topics.create("U", partitions=2, cleanup="compact" if kind == "compact" else "delete")
    late = [chance.randrange(hour + 1) if chance.random() < 0.3 else hour for hour in range(30)]
    topics.send((hour, {"k": chance.randrange(4), "n": n}) for n, hour in enumerate(late))
    records = []
    for m, hour in enumerate(late):
        key = chance.randrange(4)
        headers = [("zbroker.row", f"{key}-{hour // 4}")] if kind == "windows" else []
        value = json.dumps({"k": key, "m": m})
        records.append({"value": value, "key": str(key), "headers": headers, "timestamp": START + hour // 4 * 4 * HOUR})
    send_all(servers, topics.u, *records)
    for sql in QUERIES:
        first = chance.randrange(20)
        end = first + chance.randrange(4, 12)
        rows = topics.rows(sql.format(t=hours(first, end, "T."), u=hours(first, end, "U.")))
        assert not isinstance(rows, str), sql
