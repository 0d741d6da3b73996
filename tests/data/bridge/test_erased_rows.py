"""An SQL table follows its topic's erasures, or its bridge says why it cannot."""

import re
from pathlib import Path

import pytest
from support.bridges import count, fill, query, row_count
from support.copies import DAY, MARCH, one_day, send_readings, wait_for_lagging
from support.patience import PATIENCE
from support.sql import rows_of

from zbroker import InvalidRequest
from zbroker.client.admin.admin import run_operation
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.erase_operations import compact_topic
from zbroker.testing.nodes import wait_for

READINGS = [("a", 0, 4), ("a", 1, 5000), ("b", 1, 6)]


def numbers_in(url, table):
    return sorted(row["n"] for row in rows_of(url, table))


def test_a_stopped_table_is_named_until_it_has_followed_a_correction(servers, admin, topic, url, load):
    send_readings(servers, topic, *READINGS)
    assert load()[0] == 0
    query(url, f"""insert into "{topic}" (_key, n) values ('a', 70)""")
    admin.erase_records(topic, keys=["a"], **one_day(1), once="fix")
    send_readings(servers, topic, ("a", 1, 5))
    assert f"the table {topic} of sql:" in wait_for_lagging(admin, topic, topic)[topic]
    status, said = load()
    assert (status, "deleted 1 erased row" in said, "warning" in said) == (0, True, False), said
    assert numbers_in(url, topic) == [4, 5, 6, 70]
    wait_for_lagging(admin, topic)


def test_a_running_bridge_follows_and_leaves_no_trace_of_the_key(servers, admin, topic, sqlite_url, bridge):
    fill(servers, topic, [b'{"n": 1}', b'{"n": 2}', b'{"n": 3}'], [b"Quill\xff", b"kept", b"Quill\xff"])
    running = bridge(f"topic:{topic}", f"sql:{sqlite_url}", "--table", topic, "--group", topic).ready()
    wait_for(lambda: row_count(sqlite_url, topic) == 3, PATIENCE, "the rows")
    admin.erase_records(topic, keys=[b"Quill\xff"])
    running.wait_to_say("deleted 2 erased rows")
    assert numbers_in(sqlite_url, topic) == [2]
    assert b"Quill" not in Path(sqlite_url.removeprefix("sqlite:///")).read_bytes()
    query(sqlite_url, f'drop table "{topic}"')
    send_readings(servers, topic, ("kept", 0, 4))
    running.wait_to_say("fills a new one")
    wait_for(lambda: row_count(sqlite_url, topic) == 2, PATIENCE, "the new table")
    assert (running.stop(), numbers_in(sqlite_url, topic)) == (0, [2, 4])


def test_a_purge_leaves_the_rows_and_needs_no_bridge(servers, admin, topic, url, load):
    send_readings(servers, topic, *READINGS)
    assert load()[0] == 0
    with pytest.raises(InvalidRequest, match="--from"):
        admin.erase_records(topic, until=MARCH + DAY, once="fix")
    admin.erase_records(topic, until=MARCH + DAY)
    assert (load()[0], numbers_in(url, topic)) == (0, [4, 6, 5000])


def test_rows_of_expired_records_go_too(servers, admin, topic, url, load):
    send_readings(servers, topic, *READINGS)
    assert load()[0] == 0
    admin.delete_records(topic, 0, 3)
    admin.erase_records(topic, **one_day(1))
    assert (load()[0], numbers_in(url, topic)) == (0, [4])


def test_an_upsert_goes_back_to_the_value_before_an_erased_period(servers, admin, topic, url, load):
    send_readings(servers, topic, *READINGS)
    assert load("--upsert")[0] == 0
    admin.erase_records(topic, keys=["a"], **one_day(1))
    status, said = load("--upsert")
    assert (status, "warning" in said, numbers_in(url, topic)) == (0, False, [4, 6]), said


def test_an_upsert_follows_an_erasure_while_it_reads_its_topic_again(servers, admin, topic, url, load):
    send_readings(servers, topic, *READINGS)
    assert load("--upsert")[0] == 0
    query(url, f"update zbroker_positions set next_offset = 0 where table_name = '{topic}'")
    admin.erase_records(topic, keys=["b"])
    assert (load("--upsert")[0], numbers_in(url, topic)) == (0, [5000])


def test_a_table_that_no_record_has_created_yet_keeps_its_position(servers, admin, topic, url, load):
    errors = admin.create_topic(f"{topic}.errors").name
    fill(servers, topic, [b'{"without": "key"}'])
    for _ in range(2):
        assert "fills a new one" not in load("--errors-to", errors, "--upsert")[1]
    assert count(admin, errors) == 1


def test_a_retry_repeats_no_row_of_a_refill(servers, admin, topic, url, load):
    options = ("--errors-to", admin.create_topic(f"{topic}.errors").name)
    query(url, f'create table "{topic}" (n bigint check (n < 100))')
    send_readings(servers, topic, *READINGS)
    load(*options)
    query(url, f'drop table "{topic}"')
    status, said = load(*options, "--retry")
    assert (status, "without --retry" in said) == (1, True)
    query(url, f'create table "{topic}" (n bigint)')
    assert (load(*options, "--retry")[0], numbers_in(url, topic)) == (0, [5000])
    query(url, f'drop table "{topic}"')
    assert (load(*options)[0], load(*options, "--retry")[0], numbers_in(url, topic)) == (0, 0, [4, 6, 5000])


@pytest.mark.long
def test_an_idle_bridge_refills_a_table_that_another_has_created_again(servers, admin, topic, sqlite_url, bridge, run):
    other = admin.create_topic(f"{topic}.other").name
    send_readings(servers, topic, ("a", 0, 1))
    send_readings(servers, other, ("b", 0, 2))
    idle = bridge(f"topic:{topic}", f"sql:{sqlite_url}", "--table", topic, "--group", topic).ready()
    wait_for(lambda: row_count(sqlite_url, topic) == 1, PATIENCE, "the row")
    query(sqlite_url, f'drop table "{topic}"')
    assert run(f"topic:{other}", f"sql:{sqlite_url}", "--table", topic, "--group", other, "--until-end")[0] == 0
    wait_for(lambda: numbers_in(sqlite_url, topic) == [1, 2], PATIENCE, "both rows")
    assert idle.stop() == 0


def test_a_restore_without_a_later_compaction_is_no_obstacle(site, name, sqlite_url, run):
    command = (f"topic:{name}", f"sql:{sqlite_url}", "--table", "t", "--group", "db", "--until-end")
    command += ("--servers", site.servers)
    send_readings(site.servers, name, *READINGS)
    site.back_up()
    with BatchClient(site.servers, PATIENCE) as admin:
        admin.alter_topic(name, cleanup="compact")
        run_operation(admin, lambda: compact_topic(name))
    assert run(*command)[0] == 0
    site.restore()
    status, said = run(*command)
    assert (status, "warning" in said) == (0, False), said


@pytest.mark.parametrize(("options", "numbers"), [((), [4, 6, 5000]), (("--from", "2026-03-01T12:00Z"), [6, 5000])])
def test_a_dropped_table_gets_all_records_again(servers, topic, url, load, options, numbers):
    send_readings(servers, topic, *READINGS)
    assert load(*options)[0] == 0
    query(url, f'drop table "{topic}"')
    for _ in range(2):
        assert (load(*options)[0], numbers_in(url, topic)) == (0, numbers)


def test_a_table_of_two_topics_stops_only_if_a_row_may_be_the_others(servers, admin, topic, url, load, run):
    other = admin.create_topic(f"{topic}.other").name
    send_readings(servers, topic, ("a", 0, 1), ("b", 0, 2), ("c", 0, 3))
    send_readings(servers, other, ("a", 0, 10))
    assert load()[0] == run(f"topic:{other}", f"sql:{url}", "--table", topic, "--group", other, "--until-end")[0] == 0
    admin.erase_records(topic, keys=["c"])
    assert (load()[0], numbers_in(url, topic)) == (0, [1, 2, 10])
    admin.erase_records(topic, keys=["a"])
    status, said = load()
    assert (status, "another topic has filled it too" in said, numbers_in(url, topic)) == (1, True, [1, 2, 10])
    wait_for(lambda: "cannot tell" in wait_for_lagging(admin, topic, topic)[topic], PATIENCE, "the reason")
    query(url, f'delete from "{topic}" where n = 1')
    query(url, re.search("run `(.*)`", said)[1].replace(":", r"\:"))
    assert (load()[0], numbers_in(url, topic)) == (0, [2, 10])
    wait_for_lagging(admin, topic)


def test_a_pattern_deletes_only_the_rows_of_the_erased_topic(servers, admin, topic, url, run):
    command = (f"topic:{topic}*", f"sql:{url}", "--table", topic, "--group", topic, "--until-end")
    send_readings(servers, topic, ("a", 0, 1))
    send_readings(servers, admin.create_topic(f"{topic}.other").name, ("a", 0, 10))
    assert run(*command)[0] == 0
    admin.erase_records(topic, keys=["a"])
    assert (run(*command)[0], numbers_in(url, topic)) == (0, [10])


@pytest.mark.parametrize(
    ("key_type", "options", "status", "left"),
    [("text", [], 0, [2]), ("integer", [], 1, [1, 2]), ("text", ["--upsert"], 1, [1, 2])],
)
def test_a_users_table_loses_only_rows_that_the_bridge_has_added(
    servers, admin, topic, url, load, key_type, options, status, left
):
    query(url, f'create table "{topic}" (_key {key_type}, n bigint)')
    send_readings(servers, topic, ("17", 0, 1), ("18", 1, 2))
    assert load(*options)[0] == 0
    admin.erase_records(topic, keys=["17"], **one_day(5))
    assert load(*options)[0] == 0
    admin.erase_records(topic, keys=["17"])
    assert (load(*options)[0], numbers_in(url, topic)) == (status, left)


def test_the_tombstones_of_a_compacted_topic_serve_a_users_table(servers, admin, topic, url, load):
    admin.alter_topic(topic, cleanup="compact")
    query(url, f'create table "{topic}" (_key integer primary key, n bigint)')
    send_readings(servers, topic, ("17", 0, 1), ("18", 1, 2))
    assert load("--upsert")[0] == 0
    admin.erase_records(topic, keys=["17"])
    assert (load("--upsert")[0], numbers_in(url, topic)) == (0, [2])
    wait_for_lagging(admin, topic)


@pytest.mark.tools
def test_a_bridge_without_the_right_to_delete_goes_on_and_follows_later(servers, admin, topic, postgres, run):
    query(postgres.url, f"create user {topic} password 's3cret'; create schema authorization {topic}")
    url = postgres.url.replace("ada", topic) + f"?options=-csearch_path%3D{topic}"
    command = (f"topic:{topic}", f"sql:{url}", "--table", topic, "--group", topic, "--until-end")
    send_readings(servers, topic, *READINGS)
    assert run(*command)[0] == 0
    query(url, f"revoke delete on {topic} from {topic}")
    admin.erase_records(topic, keys=["a"], **one_day(1))
    send_readings(servers, topic, ("a", 1, 5))
    assert (run(*command)[0], numbers_in(url, topic)) == (1, [4, 5, 6, 5000])
    wait_for(lambda: "SELECT and DELETE" in wait_for_lagging(admin, topic, topic)[topic], PATIENCE, "the right")
    query(url, f"grant delete on {topic} to {topic}")
    assert (run(*command)[0], numbers_in(url, topic)) == (0, [4, 5, 6])


def test_a_database_from_before_an_erasure_follows_it_again(servers, admin, topic, sqlite_url, run):
    command = (f"topic:{topic}", f"sql:{sqlite_url}", "--table", topic, "--group", topic, "--until-end")
    file = Path(sqlite_url.removeprefix("sqlite:///"))
    send_readings(servers, topic, *READINGS)
    assert run(*command)[0] == 0
    saved = file.read_bytes()
    admin.erase_records(topic, keys=["a"])
    assert run(*command)[0] == 0
    file.write_bytes(saved)
    assert (run(*command)[0], numbers_in(sqlite_url, topic)) == (0, [6])
