"""A look at a few rows converts only a few records, and has the rows of a query that reads all."""

from __future__ import annotations

import json
from datetime import timedelta

import pytest
from data.columns.test_queries import START, ask, moment
from support.bridges import fill
from support.rows import send_all, version
from support.state_folder import StateFolder

from zbroker.data.queries import few_rows, session
from zbroker.formats.times import now_ms


@pytest.fixture
def state(tmp_path, monkeypatch):
    monkeypatch.setattr(few_rows, "FEW_RECORDS", 10)
    return StateFolder(tmp_path / "state", monkeypatch, records=1000)


@pytest.fixture(scope="module")
def readings(shared_node):
    """400 records in each of two partitions. The newest is not the last, and the last has a wrong clock."""
    shared_node.admin.create_topic("readings", 2, retention="forever")
    for first in range(0, 800, 20):
        numbers = range(first, first + 20)
        times = [{770: START + 10**6, 799: START - 10**6}.get(n, START + 1000 * n) for n in numbers]
        values = [json.dumps({"n": n} | ({"rare": True} if n == 401 else {})) for n in numbers]
        fill(shared_node.servers, "readings", values, timestamps=times, partition=first // 20 % 2)
    return shared_node.servers


def without_windows(monkeypatch, servers, sql, **options):
    with monkeypatch.context() as patch:
        patch.setattr(session, "find_look", lambda *_, **__: None)
        return ask(servers, sql, **options).fetchall()


@pytest.mark.parametrize(
    ("sql", "converted_max"),
    [
        ("select n from readings limit 5", 10),
        ("select n + 1, upper(_key) from readings limit 2 offset 3", 10),
        ("select n from readings where n % 50 = 0 limit 3", 310),
        ("select n from readings order by _timestamp desc limit 5", 80),
        ("select n from readings r order by r._timestamp limit 5", 800),
        ("select n from readings order by _offset desc, n limit 5", 20),
    ],
)
def test_a_few_rows_need_a_few_records(state, readings, monkeypatch, sql, converted_max):
    rows = ask(readings, sql).fetchall()
    assert state.converted <= converted_max
    assert rows == without_windows(monkeypatch, readings, sql)


@pytest.mark.parametrize(
    "sql",
    [
        "select n from readings where n > 797 limit 5",
        "select n, rare from readings limit 5",
        "select count(*) from readings limit 1",
        "select geomean(n + 1)::integer from readings limit 1",
        "select n, count(*) over () from readings limit 1",
        "select n, (select max(n) from readings) from readings limit 1",
        "select distinct n // 400 as half from readings order by half limit 2",
        "select n, -n as _offset from readings order by _offset desc limit 2",
        "select n from readings order by n desc limit 2",
        "select n from readings limit 1%",
    ],
)
def test_other_queries_see_all_records(state, readings, monkeypatch, sql):
    assert ask(readings, sql).fetchall() == without_windows(monkeypatch, readings, sql)


def test_a_star_needs_a_few_records_too(state, readings):
    assert [row[4] for row in ask(readings, "from readings limit 3").fetchall()] == [0, 1, 2]
    assert [row[4] for row in ask(readings, "from readings limit 3", start=moment(400)).fetchall()] == [400, 401, 402]
    assert state.converted == 20


def test_a_star_of_the_last_minutes_reads_only_those(state, servers, topic):
    now = now_ms()
    for ago in (timedelta(days=1), timedelta(minutes=1)):
        fill(servers, topic, [b'{"n": 1}'] * 50, timestamps=[now - ago // timedelta(milliseconds=1)] * 50)
    result = ask(servers, f"select * from {topic} where _timestamp > now() - interval 10 minutes")
    assert (len(result.fetchall()), state.converted) == (50, 50)


def test_the_archives_rows_are_in_their_place(state, archive, topic):
    archive.record(0, 30, timestamps=[START + n for n in range(30)])
    archive.catch_up()
    archive.record(30, 70, timestamps=[START + n for n in range(30, 70)])
    assert archive.query("select n from T limit 2") == [(0,), (1,)]
    for column in ("_timestamp", "_offset"):
        assert archive.query(f"select n from T where n < 2 or n = 40 order by {column} desc limit 2") == [(40,), (1,)]


def test_a_later_version_replaces_one_of_the_first_rows(state, servers, topic):
    send_all(servers, topic, *(version(f"k{n}", n, hour=1) for n in range(30)), version("k0", 99, hour=1))
    assert ask(servers, f"select n from {topic} limit 1").fetchall() == [(1,)]


def test_an_order_by_a_selected_member_sees_all_records(state, servers, topic):
    fill(servers, topic, [json.dumps({"source": {"_offset": -n}}) for n in range(30)])
    assert ask(servers, f"select source._offset from {topic} order by _offset desc limit 1").fetchall() == [(0,)]
