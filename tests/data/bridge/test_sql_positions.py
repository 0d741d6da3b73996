"""The table `zbroker_positions` of older versions, of other users, and as people change it."""

from __future__ import annotations

import pytest
from support.bridges import fill, query
from support.sql import rows_of

OLD_TABLE = (
    "create table zbroker_positions (table_name varchar(255), topic_id varchar(64), partition_number integer, "
    "topic varchar(255) not null, next_offset bigint not null, primary key (table_name, topic_id, partition_number))"
)


def readings(first, end):
    return [b'{"n": %d}' % number for number in range(first, end)]


def test_an_offset_that_was_set_by_hand_counts(servers, topic, url, load):
    fill(servers, topic, readings(0, 4))
    load()
    query(url, f"update zbroker_positions set next_offset = 2 where table_name = '{topic}'")
    assert "warning" not in load()[1]
    assert query(url, f"select n from {topic} order by n") == [(0,), (1,), (2,), (2,), (3,), (3,)]


def test_an_old_position_beyond_the_end_stops_the_bridge_until_it_is_told_where_to_go_on(servers, topic, url, load):
    fill(servers, topic, readings(0, 2))
    load()
    query(url, f"update zbroker_positions set next_offset = 9, fingerprint = null where table_name = '{topic}'")
    status, said = load("--on-diverged", "newer")
    assert (status, "start the bridge with `--on-diverged earliest`" in said) == (1, True)
    assert load("--on-diverged", "earliest")[0] == 0
    assert "warning" not in load()[1]
    assert query(url, f"select n from {topic} order by n") == [(0,), (0,), (1,), (1,)]


@pytest.mark.parametrize("is_owner", [True, False])
def test_an_old_table_gets_fingerprints_if_the_user_may_alter_it(is_owner, servers, topic, postgres, run):
    query(postgres.url, f"create user {topic} password 's3cret'")
    query(postgres.url, f"create schema authorization {topic}")
    query(postgres.url, f"set search_path = {topic}; {OLD_TABLE}; grant all on zbroker_positions to {topic}")
    if is_owner:
        query(postgres.url, f"alter table {topic}.zbroker_positions owner to {topic}")
    url = postgres.url.replace("ada", topic)
    for first in (0, 2):
        fill(servers, topic, readings(first, first + 2))
        status, said = run(f"topic:{topic}", f"sql:{url}", "--table", "rows", "--group", topic, "--until-end")
        assert (status, "its owner can run `ALTER TABLE" in said) == (0, not is_owner)
    assert query(url, "select n from rows order by n") == [(0,), (1,), (2,), (3,)]
    assert len(query(url, "select * from zbroker_positions")[0]) == (6 if is_owner else 5)


@pytest.mark.parametrize("options", [[], ["--upsert"]], ids=["rows", "upsert"])
def test_a_bridge_goes_on_quietly_behind_erased_records(servers, admin, topic, url, load, options):
    fill(servers, topic, [b"1", b"2"], [b"kept", b"gone"])
    assert load(*options)[0] == 0
    fill(servers, topic, [b"3", b"4", b"5"], [b"gone", b"later", b"gone"])
    admin.erase_records(topic, keys=["gone"])
    for _ in range(2):
        status, said = load(*options)
        assert (status, "warning" in said) == (0, False), said
    assert sorted(row["_offset"] for row in rows_of(url, topic)) == [0, 3]
    assert admin.describe_group(topic).lag == 0
