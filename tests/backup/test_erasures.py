"""Backups of topics with erasures: the bytes leave the folder, and all other records come back."""

import contextlib
import errno
import itertools
import os
import shutil

import pytest
from backup.cluster_content import records
from msgspec.structs import replace
from support.patience import PATIENCE

from zbroker import Admin, Producer
from zbroker.backup import (
    backup,
    backup_folder,
    backup_job,
    erased_files,
    file_checks,
    manifest,
    old_versions,
    partition_copier,
    restore,
    restore_job,
)
from zbroker.backup.backup_folder import BackupFolder
from zbroker.client.admin import erase_operations
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.errors import BackupError, InvalidRequest
from zbroker.protocol.batch import encode_batch, iter_batches, stamp
from zbroker.protocol.chunks import single_batches
from zbroker.protocol.erasures import make_erasure
from zbroker.protocol.packs import make_pack
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow

NAME = b"Quillfeather"
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node")) as running:
        yield running


class Saved:
    """A topic and its backup."""

    def __init__(self, servers, admin, folder):
        self.servers, self.admin, self.folder = servers, admin, folder
        self.topic = f"meters-{next(NUMBERS)}"
        admin.create_topic(self.topic, partitions=2)

    def send(self, keys, **settings):
        with Producer(self.servers, **{"compression": "none"} | settings) as producer:
            for key, partition in itertools.product(keys, (0, 1)):
                producer.send(self.topic, b"reading " * 20, key, partition=partition)

    def erase(self):
        self.admin.erase_records(self.topic, keys=[NAME])

    def back_up(self):
        return backup(self.servers, self.folder, [self.topic])

    def files_with_name(self):
        return [path for path in self.folder.rglob("*") if path.is_file() and NAME in path.read_bytes()]

    def records(self):
        return records(self.servers, self.topic)

    def restored(self, **options):
        self.admin.delete_topic(self.topic)
        restore(self.servers, self.folder, [self.topic], **options)
        return self.records()

    def manifest(self):
        return manifest.decode((self.folder / manifest.NAME).read_bytes(), "")


@pytest.fixture
def saved(node, tmp_path, monkeypatch):
    """Each partition has three files, and the name is in the first and the last."""
    monkeypatch.setattr(backup_folder, "FILE_SIZE", 1)
    with Admin(node.servers) as admin:
        saved = Saved(node.servers, admin, tmp_path / "saved")
        for keys in ([NAME, b"a", NAME], [b"b"], [b"c", NAME]):
            saved.send(keys)
            saved.back_up()
        assert len(saved.files_with_name()) >= 4
        yield saved


@pytest.mark.parametrize("has_links", [True, False])
def test_the_next_backup_lacks_the_erased_records_and_keeps_those_that_only_it_has(saved, monkeypatch, has_links):
    def refuse(*_):
        raise OSError(errno.EPERM, "no links")

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    assert saved.manifest().format == manifest.FORMAT
    saved.erase()
    saved.send([b"later"])
    expected = saved.records()
    saved.admin.delete_records(saved.topic, 0, 4)
    report = saved.back_up()
    assert (report.problems, report.damaged, saved.files_with_name()) == ([], [], [])
    assert saved.manifest().format == manifest.FORMAT_WITH_OLD_COPIES
    assert saved.restored(removed=True) == expected
    assert [record[3] for record in expected] == [b"a", b"b", b"c", b"later"] * 2


def test_later_records_of_the_key_stay_and_files_are_searched_once(saved, monkeypatch):
    saved.erase()
    saved.send([NAME])
    saved.back_up()
    monkeypatch.setattr(erased_files, "_has_erased", pytest.fail)
    saved.send([b"d"])
    assert not saved.back_up().problems
    assert [record[3] for record in saved.restored()] == [b"a", b"b", b"c", NAME, b"d"] * 2


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
def test_a_first_backup_restores_batches_without_any_record(saved, compression):
    saved.send([NAME, b"d"] * 50, compression=compression)
    saved.send([NAME] * 50, compression=compression)
    saved.erase()
    shutil.rmtree(saved.folder)
    saved.back_up()
    expected, ends = saved.records(), saved.admin.offsets(saved.topic)
    assert saved.files_with_name() == []
    assert (saved.restored(), saved.admin.offsets(saved.topic)) == (expected, ends)


def test_a_compacted_topic_with_a_schema_comes_back_with_its_tombstones(saved):
    saved.admin.alter_topic(saved.topic, cleanup="compact")
    saved.admin.set_schema(saved.topic, {"type": "object"}, force=True)
    saved.erase()
    assert not saved.back_up().problems
    expected = saved.records()
    assert [record[4] for record in expected if record[3] == NAME] == [None, None]
    assert saved.restored() == expected


def test_old_versions_and_tombstones_leave_the_backup_when_they_have_left_a_views_topic(saved):
    admin, name = saved.admin, saved.topic
    admin.alter_topic(name, cleanup="compact")
    with Producer(saved.servers, compression="none") as producer:
        for partition in (0, 1):
            producer.send(name, None, NAME, partition=partition)
    saved.back_up()
    admin._run(erase_operations.compact_topic(name))
    wait_for(lambda: not find_topic(admin, name).erasing, PATIENCE, "the compaction")
    saved.back_up()
    assert sum(path.read_bytes().count(NAME) for path in saved.files_with_name()) == 2
    assert saved.back_up().new_bytes == 0
    admin.alter_topic(name, tombstone_grace="0s")
    wait_for(lambda: len(saved.records()) == 6, PATIENCE, "the tombstones to go")
    saved.back_up()
    assert (saved.files_with_name(), saved.back_up().new_bytes) == ([], 0)
    (compaction,) = find_topic(admin, name).erasures
    assert len(saved.restored()) == 6
    assert [erasure.id for erasure in find_topic(admin, name).erasures] == [compaction.id]


@pytest.mark.parametrize("case", ["next backup", "first backup", "compacted during a backup", "many keys"])
def test_old_versions_leave_the_backup_before_they_have_left_the_leader(saved, monkeypatch, case):
    """The leader never gets its turn: only the backup hears of the compaction."""
    compactions = []
    metadata, read, run_parallel = BatchClient.metadata, BatchClient.read, backup_job.run_parallel

    def with_compaction(*arguments, **options):
        reply = metadata(*arguments, **options)
        reply.topics = [replace(one, erasures=tuple(compactions)) for one in reply.topics]
        return reply

    def read_without_it(client, topic, *arguments, **options):
        return read(client, replace(topic, erasures=()), *arguments, **options)

    def follow():
        with Producer(saved.servers, transactional_id=saved.topic) as producer, producer.transaction() as transaction:
            for partition in (0, 1):
                transaction.send(saved.topic, None, NAME, partition=partition)
                transaction.send(saved.topic, b"new", b"b", partition=partition)
        compactions.append(make_erasure("follows", [(end, 0) for end in saved.admin.offsets(saved.topic).values()]))
        saved.send([b"c"])

    saved.admin.alter_topic(saved.topic, cleanup="compact")
    monkeypatch.setattr(BatchClient, "metadata", with_compaction)
    monkeypatch.setattr(BatchClient, "read", read_without_it)
    monkeypatch.setattr(partition_copier, "_finished_compaction", lambda *_: "")
    if case == "compacted during a backup":
        with monkeypatch.context() as patch:
            patch.setattr(backup_job, "run_parallel", lambda *arguments: (run_parallel(*arguments), follow()))
            saved.back_up()
    else:
        follow()
    if case == "first backup":
        shutil.rmtree(saved.folder)
    if case == "many keys":
        monkeypatch.setattr(old_versions, "KEYS_AT_ONCE", 2)
    assert not saved.back_up().problems
    assert sum(path.read_bytes().count(NAME) for path in saved.files_with_name()) == 2
    monkeypatch.setattr(erased_files, "find_old_versions", pytest.fail)
    assert saved.back_up().new_bytes == 0
    monkeypatch.undo()
    old = b"reading " * 20
    expected = [(b"a", old), (b"c", old), (NAME, None), (b"b", b"new"), (b"c", old)]
    assert [record[3:5] for record in saved.restored()] == expected * 2


def test_a_transaction_that_was_open_at_the_cut_replaces_no_record(tmp_path):
    copy = manifest.SavedPartition(0, "topics/t-1/0", omitted=[(3, 4)])
    erasures = (make_erasure("e", [(4, 0)]),)
    topic = manifest.SavedTopic("t", "1", {"cleanup": "compact"}, [copy], erasures=erasures)
    whole = manifest.Manifest("id", "lab", topics=[topic])
    with BackupFolder(tmp_path, create=True) as folder:
        folder.append(copy, memoryview(batches([b"a", b"b", b"a", b"b"], 0)), 4, 4)
        folder.save(whole)
        assert erased_files.erase_in_files(folder, whole) == []
    assert to_restore(tmp_path) == [(0, 1), (0, 2), (0, 3)]


def test_an_erasure_during_a_backup_counts(saved, monkeypatch):
    def erase_afterwards(jobs, _stop):
        for job in jobs:
            job()
        saved.erase()

    saved.send([NAME])
    monkeypatch.setattr(backup_job, "run_parallel", erase_afterwards)
    saved.back_up()
    assert saved.files_with_name() == []


class Killed(BaseException):
    pass


@pytest.mark.parametrize("error", [Killed(), OSError(errno.ENOSPC, "full")], ids=["kill", "full disk"])
def test_a_backup_ends_at_each_disk_operation(saved, tmp_path, monkeypatch, error):
    """Each backup that is left is whole, and the next one finishes the work."""
    monkeypatch.setattr(erased_files, "FILE_SIZE", 1)
    saved.erase()
    expected = [record[:2] for record in saved.records()]
    before = shutil.copytree(saved.folder, tmp_path / "before")
    erase_in_files = erased_files.erase_in_files
    for step in itertools.count():
        calls = itertools.count()

        def failing(original, step=step, calls=calls):
            def call(*arguments, **options):
                if next(calls) >= step:
                    raise error
                return original(*arguments, **options)

            return call

        def erase_and_fail(*arguments):
            with monkeypatch.context() as patch:
                for owner, name in [(os, "link"), (os, "replace"), (backup_folder, "flush"), (BackupFolder, "_file")]:
                    patch.setattr(owner, name, failing(getattr(owner, name)))
                if isinstance(error, Killed):
                    patch.setattr(os, "unlink", failing(os.unlink))
                return erase_in_files(*arguments)

        with monkeypatch.context() as patch, contextlib.suppress(Killed, BackupError):
            patch.setattr(backup_job, "erase_in_files", erase_and_fail)
            saved.back_up()
        assert to_restore(saved.folder) == expected
        report = saved.back_up()
        assert (report.problems, report.damaged, saved.files_with_name()) == ([], [], [])
        assert to_restore(saved.folder) == expected
        if next(calls) <= step:
            break
        shutil.rmtree(saved.folder)
        shutil.copytree(before, saved.folder)
    assert step > 10


def to_restore(path):
    """Returns the partition and the offset of each record that a restore would send."""
    with BackupFolder(path, create=False) as folder:
        (topic,) = folder.load().topics
        return [
            (copy.partition, offset)
            for copy in topic.partitions
            for piece, _ in erased_files.without_erased(topic, copy.partition, folder.batches(copy, 0, 1 << 20))
            for batch in single_batches(piece, iter_batches(piece))
            for offset in batch.records(0)[0]
        ]


def test_a_restore_filters_files_that_a_backup_has_not_rewritten(saved, monkeypatch):
    saved.erase()
    monkeypatch.setattr(backup_job, "erase_in_files", lambda *_: [])
    saved.back_up()
    expected, (erasure,) = saved.records(), find_topic(saved.admin, saved.topic).erasures
    assert saved.files_with_name()
    assert saved.restored() == expected
    (carried,) = find_topic(saved.admin, saved.topic).erasures
    assert (carried.id, carried.ends, carried.made_in.end_offsets) == (erasure.id, (), (6, 6))


def test_a_restore_does_not_resume_behind_records_that_were_erased_since(saved, tmp_path, monkeypatch):
    def interrupt(*_):
        raise Killed

    with running_node(tmp_path / "target") as target:
        with monkeypatch.context() as patch, pytest.raises(Killed):  # noqa: PT012
            patch.setattr(restore_job._RestoreJob, "_open_all", interrupt)
            restore(target.servers, saved.folder)
        saved.erase()
        saved.back_up()
        with pytest.raises(InvalidRequest, match="delete the topic and restore it again"):
            restore(target.servers, saved.folder)


def test_a_damaged_file_is_named_and_not_rewritten(saved, monkeypatch):
    monkeypatch.setattr(file_checks, "CHECKED_BYTES", 0)
    damaged = saved.files_with_name()[0]
    intact = damaged.read_bytes()
    damaged.write_bytes(intact[:-1] + b"?")
    saved.erase()
    (problem,) = saved.back_up().problems
    assert "is damaged" in problem
    assert "erased records may stay in it" in problem
    (damaged,) = saved.files_with_name()
    assert damaged.read_bytes() == intact[:-1] + b"?"
    assert (saved.back_up().problems, saved.files_with_name()) == ([], []), "the next run saves it again"


def test_bytes_that_an_interrupted_backup_has_left_are_removed(saved):
    with next(path for path in saved.folder.rglob("*.log") if NAME not in path.read_bytes()).open("ab") as file:
        file.write(NAME)
    saved.erase()
    saved.back_up()
    assert saved.files_with_name() == []


def test_the_copy_that_a_topic_was_restored_from_loses_the_records_too(saved):
    saved.restored()
    saved.erase()
    assert (saved.back_up().problems, saved.files_with_name()) == ([], [])
    assert [topic.deleted for topic in saved.manifest().topics] == [True, False]


def batches(keys, epoch):
    found = bytearray()
    for offset, key in enumerate(keys):
        batch = encode_batch([(0, key, b"1", ())], base_timestamp=1, max_timestamp=1)
        stamp(batch, base_offset=offset, append_time=1, run_time=1, leader_epoch=epoch, stamp_attributes=0)
        found += batch
    return found


def test_packs_stay_packs_and_a_replaced_copy_loses_records_beyond_the_end(tmp_path):
    """The cluster has lost all records of epoch 0, and had 100 of epoch 1 at the erasure."""
    plain = batches([NAME, b"a"] * 100, 1)
    pack = make_pack(plain, *zip(*iter_batches(plain), strict=True))
    old, copy = manifest.SavedPartition(0, "topics/t-1/0"), manifest.SavedPartition(0, "topics/t-1/0.2")
    topic = manifest.SavedTopic("t", "1", {}, [copy], erasures=(make_erasure("e", [(100, 1)], [NAME]),))
    whole = manifest.Manifest("id", "lab", topics=[topic], replaced=[old.folder])
    with BackupFolder(tmp_path, create=True) as folder:
        folder.append(old, memoryview(batches([NAME, b"lost"] * 100, 0)), 200, 200)
        folder.append(copy, memoryview(pack), 200, 200, len(plain) - len(pack))
        folder.save(whole)
        assert erased_files.erase_in_files(folder, whole) == []
    replaced = (tmp_path / old.folder / old.files[0].name).read_bytes()
    assert (replaced.count(NAME), replaced.count(b"lost")) == (0, 100)
    assert to_restore(tmp_path) == [(0, offset) for offset in range(200) if offset % 2 or offset >= 100]
    assert topic.partitions[0].files[0].size < len(plain) / 4
