"""Every kind of SQL table shows each present row of `.to_table()` once, and a table's own primary key is used."""

from __future__ import annotations

from functools import partial

import pytest
from support.bridges import query
from support.rows import replacing, send_all, send_result, update, version

from zbroker.data.bridge.sql import removals
from zbroker.formats.row_versions import NULL_KEY

window = partial(version, kind="windows")
MODES = ("new table", "upsert", "primary key", "no primary key")


@pytest.fixture
def send(servers, topic):
    return partial(send_all, servers, topic)


@pytest.fixture
def numbers(url, topic, load):
    """Runs the bridge, which must have nothing to warn of, and returns the table's numbers."""

    def numbers(*options):
        status, said = load(*options)
        assert (status, "warning" in said, "further row" in said) == (0, False, False), said
        return [n for (n,) in query(url, f"select n from {topic} order by n")]

    return numbers


@pytest.fixture
def prepare(url, topic):
    """Creates any table that a mode needs, and returns the bridge's options."""

    def prepare(mode, key):
        if "primary key" in mode:
            constraint = f", primary key ({key})" if mode == "primary key" else ""
            query(url, f"create table {topic} (zone text, hour integer, n integer, checked text{constraint})")
        return ("--upsert", key) if mode == "upsert" else ()

    return prepare


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("key", ["zone", "zone,n"])
def test_totals_replace_earlier_updates_and_are_withdrawn(mode, key, url, topic, prepare, send, numbers):
    options = prepare(mode, key)
    send(update("a", 1), update("a", 2, hour=1), update("b", 3), update("gone", 4))
    send(version("never", None), version("a", 5, hour=2), version("b", 6), version("gone", None))
    assert numbers(*options) == [5, 6]
    send(version("a", 7, hour=1), version("b", None, hour=3), version("gone", 8))
    assert numbers(*options) == [7, 8]
    query(url, f"delete from {topic}")
    query(url, f"delete from zbroker_positions where table_name = '{topic}'")
    assert numbers(*options) == [7, 8]


@pytest.mark.parametrize("mode", MODES)
def test_several_totals_may_have_one_key(mode, prepare, send, numbers):
    options = prepare(mode, "zone")
    total = partial(version, "all", kind="totals")
    send(*(total(n, row=zone, zone=zone) for n, zone in enumerate("abc")))
    assert numbers(*options) == [0, 1, 2]
    send(total(5, row="a", zone="a"), total(None, row="b"))
    assert numbers(*options) == [2, 5]


@pytest.mark.parametrize("mode", ["new table", "upsert", "no primary key"])
@pytest.mark.parametrize(("kind", "key", "kept"), [("keys", "_key", []), ("windows", "_key,hour", [2])])
def test_updates_that_the_table_has_already_are_replaced(mode, kind, key, kept, prepare, send, numbers):
    options = prepare(mode, key)
    send(update("a", 1), update("a", 2), update("a", 3, hour=1), update("b", 4), update("c", 5), update("c", 6))
    assert 4 in numbers(*options)
    send(update("a", 7, hour=1), version("a", 8, hour=1, kind=kind))
    assert numbers(*options) == [*kept, 4, *([] if mode == "upsert" else [5]), 6, 8]
    send(version("b", None, kind=kind), version("c", 9, kind=kind))
    assert numbers(*options) == [*kept, 8, 9]


@pytest.mark.parametrize("mode", ["new table", "no primary key"])
def test_a_stray_row_deletes_only_earlier_rows_of_its_key_and_is_reported(mode, prepare, send, load, numbers):
    prepare(mode, "")
    send(update("a", 1), update("a", 2), *[update("b", 0)] * 3)
    assert numbers() == [0, 0, 0, 1, 2]
    send(update("a", 3), version("b", 4))
    assert "deleted 2 earlier updates" in load()[1]
    send(update("b", 5), update("b", 6), version("c", 7))
    assert numbers() == [1, 2, 3, 4, 5, 6, 7]


@pytest.mark.parametrize("mode", MODES)
def test_a_plain_tombstone_withdraws_the_one_row_of_its_key(mode, prepare, send, numbers):
    options = prepare(mode, "zone")
    send(version("a", 1), version("b", 2), version("c", 3), update("c", None))
    assert numbers(*options) == [1, 2]
    send(update("a", None))
    assert numbers(*options) == [2]
    send(version("a", 4))
    assert numbers(*options) == [2, 4]


def test_the_rows_of_another_topic_are_not_taken_for_earlier_updates(servers, admin, topic, url, run, send, numbers):
    other = admin.create_topic(f"{topic}.other").name
    send_all(servers, other, update("a", 1), update("a", 2))
    assert run(f"topic:{other}", f"sql:{url}", "--table", topic, "--group", other, "--until-end")[0] == 0
    send(version("a", 3))
    assert numbers() == [1, 2, 3]


@pytest.mark.parametrize("mode", ["new table", "upsert", "primary key"])
def test_a_result_from_before_the_table_is_withdrawn(mode, prepare, send, numbers):
    options = prepare(mode, "zone,hour")
    send(*(update("a", hour, hour=hour, headers=[("zbroker.row", f"61-{hour}")]) for hour in range(3)))
    assert numbers(*options) == [0, 1, 2]
    send(window("a", None, hour=0), window("a", 5, hour=1))
    assert numbers(*options) == [2, 5]


@pytest.mark.parametrize("mode", ["new table", "primary key"])
def test_a_total_moves_to_another_partition_with_an_earlier_timestamp(mode, admin, topic, prepare, send, numbers):
    prepare(mode, "zone")
    admin.alter_topic(topic, partitions=2)
    send(version("a", 1, hour=5))
    assert numbers() == [1]
    send(version("a", 2, partition=1))
    assert numbers() == [2]


@pytest.mark.parametrize("mode", ["new table", "upsert", "no primary key"])
def test_the_group_of_nulls_has_no_key_unless_the_key_identifies_it(mode, url, topic, prepare, send, numbers):
    options = prepare(mode, "_key")
    null = NULL_KEY.decode()
    for n in (1, 2):
        send(version(null, n), version("null", 9))
        assert numbers(*options) == [n, 9]
    assert query(url, f"select _key from {topic} order by n") == [(null if options else None,), ("null",)]
    send(version(null, None))
    assert numbers(*options) == [9]


def test_the_list_of_versions_does_not_grow_with_the_updates(url, topic, send, numbers, monkeypatch):
    monkeypatch.setattr(removals, "REMOVED_MAX", 4)
    send(window("quiet", 0))
    for hour in range(1, 6):
        send(window("a", hour, hour=hour, replaces=[f"61-{hour - 1}"]))
        assert numbers() == [0, hour]
    assert query(url, f"select count(*) from zbroker_row_versions where topic = '{topic}'") == [(2 + 4,)]


def test_fields_may_have_the_names_in_the_bridges_statements(prepare, send, numbers):
    prepare("no primary key", "")
    fields = dict.fromkeys(("total", "newest", "grouped", "topic", "table_name", "is_present", "row_id"), 0)
    send(update("a", 1, **fields), update("a", 2, **fields), update("b", 3, **fields))
    assert numbers() == [1, 2, 3]
    send(version("a", 4, **fields))
    assert numbers() == [3, 4]


@pytest.mark.parametrize("gets_ids", [False, True])
def test_a_correction_updates_the_row_with_its_primary_key(gets_ids, servers, url, topic, prepare, numbers):
    prepare("primary key", "zone,hour")
    for hour, n in ((0, 1), (1, 2), (1, 3)):
        send_result(servers, topic, hour, {"zone": "van", "hour": hour, "n": n, "note": "partial"})
    assert numbers() == [1, 3]
    query(url, f"update {topic} set checked = 'yes'")
    if gets_ids:
        query(url, f"alter table {topic} add column zbroker_row text")
    send_result(servers, topic, 0, {"zone": "van", "hour": 0, "n": 4})
    assert numbers() == [3, 4]
    assert query(url, f"select note, checked from {topic} order by n") == [("partial", "yes"), (None, "yes")]


def test_a_grown_session_takes_the_primary_key_of_its_predecessor(servers, topic, prepare, numbers):
    prepare("primary key", "zone,hour")
    for end in (1, 2):
        send_result(servers, topic, end, {"zone": "van", "hour": 0, "n": end}, headers=replacing(end - 1))
        assert numbers() == [end]


@pytest.mark.parametrize(
    ("key", "records"),
    [
        ("zone", [window("a", 1), window("a", 2, hour=1)]),
        ("hour", [window("a", 1), window("b", 2)]),
        ("zone", [version("a", n, row=str(n), kind="totals") for n in (1, 2)]),
        ("zone", [update("a", 1), update("a", 2)]),
    ],
    ids=["two windows", "two keys", "two totals", "no rows"],
)
def test_a_primary_key_that_two_rows_share_is_an_error(key, records, url, topic, prepare, send, load, numbers):
    prepare("primary key", key)
    send(*records)
    status, said = load()
    assert (status, "--upsert" in said, query(url, f"select n from {topic}")) == (1, True, [(1,)])
    assert numbers("--upsert", key) == [2]


def test_a_generated_primary_key_gives_a_correction_a_further_row(servers, url, topic, load):
    query(url, f"create table {topic} (id {'integer' if 'sqlite' in url else 'serial'} primary key)")
    for n in (1, 2):
        send_result(servers, topic, 0, {"n": n})
    assert "further row" in load()[1]
    assert query(url, f"select n from {topic} order by id") == [(1,), (2,)]
