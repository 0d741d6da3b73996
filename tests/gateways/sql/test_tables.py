"""The tables and columns that the catalog lists are those that queries get."""

import json
import os
import time
from datetime import date

import pytest

import zbroker
from zbroker import Producer
from zbroker.formats.row_versions import KEYS, REPLACES_HEADER, ROW_HEADER, TABLE_HEADER
from zbroker.formats.times import now_ms
from zbroker.formats.view_types import TYPES_HEADER
from zbroker.gateways.sql.database.catalog import THOROUGH_S
from zbroker.gateways.sql.database.topic_columns import STRETCH_BYTES, STRETCHES

OWN = ["_key", "_timestamp", "_partition", "_offset"]
DAY = 86_400_000
RECENT = "where _timestamp > now() - interval 1 hour"


def listed(db, topic):
    sql = "select column_name from information_schema.columns where table_name = %s order by ordinal_position"
    return [name for (name,) in db.execute(sql, [topic])]


def given(db, sql):
    return [column.name for column in db.execute(sql).description]


def listed_among_all(db, topic):
    sql = "select table_name, column_name from information_schema.columns order by ordinal_position"
    return [name for table, name in db.execute(sql) if table == topic]


def write_history(admin, producer, topic, **settings):
    """Only the oldest records have `old` and a plain value, and the newer ones have their fields in another order."""
    admin.create_topic(topic, retention="forever", **settings)
    values = [{"old": 1, "a": 1, "b": 2}, "on", *({"b": 3, "a": 4} for _ in range(300)), {"new": 5, "A": 6}]
    for number, value in enumerate(values):
        text = value if isinstance(value, str) else json.dumps(value)
        producer.send(topic, text, key=str(number), timestamp=now_ms() - (number < 200) * DAY)
        if number % 100 == 1:
            producer.flush()
    producer.flush()


@pytest.mark.parametrize("cleanup", ["delete", "compact"])
@pytest.mark.parametrize("first", ["catalog", "period", "newest"])
def test_a_star_has_the_catalogs_columns_whichever_comes_first(db, admin, producer, topic, first, cleanup):
    name = f"{topic}-history"
    write_history(admin, producer, name, cleanup=cleanup)
    ways = {
        "period": lambda: given(db, f'select * from "{name}" {RECENT}'),
        "newest": lambda: given(db, f'select t.* from "{name}" t order by _timestamp desc limit 1'),
        "catalog": lambda: listed(db, name),
        "all": lambda: given(db, f'with c as (select * from "{name}") select * from c'),
    }
    for way in (first, *ways):
        assert ways[way]() == [*OWN, "old", "a", "b", "_value", "new", "A"], way
    rows = db.execute(f'select * from "{name}" where _offset in (0, 1, 2) order by _offset').fetchall()
    assert [row[4:8] for row in rows] == [(1, 1, 2, None), (None, None, None, "on"), (None, 4, 3, None)]


def test_a_field_that_the_sample_misses_is_listed_once_a_query_has_met_it(db, servers, admin, topic):
    with Producer(servers) as producer:
        for number in range(4 * STRETCHES + 100):
            padding = os.urandom(STRETCH_BYTES // 2 if number < 4 * STRETCHES else 0).hex()
            producer.send(topic, json.dumps({"padding": padding} | ({"rare": 1} if number == 3 else {}))).result()
    assert listed(db, topic) == [*OWN, "padding"]
    assert given(db, f'select * from "{topic}" where _offset = 3') == listed(db, topic) == [*OWN, "padding", "rare"]


def test_a_question_about_one_table_takes_no_older_fields_from_the_list_of_all(db, admin, producer):
    write_history(admin, producer, "unnamed")
    admin.create_topic("named")
    assert listed(db, "named") == OWN
    sampled_until = time.monotonic() + THOROUGH_S
    assert "old" in listed_among_all(db, "unnamed") or time.monotonic() > sampled_until


def test_an_erased_field_is_not_listed(db, admin, producer):
    write_history(admin, producer, "erased")
    assert "old" in listed(db, "erased")
    admin.erase_records("erased", until=now_ms() - DAY // 2)
    assert "old" not in listed_among_all(db, "erased")
    assert listed(db, "erased") == given(db, "select * from erased") == [*OWN, "b", "a", "new", "A"]


def test_the_other_columns_can_be_named_and_a_query_keeps_them(db, servers, producer, topic):
    producer.send(topic, '{"v": 1}').result()
    table = f'"{topic}"'
    assert given(db, f"select *, _raw, _arrival from {table} where not _tombstone") == [*OWN, "v", "_raw", "_arrival"]
    assert given(db, f"select * exclude (_raw, _key) from {table}") == [*OWN[1:], "v"]
    assert db.execute(f"select _raw from (select * from {table})").fetchall() == [(b'{"v": 1}',)]
    assert list(db.execute(f"select to_json(t) from {table} t").fetchone()[0]) == [*OWN, "v"]
    assert "_raw" in zbroker.query(f"select * from {table}", servers=servers).columns


@pytest.mark.parametrize("name", ["zbroker.notify.1a2b", "zbroker.refused.db", "_streams.app.pipelines", "_mqtt"])
def test_zbrokers_own_topics_are_not_listed_and_answer_by_name(db, admin, producer, name):
    admin.create_topic(name)
    mine = admin.create_topic(f"_my{name}").name
    producer.send(name, '{"v": 1}').result()
    for sql in ("show tables", "select tablename from pg_tables", "select table_name from information_schema.columns"):
        assert {found for (found,) in db.execute(sql)} & {name, mine} == {mine}
    assert db.execute(f'select v from "{name}"').fetchall() == [(1,)]
    assert listed(db, name) == [*OWN, "v"]


def test_a_natural_join_compares_only_the_listed_columns(db, producer, topic):
    producer.send(topic, '{"v": 1}', key="k").result()
    assert db.execute(f'select v from "{topic}" a natural join "{topic}" b').fetchall() == [(1,)]


def test_a_views_own_time_is_its_first_time(db, admin, producer, topic):
    name = f"{topic}-view"
    admin.create_topic(name, cleanup="compact")
    types = '{"up":"INTERVAL","Day":"DATE","seen":"TIMESTAMP"}'
    row = {"up": "01:00:00", "Day": "2026-03-01", "seen": "2026-03-01 12:00:00"}
    headers = {ROW_HEADER: "a", REPLACES_HEADER: "", TABLE_HEADER: KEYS, TYPES_HEADER: types}
    producer.send(name, json.dumps(row), key="a", headers=headers).result()
    columns = ["_key", "Day", "_timestamp", "_partition", "_offset", "up", "seen"]
    assert given(db, f'select * from "{name}"') == listed(db, name) == columns
    assert db.execute(f'select #2 from "{name}"').fetchall() == [(date(2026, 3, 1),)]
    producer.send(name, None, key="a", headers=headers).result()
    assert db.execute(f'select * from "{name}"').fetchall() == []
    assert given(db, f'select * from "{name}"') == listed(db, name) == columns


def test_a_views_own_time_is_listed_first_beside_another_spelling(db, admin, producer, topic):
    name = f"{topic}-view"
    admin.create_topic(name, cleanup="compact")
    headers = {ROW_HEADER: "a", REPLACES_HEADER: "", TABLE_HEADER: KEYS, TYPES_HEADER: '{"Day":"DATE"}'}
    producer.send(name, '{"day": 5, "Day": "2026-03-01"}', key="a", headers=headers).result()
    assert listed(db, name)[:3] == ["_key", "Day", "_timestamp"]
    assert db.execute(f'select * from "{name}"').fetchone()[1] == date(2026, 3, 1)
