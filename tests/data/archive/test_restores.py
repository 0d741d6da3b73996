"""An archive goes on after a restore, has each record once, and names the restore."""

from __future__ import annotations

import pytest
from support.archives import Archive, archived
from support.bridges import wait_for_position
from support.patience import PATIENCE

from zbroker import Admin, TopicPartition
from zbroker.backup import restore
from zbroker.backup.backup_folder import BackupFolder
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.data.archive.folders import open_store
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.parquet.partition import PartitionArchiver, Waiting
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source
from zbroker.protocol.batch import read_header
from zbroker.testing.nodes import wait_for

RESTORED = "was restored from a backup that lacks"


@pytest.fixture
def archive(site, run, name, tmp_path):
    """The archive of a topic whose backup has the records 0 to 2."""
    archive = Archive(site.servers, run, name, tmp_path / "archive")
    archive.record(0, 1)
    archive.catch_up()
    archive.record(1, 3)
    site.back_up()
    return archive


@pytest.fixture(params=["cluster", "topic"])
def put_back(site, name, tmp_path, request):
    def restore_topic():
        with Admin(site.servers, PATIENCE) as admin:
            admin.delete_topic(name)
        restore(site.servers, tmp_path / "site/backup", [name])

    return site.restore if request.param == "cluster" else restore_topic


def test_a_stopped_bridge_warns_only_if_it_was_beyond_the_backup(archive, put_back):
    for number, warnings in ((10, 0), (20, 1), (30, 1)):
        put_back()
        archive.record(number, number + 1)
        said = archive.catch_up()
        assert len(said.splitlines()) == said.count(RESTORED) == said.count("from offset 3 on") == warnings
        assert archive.catch_up() == ""
    assert archived(archive.folder) == archive.numbers() == [0, 1, 2, 10, 20, 30]


def test_records_that_a_restore_omits_below_its_end_stay_in_the_archive(archive, site, monkeypatch):
    def first_batch(folder, copy, *_):
        piece, _ = next(folder.read(copy, copy.files[0], 1 << 20))
        yield piece[: read_header(piece).size], 1

    archive.catch_up()
    monkeypatch.setattr(BackupFolder, "batches", first_batch)  # as for a transaction that was open at the backup
    site.restore()
    archive.record(10, 11)
    assert RESTORED in archive.catch_up()
    assert archived(archive.folder) == archive.numbers() == [0, 1, 2, 10]


def test_only_waiting_records_that_the_backup_lacks_are_reported(archive, put_back, name):
    said = []
    settings = BridgeSettings(parse_source(f"topic:{name}"), parse_sink("parquet:x"), group=name)
    job = BridgeRun(settings, print, said.append)
    with BatchClient(archive.servers, PATIENCE) as client:
        store = open_store(str(archive.root))
        archiver = PartitionArchiver(job, client, store, TopicPartition(name, 0), None, is_new_archive=False)
        for _ in range(2):
            before = find_topic(client, name)
            put_back()
            for end in (3, 5):
                archiver.report_lost(Waiting(before, range(1, end)), is_replaced=True)
            assert f"{RESTORED} at least offsets 3 to 4 " in said.pop()
            assert (said, job.dropped) == ([], 0)


@pytest.mark.long
def test_a_running_bridge_goes_on_through_two_restores(archive, put_back, bridge, name):
    running = bridge(*archive.arguments, "--every", "1s").ready()
    archive.record(3, 4)
    with Admin(archive.servers, PATIENCE) as admin:
        wait_for_position(admin, name, 4)
    for number in (10, 20):
        put_back()
        archive.record(number, number + 1)
        wait_for(lambda last=number: last in archived(archive.folder), PATIENCE, "the next file")
    assert archived(archive.folder) == [0, 1, 2, 3, 10, 20]
    assert running.said.count(RESTORED) == 2
    assert "new topic" not in running.said
