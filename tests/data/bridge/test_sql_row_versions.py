"""A new table keeps the newest version of each window's result, and any other table keeps its mode."""

from __future__ import annotations

import re

import pytest
from support.bridges import fill, query
from support.rows import HOUR, START, replacing, send_result

import zbroker
from zbroker.client.producer.partitioner import partition_of
from zbroker.data.bridge.sql import table
from zbroker.streams import App, count, session


@pytest.fixture
def send(servers, topic):
    return lambda hour, value, **options: send_result(servers, topic, hour, value, **options)


def numbers(url, topic):
    return [n for (n,) in query(url, f"select n from {topic} order by n")]


def test_a_correction_updates_its_row_and_leaves_the_owners_columns(topic, url, load, send):
    send(0, {"n": 1, "note": "partial"})
    send(1, {"n": 2})
    send(1, {"n": 3})
    send(2, {"n": 9})
    assert load()[0] == 0
    query(url, f"alter table {topic} add column checked text")
    query(url, f"update {topic} set checked = 'yes'")
    send(0, {"n": 4})
    send(1, {"n": 5, "later": True})
    send(2, None)
    status, said = load()
    assert (status, "warning" in said, "further row" in said) == (0, False, False)
    assert query(url, f"select n, note, checked from {topic} order by n") == [(4, None, "yes"), (5, None, "yes")]


def test_a_new_table_gets_the_column_only_at_the_first_result(servers, topic, url, load, send):
    fill(servers, topic, [b'{"n": 0}'] * 2)
    assert load()[0] == 0
    assert len(query(url, f"select * from {topic}")[0]) == 5
    send(0, {"n": 1})
    fill(servers, topic, [b'{"n": 0}'])
    send(0, {"n": 2})
    assert load()[0] == 0
    assert numbers(url, topic) == [0, 0, 0, 2]


@pytest.mark.parametrize("creator", ["owner", "older bridge"])
def test_an_existing_table_keeps_its_mode_until_the_advice_is_followed(
    creator, servers, topic, url, load, send, monkeypatch
):
    if creator == "owner":
        query(url, f"create table {topic} (n integer)")
    fill(servers, topic, [b'{"n": 0}'])
    with monkeypatch.context() as older:
        older.setattr(table, "TIME_INDEX", "zbroker_time")
        assert "further row" not in load()[1]
    send(0, {"n": 1})
    send(0, {"n": 2, "later": 1})
    [advice] = re.findall(r"further row.*`(.*)`", load()[1])
    assert numbers(url, topic) == [0, 1, 2]
    for statement in advice.split("; "):
        query(url, statement)
    send(1, {"n": 3})
    send(1, {"n": 4})
    assert "further row" not in load()[1]
    assert numbers(url, topic) == [0, 1, 2, 4]


def test_upsert_decides_what_a_row_is(topic, url, load, send):
    send(0, {"n": 1})
    send(1, {"n": 2})
    assert "further row" not in load("--upsert")[1]
    assert [row[4:] for row in query(url, f"select * from {topic}")] == [(2,)]


@pytest.mark.parametrize("is_read_first", [True, False])
def test_the_version_in_the_keys_present_partition_wins(is_read_first, admin, topic, url, load, send):
    admin.alter_topic(topic, partitions=3)
    key = next(key for key in "abcdefgh" if partition_of(key.encode(), 3) == 0)
    versions = [(2, 0), (1, 1)] if is_read_first else [(1, 1), (2, 0)]
    for n, partition in versions:
        send(0, {"n": n}, key=key, partition=partition)
        status, said = load()
        assert (status, "warning" in said) == (0, False)
    assert numbers(url, topic) == [2]


both_modes = pytest.mark.parametrize("mode", [(), ("--upsert", "_key,n")], ids=["by id", "upsert"])


@both_modes
def test_a_record_removes_only_the_rows_that_it_names(mode, topic, url, load, send):
    send(9, None, headers=replacing(9))
    for hour in range(4):
        send(hour, {"n": hour}, headers=replacing())
    send(0, {"n": 100}, key="bus", headers=replacing())
    assert load(*mode)[0] == 0
    send(4, {"n": 4}, headers=replacing(0, 1, 77))
    send(5, {"n": 5}, headers=replacing(4))
    send(2, None, headers=replacing(2))
    status, said = load(*mode)
    assert (status, "warning" in said, numbers(url, topic)) == (0, False, [3, 5, 100])
    send(2, {"n": 2}, headers=replacing())
    send(3, {"n": "gone"}, headers=replacing(3))
    assert load(*mode)[0] == 0
    assert numbers(url, topic) == [2, 5, 100]
    query(url, f"drop table {topic}")
    query(url, f"delete from zbroker_positions where table_name = '{topic}'")
    assert load(*mode)[0] == 0
    assert numbers(url, topic) == [2, 5, 100]


@pytest.mark.parametrize("mode", [(), ("--upsert", "_key,start")], ids=["by id", "upsert"])
def test_an_apps_merged_sessions_are_one_row_in_a_table_and_a_query(mode, servers, admin, topic, url, load, tmp_path):
    clicks = admin.create_topic(f"{topic}.clicks").name
    app = App(topic, servers, state_dir=tmp_path)
    app.stream(clicks).window(session("2h")).aggregate(n=count()).to(topic)
    for hours, expected in ([0, 2, 9], [1, 1, 1]), ([1], [1, 3]):
        with zbroker.Producer(servers) as producer:
            for hour in hours:
                producer.send(clicks, "{}", key="ann", timestamp=START + hour * HOUR)
        app.run(until_end=True)
        assert load(*mode)[0] == 0
        assert numbers(url, topic) == expected
    assert zbroker.query(f"select n from {topic} order by n", servers=servers).fetchall() == [(1,), (3,)]


def test_a_successor_with_the_same_upsert_key_keeps_the_owners_columns(topic, url, load, send):
    query(url, f"create table {topic} (start integer primary key, n integer, checked text)")
    send(0, {"start": 0, "n": 1}, headers=replacing())
    send(1, {"start": 1, "n": 2}, headers=replacing())
    assert load("--upsert", "start")[0] == 0
    query(url, f"update {topic} set checked = 'yes'")
    send(2, {"start": 0, "n": 4}, headers=replacing(0, 1))
    assert load("--upsert", "start")[0] == 0
    assert query(url, f"select n, checked from {topic}") == [(4, "yes")]


@both_modes
def test_a_refused_record_removes_nothing_until_its_retry_and_is_not_revived(mode, admin, topic, url, load, send):
    options = (*mode, "--errors-to", admin.create_topic(f"{topic}.errors").name)
    send(0, {"n": 0, "seat": 0}, headers=replacing())
    send(7, {"n": 7, "seat": 7}, headers=replacing())
    assert load(*options)[0] == 0
    query(url, f"create unique index {topic}_seats on {topic} (seat)")
    send(1, {"n": 1, "seat": 7}, headers=replacing(0))
    assert load(*options)[0] == 0
    assert numbers(url, topic) == [0, 7]
    send(2, {"n": 2}, headers=replacing(1))
    assert load(*options)[0] == 0
    query(url, f"drop index {topic}_seats")
    assert load(*options, "--retry")[0] == 0
    assert numbers(url, topic) == [2, 7]


@both_modes
def test_a_row_is_removed_from_another_partition_in_any_order_of_reading(mode, admin, topic, url, load, send):
    admin.alter_topic(topic, partitions=2)
    for partition in (0, 1):
        send(5 + partition, {"n": 5 + partition}, partition=partition, headers=replacing())
    for partition in (0, 1):
        send(partition, {"n": partition}, partition=partition, headers=replacing(6 - partition))
    assert load(*mode)[0] == 0
    assert numbers(url, topic) == [0, 1]


def test_without_the_rights_for_the_list_rows_are_removed_by_id_with_a_warning(topic, postgres, run, send):
    query(postgres.url, f"create user {topic} password 's3cret'; create schema authorization {topic}")
    columns = "table_name text, topic text, row_id text, _key text, is_present boolean"
    places = "_partition bigint, _offset bigint, _arrival bigint, _timestamp bigint"
    query(postgres.url, f"create table {topic}.zbroker_row_versions ({columns}, {places})")
    url = postgres.url.replace("ada", topic) + f"?options=-csearch_path%3D{topic}"
    send(0, {"n": 0}, headers=replacing())
    send(1, {"n": 1}, headers=replacing(0))
    status, said = run(f"topic:{topic}", f"sql:{url}", "--table", "t", "--group", topic, "--until-end")
    assert (status, numbers(url, "t")) == (0, [1])
    [advice] = re.findall(r"longer session.*`(.*)`", said)
    query(url, advice)
