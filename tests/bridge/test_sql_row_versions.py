"""A new table keeps the newest version of each window's result, and any other table keeps its mode."""

from __future__ import annotations

import re

import pytest
from support.bridges import fill, query
from support.rows import send_result

from zbroker.bridge.sql import table
from zbroker.client.producer.partitioner import partition_of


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
