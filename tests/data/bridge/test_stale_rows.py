"""What `--upsert` and a mirror do about the keys whose tombstones they have missed."""

from support.bridges import fill, query, stored
from support.copies import MARCH
from support.patience import PATIENCE
from support.sql import connect, rows_of

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.testing.nodes import wait_for


def wait_until_tombstone_is_gone(servers, topic, offset):
    with BatchClient(servers, PATIENCE) as client:
        found = find_topic(client, topic)
        wait_for(
            lambda: client.read(found, 0, offset, size=1)[0].tombstones_removed_below > offset,
            PATIENCE,
            "the tombstone to go",
        )


def test_a_bridge_whose_group_was_deleted_deletes_the_keys_whose_tombstones_are_gone(servers, admin, topic, url, load):
    admin.alter_topic(topic, cleanup="compact,delete", segment_age="1ms", min_dirty=1, tombstone_grace="0s")
    fill(servers, topic, [b"1", b"2", b"3", b"4"], [b"expired", b"deleted", b"kept", b"changed"])
    assert load("--upsert")[0] == 0
    admin.delete_records(topic, 0, 1)
    admin.delete_group(topic)
    fill(servers, topic, [None, b"5"], [b"deleted", b"changed"])
    wait_until_tombstone_is_gone(servers, topic, 4)
    status, said = load("--upsert")
    assert (status, "warning" in said, "deleted 1 key" in said) == (0, False, True)
    assert [(row["_key"], row["_offset"]) for row in rows_of(url, topic)] == [
        ("expired", 0),
        ("kept", 2),
        ("changed", 5),
    ]


def test_a_bridge_stops_rather_than_keep_or_delete_a_row_of_a_users_table(servers, admin, topic, url, load):
    with connect(url) as connection:
        connection.exec_driver_sql(f'create table "{topic}" (_key integer primary key, _offset bigint, value bigint)')
        connection.commit()
    admin.alter_topic(topic, cleanup="compact", segment_age="1ms", min_dirty=1, tombstone_grace="0s")
    fill(servers, topic, [b"1", b"2"], [b"1", b"2"])
    assert load("--upsert")[0] == 0
    admin.delete_group(topic)
    fill(servers, topic, [None, b"3"], [b"1", b"3"])
    wait_until_tombstone_is_gone(servers, topic, 2)
    status, said = load("--upsert")
    assert (status, "To refill the table, drop it" in said) == (1, True)
    assert [row["_key"] for row in rows_of(url, topic)] == [1, 2]
    query(url, f'delete from "{topic}" where _key = 1')
    assert load("--upsert")[0] == 0
    assert [row["_key"] for row in rows_of(url, topic)] == [2, 3]


def test_a_first_fill_that_was_interrupted_has_missed_no_tombstone(servers, admin, topic, url, load, run):
    other = admin.create_topic(f"{topic}.other").name
    fill(servers, other, [b"9"], [b"foreign"])
    assert run(f"topic:{other}", f"sql:{url}", "--table", topic, "--group", other, "--upsert", "--until-end")[0] == 0
    admin.alter_topic(topic, cleanup="compact", segment_age="1ms", min_dirty=1, tombstone_grace="0s")
    fill(servers, topic, [b"1"], [b"first"], timestamp=MARCH)
    fill(servers, topic, [None, b"2"], [b"deleted", b"last"])
    wait_until_tombstone_is_gone(servers, topic, 1)
    assert (load("--upsert", "--until", "2026-03-05")[0], len(rows_of(url, topic))) == (0, 2)
    status, said = load("--upsert")
    assert (status, "warning" in said, len(rows_of(url, topic))) == (0, False, 3), said


def test_a_mirror_deletes_its_own_keys_whose_tombstones_are_gone(servers, admin, topic, run):
    command = (f"topic:{topic}", f"topic:{topic}.copy", "--until-end", "--group", topic)
    admin.alter_topic(topic, cleanup="compact", segment_age="1ms", min_dirty=1, tombstone_grace="0s")
    fill(servers, topic, [b"1", b"2", b"3"], [b"deleted", b"shared", b"kept"])
    assert run(*command)[0] == 0
    fill(servers, f"{topic}.copy", [b"4", b"5"], [b"shared", b"foreign"])
    admin.delete_group(topic)
    fill(servers, topic, [None, None, b"6"], [b"deleted", b"shared", b"new"])
    wait_until_tombstone_is_gone(servers, topic, 4)
    status, said = run(*command)
    assert (status, "warning" in said, "deleted 1 key" in said) == (0, False, True), said
    newest = {record.key: record.value for record in stored(servers, f"{topic}.copy")}
    assert newest == {b"deleted": None, b"shared": b"4", b"kept": b"3", b"foreign": b"5", b"new": b"6"}


def test_a_recreated_topic_causes_one_warning(servers, admin, topic, load):
    fill(servers, topic, [b"1"], [b"old"])
    assert "warning" not in load("--upsert")[1]
    admin.delete_topic(topic)
    admin.create_topic(topic, partitions=2)
    fill(servers, topic, [b"1"], [b"new"])
    assert load("--upsert")[1].count("was created again") == 1
    assert "warning" not in load("--upsert")[1]
