"""The sink `sql:`, on SQLite and on PostgreSQL."""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime

import pytest
import sqlalchemy as sa
from support.bridges import fill, query, row_count, stored
from support.patience import PATIENCE
from support.sql import as_json

from zbroker import TopicPartition
from zbroker.data.bridge.endpoint import Away, BridgeRun, PositionsMoved
from zbroker.data.bridge.settings import BridgeSettings, End
from zbroker.data.bridge.sql.sink import SqlSink
from zbroker.testing.nodes import wait_for


def test_fields_become_columns_and_values_stay_as_they_are(servers, topic, url, load):
    odd = 'a "b"; drop table x -- 100% (:c)'
    first = {"temp": 20, "id": 2**53 + 1, "ok": True, "tags": {"a": [1, "ä"]}, odd: "it's", "never": None}
    fill(servers, topic, as_json(first), [b"oven"], timestamp=1_700_000_000_123)
    status, said = load()
    assert (status, "s3cret" in said) == (0, False)
    fill(
        servers, topic, [b'\xef\xbb\xbf{"temp": 20.500000000000004, "tags": 7, "later": 0.25}', None], [b"\xff\0", None]
    )
    assert load()[1].endswith("2 messages, 0 dropped\n")
    assert query(
        url, f"select _key, _partition, _offset, cast(temp as float), id, ok, tags, later from {topic} order by _offset"
    ) == [
        ("oven", 0, 0, 20, 2**53 + 1, True, '{"a":[1,"ä"]}', None),
        (r"\xff\x00", 0, 1, 20.500000000000004, None, None, "7", 0.25),
        (None, 0, 2, None, None, None, None, None),
    ]
    with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
        columns = [one["name"] for one in sa.inspect(connection).get_columns(topic)]
    assert columns == ["_key", "_timestamp", "_partition", "_offset", "temp", "id", "ok", "tags", odd, "later"]
    _, time, *_, text, _ = query(url, f"select * from {topic} where _offset = 0")[0]
    assert text == "it's"
    assert time in (datetime(2023, 11, 14, 22, 13, 20, 123_000, UTC), "2023-11-14 22:13:20.123000")


def test_a_record_that_does_not_fit_stops_the_bridge_or_is_set_aside(servers, admin, topic, url, load):
    query(url, f"create table {topic} (n integer check (n < 100), note text default 'none', at timestamptz)")
    bad = [b'{"n":1.5}', b'{"n":"n/a"}', b"online", b"\xff", b'{"n":100}', b'"21.5"', b'{"":1}']
    fill(servers, topic, [b'{"n":1}', *bad, *as_json(*({"n": n} for n in range(2, 40)))])
    status, said = load()
    assert status == 1
    assert f"offset 1 of {topic}/0 does not fit table '{topic}': the field 'n' is 1.5" in said
    assert query(url, f"select n, note from {topic}") == [(1, "none")]

    admin.create_topic(errors := f"{topic}.errors")
    assert load("--errors-to", errors)[0] == 0
    assert query(url, f"select n from {topic} order by n") == [(n,) for n in range(1, 40)]
    aside = stored(servers, errors)
    assert [record.value for record in aside] == bad
    assert dict(aside[4].headers)["zbroker.offset"] == b"5"
    assert b"check constraint" in dict(aside[4].headers)["zbroker.error"].lower()


def test_a_table_of_ones_own_gets_values_in_its_types(servers, admin, topic, postgres, run):
    query(postgres.url, f"create table {topic} (doc jsonb, day date, at timestamp, code varchar(2))")
    good = [{"doc": "7", "day": "2026-01-02", "at": 60_000, "code": "ab"}, {"doc": {"a": 1}}]
    fill(servers, topic, as_json(*good, {"day": 7}, {"code": "abc"}, {"code": "\0"}))
    admin.create_topic(errors := f"{topic}.errors")
    url = f"sql:{postgres.url}?options=-ctimezone%3DAsia/Tokyo"
    assert run(f"topic:{topic}", url, "--table", topic, "--group", topic, "--until-end", "--errors-to", errors)[0] == 0
    assert query(postgres.url, f"select doc, cast(day as text), at, code from {topic} order by _offset") == [
        ("7", "2026-01-02", datetime(1970, 1, 1, 0, 1), "ab"),
        ({"a": 1}, None, None, None),
    ]
    assert [dict(record.headers)["zbroker.offset"] for record in stored(servers, errors)] == [b"2", b"3", b"4"]


def test_upsert_keeps_one_row_for_each_key(servers, topic, url, load):
    fill(servers, topic, as_json({"v": 1, "old": 1}, {"v": 2}, {"v": 3}, {"v": 4}), [b"a", b"b", b"c", b"c"])
    assert load("--upsert")[0] == 0
    fill(servers, topic, [b'{"v":5}', None, None, b'{"v":6}'], [b"a", b"b", b"d", b"d"])
    assert load("--upsert")[0] == 0
    assert query(url, f"select _key, v, old from {topic} order by _key") == [
        ("a", 5, None),
        ("c", 4, None),
        ("d", 6, None),
    ]
    fill(servers, topic, [b"{}"])
    assert "it has no key, which --upsert needs" in load("--upsert")[1]


def test_a_new_table_gets_all_records_whatever_the_group_has_read(servers, topic, url, load, run):
    fill(servers, topic, as_json({"v": 1}))
    assert load()[0] == 0
    assert run(f"topic:{topic}*", f"sql:{url}", "--table", f"{topic} 2", "--group", topic, "--until-end")[0] == 0
    assert query(url, f'select _topic, v from "{topic} 2"') == [(topic, 1)]


@pytest.mark.parametrize("upsert", [False, True])
def test_of_two_bridges_with_the_same_records_one_commits(upsert, servers, admin, topic, url):
    fill(servers, topic, as_json({"v": 0}, {"v": 1}), [b"a", b"b"])
    records, tp = stored(servers, topic), TopicPartition(topic, 0)
    settings = BridgeSettings(End("topic", topic), End("sql", url), group="g", table=topic, upsert=upsert)
    with contextlib.ExitStack() as stack:
        one, other = (
            stack.enter_context(contextlib.closing(SqlSink(BridgeRun(settings, print, print), admin))) for _ in "12"
        )
        for offset, start in enumerate(["earliest", 1]):
            assert one.starts([tp]) == other.starts([tp]) == {tp: start}
            assert one.write([records[offset]]) == 1
            with pytest.raises(PositionsMoved):
                other.write(records[offset:])
    assert query(url, f"select v from {topic} order by v") == [(0,), (1,)]


def test_a_running_bridge_follows_changes_of_the_database(servers, topic, url, bridge):
    sink = bridge(f"topic:{topic}", f"sql:{url}", "--table", topic, "--group", topic)
    fill(servers, topic, as_json({"v": 0}, {"v": 1}))
    wait_for(lambda: row_count(url, topic) == 2, PATIENCE)
    # As after a restore of the database from an older backup.
    query(url, f"delete from {topic}")
    query(url, f"update zbroker_positions set next_offset = 1 where table_name = '{topic}'")
    fill(servers, topic, as_json({"v": 2}))
    wait_for(lambda: row_count(url, topic) == 2, PATIENCE)
    assert query(url, f"select v from {topic} order by v") == [(1,), (2,)]
    query(url, f"drop table {topic}")
    fill(servers, topic, as_json({"v": 3}))
    wait_for(lambda: row_count(url, topic) == 4, PATIENCE)
    assert sink.stop() == 0
    assert query(url, f"select v from {topic} order by v") == [(0,), (1,), (2,), (3,)]


def test_a_transaction_of_a_frozen_bridge_does_not_hold_up_the_next(servers, admin, topic, postgres, run):
    fill(servers, topic, as_json({"v": 0}))
    settings = BridgeSettings(End("topic", topic), End("sql", postgres.url), timeout=1, group="g", table=topic)
    with contextlib.closing(SqlSink(BridgeRun(settings, print, print), admin)) as frozen:
        frozen.starts([TopicPartition(topic, 0)])
        outcomes = []

        @sa.event.listens_for(sa.Engine, "after_cursor_execute")
        def freeze(_connection, _cursor, statement, *_):
            if statement.startswith("INSERT INTO zbroker_positions") and not outcomes:
                outcomes.append("frozen")
                outcomes.append(
                    run(f"topic:{topic}", f"sql:{postgres.url}", "--table", topic, "--group", topic, "--until-end")[0]
                )

        try:
            with pytest.raises(Away):
                frozen.write(stored(servers, topic))
        finally:
            sa.event.remove(sa.Engine, "after_cursor_execute", freeze)
    assert outcomes == ["frozen", 0]
    assert row_count(postgres.url, topic) == 1


def test_a_database_that_can_never_be_used_ends_the_bridge(topic, postgres, run, tmp_path):
    for address, expected in [
        (postgres.url.replace("s3cret", "wr0ng"), "password authentication failed"),
        (postgres.url.replace("s3cret", "a@s3cret"), "write it as %40"),
        (f"{postgres.url}x", "does not exist"),
        (f"sqlite:///{tmp_path}/no/folder.db", "unable to open database file"),
        ("plant.db", "expected a URL such as sql:sqlite:///plant.db"),
        ("sqlite://", "expected a URL such as"),
        ("mysql+pymysql://ada:s3cret@127.0.0.1/x", "needs the driver pymysql"),
    ]:
        status, said = run(f"topic:{topic}", f"sql:{address}", "--table", "t", "--group", topic)
        assert (status, said.count("\n"), expected in said) == (1, 1, True), said
        assert "s3cret" not in said
        assert "wr0ng" not in said


@pytest.fixture
def into(run, topic, sqlite_url):
    """Runs a bridge from the topic to a table of SQLite, to the end."""
    ends = (f"topic:{topic}", f"sql:{sqlite_url}")
    return lambda table: run(*ends, "--table", table, "--group", topic, "--until-end")


@pytest.mark.parametrize("spelling", ["Ovens", "main.ovens"])
def test_a_table_has_one_position_however_its_name_is_written(servers, topic, sqlite_url, into, spelling):
    for n, table in enumerate(("ovens", spelling, "ovens")):
        fill(servers, topic, as_json({"n": n}))
        assert into(table)[0] == 0
    assert query(sqlite_url, "select n from ovens order by n") == [(0,), (1,), (2,)]


def test_a_bridge_says_that_it_refills_a_dropped_table(servers, topic, sqlite_url, into):
    fill(servers, topic, as_json({"n": 0}))
    assert "fills a new one" not in into("ovens")[1] + into("ovens")[1]
    query(sqlite_url, "drop table ovens")
    assert "fills a new one" in into("ovens")[1]
    assert query(sqlite_url, "select n from ovens") == [(0,)]


@pytest.mark.parametrize("table", ["ovens.", "x" * 10_000, "ZBROKER_positions"], ids=["empty", "long", "own"])
def test_a_name_that_no_table_can_have_is_refused(servers, topic, into, table):
    fill(servers, topic, as_json({"n": 0}))
    status, said = into(table)
    assert (status, "choose another --table" in said) == (1, True), said


def test_upsert_keeps_the_newest_record_of_a_key_in_several_partitions(servers, admin, topic, url, load):
    admin.alter_topic(topic, partitions=2)
    now = 1_700_000_000_000
    fill(servers, topic, [b"2"] * 3, [b"moved", b"revived", b"same"], partition=0, timestamp=now)
    load("--upsert")
    fill(servers, topic, [b"1", None], [b"moved", b"revived"], partition=1, timestamp=now - 1)
    fill(servers, topic, [b"1"], [b"same"], partition=0, timestamp=now - 1)
    for partition, key in enumerate([b"deleted0", b"deleted1"]):  # either partition may be read first
        fill(servers, topic, [b"1"], [key], partition=partition, timestamp=now - 1)
        fill(servers, topic, [None], [key], partition=1 - partition, timestamp=now)
    said = load("--upsert")[1]
    assert "changes no row" in said
    assert dict(query(url, f"select _key, _value from {topic}")) == {"moved": 2, "revived": 2, "same": 1}


def test_upsert_lets_the_present_partition_decide_if_a_clock_is_wrong(servers, admin, topic, url, load):
    admin.alter_topic(topic, partitions=2)
    now = 1_700_000_000_000
    # The partitioner puts a and b into partition 1, and d and e into partition 0.
    fill(servers, topic, [b"0"] * 2, [b"a", b"d"], partition=0, timestamp=now)
    fill(servers, topic, [b"0"] * 2, [b"b", b"e"], partition=0, timestamp=3 * now)
    fill(servers, topic, [b"0"], [b"tie"], partition=0, timestamp=now)
    load("--upsert")
    fill(servers, topic, [b"1"] * 2, [b"a", b"d"], partition=1, timestamp=5)
    fill(servers, topic, [b"1"] * 3, [b"b", b"e", b"tie"], partition=1, timestamp=now)
    assert "may replace" not in load("--upsert")[1]
    assert dict(query(url, f"select _key, _value from {topic}")) == {"a": 1, "b": 1, "d": 0, "e": 0, "tie": 1}


def test_further_parts_of_messages_are_named_once(servers, topic, url, load):
    fill(servers, topic, as_json({"n": 0}), headers={"unit": b"C"})
    assert "leaves out" not in load()[1]
    fill(servers, topic, as_json({"n": 1}, {"late": 2}, {"n": 3}), headers={"zmq.frame": b"pixels"})
    status, said = load()
    assert (status, said.count("which an SQL table leaves out; a bridge to parquet:")) == (0, 1)
    assert query(url, f"select count(*) from {topic}") == [(4,)]
