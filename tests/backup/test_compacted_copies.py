"""`--prune` drops what compaction has removed, and nothing that only the backup has."""

from __future__ import annotations

import errno
import itertools
import os
import shutil

import pytest
from backup.test_changed_cluster import Cluster, fetched, files, manifest, run
from msgspec.structs import replace

from zbroker.backup import compacted_copies
from zbroker.backup.app_logs import saved_records
from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.backup_job import BackupJob
from zbroker.errors import DataDamaged, Diverged, ServersUnreachable, UnknownTopic
from zbroker.protocol.batch import COMPACTED, encode_batch, stamp
from zbroker.protocol.erasures import make_erasure

ROWS = [(b"a", b"1"), (b"b", b"1"), (b"c", b"1"), (b"a", b"2"), (b"b", None), (b"d", b"1")]
ALL = list(range(len(ROWS)))


class Table(Cluster):
    """It has `ROWS`, without the offsets in `removed`."""

    def __init__(self, partitions=1):
        super().__init__(partitions, cleanup="compact", tombstone_grace="1d")
        self.end, self.compacted_below, self.removed = len(ROWS), 0, set()
        self.change = -1, None
        """After how many reads a function changes the table."""

    def read(self, topic, partition, offset, epoch=-1, *, size, packs=False):
        if len(self.reads) == self.change[0]:
            self.change[1](self)
        super().read(topic, partition, offset, epoch, size=size)
        while offset in self.removed:
            offset += 1
        made = b""
        if offset < self.end:
            made = encode_batch([(0, *ROWS[offset], ())], base_timestamp=1, max_timestamp=1)
            stamp(made, base_offset=offset, append_time=1, run_time=1, leader_epoch=1, stamp_attributes=COMPACTED)
        reply, batches = fetched(made, offset + bool(made), self)
        reply.compacted_below = self.compacted_below
        return reply, batches


def compacted(saved, partitions=1):
    """Returns a table that was saved, and then compacted."""
    table = Table(partitions)
    run(table, saved)
    table.compacted_below, table.removed = 5, {0, 1}
    return table


def offsets(saved):
    with BackupFolder(saved, create=False) as folder:
        return [offset for offset, _, _ in saved_records(folder, folder.load().topics[0].partitions[0])]


def test_only_pruning_drops_replaced_rows_and_later_their_tombstones(tmp_path):
    table = compacted(tmp_path)
    run(table, tmp_path)
    assert offsets(tmp_path) == ALL
    report = run(table, tmp_path, prune=True)
    assert (report.problems, report.new_records, offsets(tmp_path)) == ([], 0, [2, 3, 4, 5])
    table.tombstones, table.removed = 5, {0, 1, 4}
    assert (run(table, tmp_path, prune=True).problems, offsets(tmp_path)) == ([], [2, 3, 5])
    assert len(list(files(tmp_path))) == 1


def test_a_partition_is_copied_again_only_once_compaction_has_removed_something(tmp_path):
    table = compacted(tmp_path)
    table.removed = set()  # the compaction has only begun
    assert run(table, tmp_path, prune=True).new_bytes == 0
    table.removed = {0, 1}
    assert run(table, tmp_path, prune=True).new_bytes > 0
    table.compacted_below = 6
    assert run(table, tmp_path, prune=True).new_bytes == 0


@pytest.mark.parametrize("lost", [2, 3, 4], ids=["only value", "last value", "tombstone"])
def test_a_row_that_the_cluster_has_lost_stays(tmp_path, lost):
    table = compacted(tmp_path)
    table.removed.add(lost)
    (problem,) = run(table, tmp_path, prune=True).problems
    assert f"lacks the record at offset {lost}" in problem
    assert (offsets(tmp_path), len(list(files(tmp_path)))) == (ALL, 1)


@pytest.mark.parametrize("error", [DataDamaged("bad disk", first=3, next=4), ServersUnreachable("down")])
def test_the_old_copy_stays_if_the_cluster_cannot_be_read(tmp_path, error):
    table = compacted(tmp_path)
    table.errors[0, 3] = [error]
    (problem,) = run(table, tmp_path, prune=True).problems
    assert problem.startswith("replaced and deleted records of t/0 stay")
    assert offsets(tmp_path) == ALL


def test_a_history_that_changes_during_the_new_copy_sets_the_old_one_aside(tmp_path, monkeypatch):
    table, old = compacted(tmp_path), list(files(tmp_path))

    def read(topic, partition, offset, *rest, **options):
        if offset == 3 and (0, 6) not in table.errors:
            table.errors[0, 6] = [Diverged("another history")] * 2
        return Table.read(table, topic, partition, offset, *rest, **options)

    monkeypatch.setattr(table, "read", read)
    assert "has other records" in run(table, tmp_path, prune=True).notes[0]
    assert set(old) < set(files(tmp_path))


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left"), KeyboardInterrupt()])
def test_a_new_copy_that_cannot_be_written_costs_no_record(tmp_path, monkeypatch, error):
    table = Table()
    table.end = 5
    run(table, tmp_path)
    table.end, table.compacted_below, table.removed = 6, 5, {0, 1}
    open_file = BackupFolder._file

    def failing(folder, path, size):
        if size and path.parent.name == "0.2":
            raise error
        return open_file(folder, path, size)

    with monkeypatch.context() as patch:
        patch.setattr(BackupFolder, "_file", failing)
        if isinstance(error, OSError):
            assert "No space left" in run(table, tmp_path, prune=True).problems[0]
            assert manifest(tmp_path).finished >= manifest(tmp_path).started
        else:
            with pytest.raises(KeyboardInterrupt):
                run(table, tmp_path, prune=True)
    assert (offsets(tmp_path), len(list(files(tmp_path)))) == (ALL, 1)
    assert (run(table, tmp_path, prune=True).problems, offsets(tmp_path)) == ([], [2, 3, 4, 5])


def test_a_run_that_cannot_save_another_partition_changes_no_copy(tmp_path):
    table = compacted(tmp_path, partitions=2)
    table.errors[1, 6] = [ServersUnreachable("down")]
    assert len(run(table, tmp_path, prune=True).problems) == 1
    assert offsets(tmp_path) == ALL


def test_records_that_saved_jobs_need_stay(tmp_path, monkeypatch):
    table = compacted(tmp_path)
    table.start = 1
    monkeypatch.setattr(compacted_copies, "removed_below", lambda *_: {0: 0})
    report = run(table, tmp_path, prune=True)
    assert (report.problems, "saved jobs" in report.notes[0], offsets(tmp_path)) == ([], True, ALL[1:])


def erase_c(table):
    table.topics = [replace(table.topics[0], erasures=[make_erasure("e", [(6, 1)], [b"c"])])]
    table.removed.add(2)


def delete_c(table):
    """Its tombstone at offset 6 has come and gone."""
    table.end = table.compacted_below = table.tombstones = 7
    table.removed |= {2, 4, 6}


def expire_some(table):
    table.start = 4


def expire_all(table):
    table.start = table.end = 7


def delete_topic(table):
    table.topics, table.errors = [], {(0, offset): [UnknownTopic("t")] * 9 for offset in range(7)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "left"),
    [(erase_c, [3, 4, 5]), (delete_c, [3, 5]), (expire_some, [4, 5]), (expire_all, []), (delete_topic, None)],
)
def test_what_a_healthy_cluster_does_before_any_read_is_no_problem(tmp_path, change, left):
    for moment in itertools.count(1):
        saved = tmp_path / str(moment)
        table = compacted(saved)
        table.topics[0].settings["tombstone_grace"] = "0s"
        table.reads, table.change = [], (moment, change)
        report = run(table, saved, prune=True)
        if len(table.reads) <= moment:
            break
        assert (report.problems, report.warnings, run(table, saved, prune=True).problems) == ([], [], []), moment
        assert (offsets(saved) if manifest(saved).topics else None) == left, moment
    assert moment > 5


def test_an_interrupted_run_keeps_the_cut_if_the_new_copy_ends_there(tmp_path, monkeypatch):
    table = compacted(tmp_path)
    with BackupFolder(tmp_path, create=False) as folder:
        known = folder.load()
        known.topics[0].partitions[0].cut = 7
        folder.save(known)

    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(BackupJob, "_reach_cut", interrupt)
    with pytest.raises(KeyboardInterrupt):
        run(table, tmp_path, prune=True)
    assert (manifest(tmp_path).topics[0].partitions[0].cut, offsets(tmp_path)) == (7, [2, 3, 4, 5])


@pytest.mark.slow
def test_a_kill_at_any_step_leaves_a_whole_copy_and_the_next_run_goes_on(tmp_path, monkeypatch):
    saved, killed = tmp_path / "saved", []
    table = compacted(saved)

    def kill_before(step):
        def wrapper(*arguments):
            killed.append(shutil.copytree(saved, tmp_path / str(len(killed))))
            return step(*arguments)

        return wrapper

    with monkeypatch.context() as patch:
        for owner, name in (os, "replace"), (BackupFolder, "remove"), (BackupFolder, "append"):
            patch.setattr(owner, name, kill_before(getattr(owner, name)))
        run(table, saved, prune=True)
    assert {tuple(offsets(left)) for left in killed} == {tuple(ALL), (2, 3, 4, 5)}
    for left in killed:
        assert (run(table, left, prune=True).problems, offsets(left), len(list(files(left)))) == ([], [2, 3, 4, 5], 1)
