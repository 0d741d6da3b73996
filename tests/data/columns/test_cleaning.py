"""The state folder loses what the cluster has deleted, and gives way when the disk fills."""

from __future__ import annotations

import os
import shutil
from types import SimpleNamespace
from unittest import mock

import psutil
import pytest
from data.columns.test_partition_files import Reader
from data.columns.test_queries import START, ask, numbers, record
from support.patience import PATIENCE
from support.state_folder import StateFolder

from zbroker import Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.core.broker.requests.authorizer import Authorizer
from zbroker.data.columns import folder, partition_files
from zbroker.shared import column_files
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import NodeProcess, running_node, wait_for


def test_any_query_removes_the_deleted_records_of_all_topics(state, servers, admin, name):
    for topic in (f"{name}a", f"{name}b", f"{name}c"):
        admin.create_topic(topic, retention="forever")
        record(servers, topic, 0, 9)
        numbers(servers, topic)
    admin.delete_records(f"{name}a", 0, 4)
    admin.delete_topic(f"{name}b")
    admin.alter_topic(f"{name}c", cleanup="compact")
    ask(servers, "select 1")
    assert state.offsets() == [(6, 9)]
    assert numbers(servers, f"{name}a") == [4, 5, 6, 7, 8]


def test_files_with_the_names_of_0_27_lose_their_erased_records(state, servers, admin, topic):
    record(servers, topic, 0, 3)
    numbers(servers, topic)
    [file] = state.files()
    file.rename(file.with_name(f"0_3_{START}_{START + 2000}_0a1b2c3d.parquet"))
    admin.erase_records(topic, since=0)
    ask(servers, "select 1")
    assert list(file.parent.iterdir()) == []


def test_a_user_with_few_rights_cleans_without_a_refusal(state, tmp_path, monkeypatch):
    monkeypatch.setattr(Authorizer, "on_forbidden", refusal := mock.Mock())
    cluster_key(tmp_path / "admin.key").write()
    with running_node(tmp_path / "node", key=tmp_path / "admin.key") as node:
        node.admin.add_user("guest", tmp_path / "guest.key", read="other")
        with Producer(node.servers, key=node.key) as producer:
            for topic in ("kept", "deleted"):
                node.admin.create_topic(topic)
                producer.send_many(topic, [b'{"n": 1}'] * 3).result(PATIENCE)
                numbers(node.servers, topic, key=node.key)
        node.admin.delete_topic("deleted")
        ask(node.servers, "select 1", key=tmp_path / "guest.key")
        assert [one.name for one in column_files.topic_folders(state.path / "columns")] == ["kept"]
        refusal.assert_not_called()


def test_another_clusters_files_stay_until_they_are_long_unused(state, servers, topic, site):
    record(servers, topic, 0, 3)
    numbers(servers, topic)
    ask(site.servers, "select 1")
    [file] = state.files()
    os.utime(file.parent.parent, (0, 0))
    ask(site.servers, "select 1")
    assert list((state.path / "columns" / "topics").iterdir()) == []


def test_only_the_links_of_dead_readers_are_removed(state, servers, topic):
    record(servers, topic, 0, 3)
    result = ask(servers, f"select sum(n) from {topic}")
    [link] = state.links()
    shutil.copytree(link.parent, link.parent.with_name("deadbeef"))
    others = state.path / "columns" / "readers" / "not a reader"
    others.mkdir()
    os.utime(others, (0, 0))
    ask(servers, "select 1")
    assert (state.links(), others.exists(), result.fetchall()) == ([link], True, [(3,)])


@pytest.fixture
def disk(state, monkeypatch):
    """A disk of 1,000 units, of which each file takes one. Set `others` to fill it."""
    disk = SimpleNamespace(others=0)

    def usage(_path):
        used = disk.others + len({path.stat().st_ino for path in state.files() + state.links()})
        return SimpleNamespace(used=used, free=1000 - used)

    monkeypatch.setattr(column_files.shutil, "disk_usage", usage)
    return disk


def test_the_oldest_files_give_way_first(state, disk, servers, topic):
    record(servers, topic, 0, 12)
    ask(servers, f"select 1 from {topic}").close()
    for link in state.links():
        link.unlink()
    disk.others = 898
    ask(servers, "select 1")
    assert state.offsets() == [(6, 9), (9, 12)]


def test_no_file_takes_the_last_tenth_of_a_nodes_disk(state, disk, servers, topic, monkeypatch):
    record(servers, topic, 0, 12)
    disk.others = 950
    result = ask(servers, f"select sum(n) from {topic}")
    assert (result.fetchall(), state.files(), state.links()) == ([(66,)], [], [])
    monkeypatch.setattr(folder, "MEMORY_BYTES_MAX", 0)
    with pytest.raises(folder.NoRoom, match="less than a tenth of the disk is free"):
        numbers(servers, topic)
    monkeypatch.setattr(folder, "_is_own_address", lambda _host: False)
    assert (numbers(servers, topic), state.files()) == (list(range(12)), []), "another machine keeps private files"


def test_a_merge_without_room_is_not_repeated_for_each_new_file(state, disk, servers, topic, monkeypatch):
    merge = mock.Mock(wraps=partition_files.merge_parts)
    monkeypatch.setattr(partition_files, "merge_parts", merge)
    disk.others = 900 - 16
    with BatchClient(servers, timeout=PATIENCE) as client:
        reader = Reader(client, topic)
        for first, end in ((0, 48), (48, 51), (51, 54)):
            record(servers, topic, first, end)
            reader.catch_up()
        assert (merge.call_count, len(reader.values()[0])) == (1, 54)


def test_a_node_takes_files_from_running_readers_last(state, disk, servers, topic):
    record(servers, topic, 0, 6)
    result = ask(servers, f"select sum(n) from {topic}")
    disk.others = 950
    column_files.give_way(state.path / "columns")
    assert (state.files(), len(state.links())) == ([], 2)
    column_files.give_way(state.path / "columns", takes_from_readers=True)
    assert (state.links(), result.fetchall()) == ([], [(15,)])


@pytest.mark.real_starts
def test_a_node_cleans_its_services_folder_without_pyarrow(tmp_path, monkeypatch):
    monkeypatch.setenv("_ZBROKER_COLUMNS_INTERVAL_S", "0.1")
    monkeypatch.delenv("ZBROKER_STATE_DIR", raising=False)
    node = NodeProcess(tmp_path).start()
    try:
        state = StateFolder(node.data / "app-state", monkeypatch)
        for topic in ("a", "b"):
            node.admin.create_topic(topic, retention="forever")
            record(node.servers, topic, 0, 9)
            numbers(node.servers, topic)
        node.admin.delete_records("a", 0, 4)
        node.admin.delete_topic("b")
        wait_for(lambda: state.offsets() == [(6, 9)], PATIENCE, "the node to remove the files")
        record(node.servers, "a", 9, 12)
        numbers(node.servers, "a")
        killed = state.path / "view-cache-killed"
        killed.mkdir()
        (killed / "lock").touch()
        node.admin.erase_records("a", until=START + 7000)
        wait_for(lambda: state.offsets() == [(9, 12)] and not killed.exists(), PATIENCE, "the erased records to go")
        assert not any("arrow" in mapped.path for mapped in psutil.Process(node.pid).memory_maps())
    finally:
        node.close()
