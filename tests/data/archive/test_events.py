"""Archives, queries and replays after a topic was replaced or enlarged, and while a partition or a share is away."""

from __future__ import annotations

import shutil
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from support.archives import archived, data_files
from support.bridges import wait_for_position
from support.patience import PATIENCE

from zbroker import Producer, ServersUnreachable
from zbroker.backup import backup, restore
from zbroker.client.admin.batch_client import BatchClient
from zbroker.data.archive.store import ArchiveError
from zbroker.data.bridge import run as bridge_run
from zbroker.data.queries import session, topic_table
from zbroker.testing.nodes import wait_for


def notes(archive, sql="from T", **options):
    found = []
    archive.query(sql, on_basis=found.append, **options)
    return found[0].notes


def test_values_that_a_table_has_lost_are_noted(archive, name, admin, servers, tmp_path):
    admin.create_topic(name, 1, cleanup="compact,delete")
    archive.record(0, 2, keys=[b"a", b"b"])
    backup(servers, tmp_path / "backup", [name])
    archive.record(2, 3, keys=[b"a"])
    archive.catch_up()
    admin.delete_topic(name)
    restore(servers, tmp_path / "backup", [name])
    assert "supplies 1 value" in notes(archive)[0]
    assert notes(archive, all_versions=True) == ()
    archive.record(3, 4, keys=[b"a"])
    assert notes(archive) == ()


@pytest.mark.parametrize("partition", [0, 1])
def test_a_recreated_table_is_noted_by_queries_and_replays(partition, archive, name, admin, run):
    admin.create_topics([name, f"{name}_copy"], 2, cleanup="compact")
    archive.record(0, 1, keys=[b"a"], partition=partition)
    archive.catch_up()
    admin.delete_topic(name)
    admin.create_topic(name, 1, cleanup="compact")
    archive.record(1, 2, keys=[b"b"])
    assert "supplies 1 value" in notes(archive, until="2090-01-01")[0]
    replay = (f"parquet:{archive.folder}", f"topic:{name}_copy")
    assert "not archived yet" in run(*replay)[1]
    assert "ended: 1 message," in run(*archive.arguments, "--until-end", "--from", "latest")[1]
    assert "were lost then" in run(*replay)[1]


def test_a_replay_warns_of_records_before_the_oldest_file(archive, topic, admin, run):
    admin.create_topic(f"{topic}_copy")
    for first in (0, 1):
        archive.record(first, first + 1)
        archive.catch_up()
    data_files(archive.folder)[0].unlink()
    assert "only in the topic" in run(f"parquet:{archive.folder}", f"topic:{topic}_copy")[1]


def test_an_added_partition_is_archived_from_its_start(archive, topic, admin, run):
    archive.record(0, 1)
    archive.catch_up()
    admin.alter_topic(topic, partitions=2)
    archive.record(1, 4, partition=1)
    admin.delete_records(topic, 1, 1)
    assert f"lacks 1 offset of {topic}/1" in notes(archive)[0]
    assert "2 messages, 1 dropped" in run(*archive.arguments, "--until-end", "--from", "latest")[1]
    assert sorted(archived(archive.folder)) == [0, 2, 3]
    assert f"lacks 1 offset of {topic}/1" in notes(archive)[0]
    min(data_files(archive.folder)).unlink()
    assert notes(archive) == ()


@pytest.mark.parametrize("was_archived", [False, True])
def test_lost_last_records_are_noted_after_their_topic_is_replaced(was_archived, archive, topic, admin, run):
    archive.record(0, 1)
    archive.catch_up()
    archive.record(1, 3)
    if was_archived:
        archive.catch_up()
        data_files(archive.folder)[-1].unlink()
    else:
        admin.delete_records(topic, 0, 3)
        run(*archive.arguments, "--until-end")
    admin.delete_topic(topic)
    admin.create_topic(topic, 1)
    [note, of_deleted] = notes(archive)
    assert f"lacks 2 offsets of {topic}/0, the first at 1" in note
    assert "1 record of a deleted topic" in of_deleted
    archive.record(3, 4)
    archive.catch_up()
    assert notes(archive) == (note, of_deleted)


def test_a_bridge_starts_without_a_leader_of_partition_0(archive, name, admin, monkeypatch):
    admin.create_topic(name, 2)
    archive.record(0, 1, partition=1)
    topic = bridge_run.find_topic(admin, name)
    partitions = [replace(topic.partitions[0], leader=None), topic.partitions[1]]
    monkeypatch.setattr(bridge_run, "find_topic", lambda *_: replace(topic, partitions=partitions))
    client = Mock(BatchClient)
    assert bridge_run._check_source(Mock(source=Mock(address=name)), client) == [name]
    client.offsets.assert_called_once_with(name, partitions=[1])


def test_only_the_first_run_skips_records_without_a_warning(archive, topic, admin, run):
    arguments = (*archive.arguments, "--until-end", "--from", "latest")
    archive.record(0, 1)
    assert "warning" not in run(*arguments)[1]
    admin.delete_topic(topic)
    admin.create_topic(topic, 1)
    archive.record(1, 3)
    assert "leaves out its offsets 0 to 1" in run(*arguments)[1]
    archive.catch_up()
    assert archived(archive.folder) == [1, 2]


def test_an_outage_is_noted_once_and_for_the_queried_partitions(archive, name, admin, monkeypatch):
    admin.create_topic(name, 3)
    archive.catch_up()
    ends = {(name, 0): range(0), (name, 1): ServersUnreachable("down"), (name, 2): ServersUnreachable("down")}
    monkeypatch.setattr(topic_table, "take_ends", lambda *_: ends)
    [note] = notes(archive)
    assert f"{name}/1, {name}/2" in note
    assert notes(archive, "from T where _partition = 0") == ()


@pytest.mark.parametrize(
    ("module", "step"), [(topic_table, "find_topic"), (session, "select_records"), (session, "describe_gaps")]
)
def test_a_query_fails_if_its_share_vanishes(module, step, archive, topic, monkeypatch):
    archive.record(0, 3)
    archive.catch_up()
    original = getattr(module, step)

    def unmount_first(*arguments):
        shutil.rmtree(archive.root)
        return original(*arguments)

    monkeypatch.setattr(module, step, unmount_first)
    with pytest.raises(ArchiveError, match=r"(mount the share|run the query again)$"):
        notes(archive)


@pytest.mark.long
def test_a_waiting_partition_does_not_hold_up_the_others(archive, name, admin, servers, bridge):
    def committed():
        is_known = name in [group.name for group in admin.groups()]
        return is_known and [one.offset for one in admin.describe_group(name).offsets]

    admin.create_topic(name, 2)
    archive.record(0, 1, partition=1)
    with Producer(servers, transactional_id=name) as producer, producer.transaction() as transaction:
        transaction.send(name, b'{"n": 1}', partition=0).result()
        running = bridge(*archive.arguments, "--until-end").ready()
        wait_for(lambda: committed() == [0, 1], PATIENCE, "the offsets of both partitions")
        assert archived(archive.folder) == [0]
    running.wait_to_say("2 messages, 0 dropped")


@pytest.mark.long
def test_a_bridge_reports_what_waited_in_a_deleted_topic(archive, topic, admin, bridge):
    archive.record(0, 3)
    running = bridge(*archive.arguments).ready()
    wait_for_position(admin, topic, 0)
    admin.delete_topic(topic)
    running.wait_to_say(f"was deleted or lost, and at least offsets 0 to 2 of {topic}/0 were not archived")


@pytest.mark.long
def test_a_query_notes_what_a_bridge_saw_in_a_deleted_topic(archive, topic, admin, bridge, run):
    archive.record(0, 1)
    run(*archive.arguments, "--until-end", "--group", f"{topic}_first")
    archive.record(1, 3)
    running = bridge(*archive.arguments).ready()
    wait_for_position(admin, topic, 1)
    admin.delete_topic(topic)
    running.wait_to_say("were not archived")
    assert "lacks 2 offsets" in notes(archive)[-1]
