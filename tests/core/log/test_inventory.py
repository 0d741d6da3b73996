"""A log that gets its files at its first write, and the inventory by which it notices that it has lost them."""

from __future__ import annotations

import contextlib
import errno
import random

import pytest
from core.log.world import FOLDER, SMALL, World

from zbroker.core.log import AppendFailed, EpochBegun, Log, LogOpened, LogTruncated, file_names, inventory
from zbroker.core.log.flushed_ends import FlushedEnd, SaveFlushedEnds
from zbroker.core.log.verifier import verify_folder
from zbroker.core.log.write_requests import DeleteFolder
from zbroker.errors import LimitReached
from zbroker.testing.simulator.disk import PowerLost, SimulatedDisk

OPERATIONS = range(1, 36)
"""More than a first write, or a recovery from a loss, makes on the disk."""


class LazyWorld(World):
    def open(self, settings=SMALL):
        self.storage.discard()
        self.log = Log(FOLDER, settings, self.storage)
        self.log.make_lazy()
        self.log.open()
        assert isinstance(self.run()[-1], LogOpened)

    def write(self, records=1, epoch=3):
        self.log.append(*self.make(records, epoch=epoch))
        return self.run()

    def interrupt(self, operation, action, *, loses_power=True):
        """Runs an action, and ends the process in the middle of an operation on the disk."""
        self.disk.crash_at = self.disk.operations + operation
        with contextlib.suppress(PowerLost):
            action()
        if loses_power:
            self.disk.lose_power()
        else:
            self.disk.restart()


@pytest.fixture(params=["simulated", "real"])
def lazy(request, tmp_path):
    world = LazyWorld(tmp_path if request.param == "real" else None)
    world.open()
    yield world
    if world.root is not None:
        world.files.close()


def written(seed=0):
    world = LazyWorld(None, seed)
    world.open()
    world.write(5)
    return world


def test_epochs_truncations_and_closing_make_no_file(lazy):
    lazy.log.begin_epoch(1)
    assert lazy.run() == [EpochBegun(1)]
    lazy.log.truncate("token", 0)
    assert lazy.run() == [LogTruncated("token", 0)]
    assert lazy.log.last_epoch == -1
    lazy.log.begin_epoch(2)
    lazy.tick(3_600_000)
    assert lazy.close().clean
    assert lazy.files.list("") == []


def test_the_first_write_saves_the_epochs_before_it(lazy):
    assert lazy.log.begin_first_epoch(1)
    assert not lazy.log.begin_first_epoch(2)
    lazy.log.begin_epoch(3)
    lazy.write(2)
    assert inventory.listed_folders(lazy.files) == [FOLDER]
    lazy.open()
    assert lazy.log.end_offset == 2
    assert lazy.log.epochs.entries == [(1, 0), (3, 0)]
    assert not lazy.log.damaged


def test_a_new_follower_begins_at_the_leaders_log_start(lazy):
    lazy.log.truncate_fully("token", 40, 2)
    assert lazy.run() == [LogTruncated("token", 40)]
    assert inventory.is_listed(lazy.files, FOLDER)
    lazy.open()
    assert lazy.log.start_offset == lazy.log.end_offset == 40


def test_a_new_follower_remembers_that_the_leader_is_compacted(lazy):
    lazy.log.record_compacted_below("token", 7)
    assert lazy.run() == [LogTruncated("token", 0)]
    lazy.open()
    assert lazy.log.cleaner.state.compacted_below == 7


@pytest.mark.slow
@pytest.mark.parametrize("loses_power", [True, False])
def test_a_crash_in_the_first_write_is_no_loss_and_the_next_write_is_safe(loses_power):
    ends = set()
    for operation in OPERATIONS:
        for seed in range(4):
            world = LazyWorld(None, seed)
            world.open()
            world.interrupt(operation, world.write, loses_power=loses_power)
            flushed = world.log.flushed_offset
            world.open()
            assert not world.log.damaged, (operation, seed)
            assert world.log.end_offset >= flushed
            ends.add(world.log.end_offset)
            world.write()
            end = world.log.flushed_offset
            assert inventory.is_listed(world.disk, FOLDER)
            world.disk.lose_power()
            world.open()
            assert world.log.end_offset == end > 0, (operation, seed)
    assert ends == {0, 1}


def test_no_batch_is_written_before_the_entry_is_on_disk():
    world = LazyWorld(None)
    world.open()
    entries = []

    def note_entry(kind, path):
        if kind == "write" and path.endswith(file_names.LOG):
            entries.append(world.disk.after_power_loss(inventory.entry_path(FOLDER)))

    world.disk.hook = note_entry
    world.write()
    assert set(entries) == {b""}


@pytest.mark.parametrize("refused", ["topics", inventory.FOLDER])
def test_a_first_write_that_the_system_refuses_succeeds_later(refused):
    world = LazyWorld(None)
    world.open()

    def refuse(kind, path):
        if kind == "make_folder" and path.startswith(refused):
            raise OSError(errno.EACCES, "permission denied", path)

    world.disk.hook = refuse
    (failed,) = world.write()
    assert isinstance(failed, AppendFailed)
    assert isinstance(failed.error, LimitReached)
    assert "permission denied" in str(failed.error)
    assert world.log.end_offset == 0
    world.tick(1000)
    world.disk.hook = None
    world.tick(1000)
    world.write()
    world.disk.lose_power()
    world.open()
    assert world.log.end_offset == 1


@pytest.mark.parametrize("lost", [FOLDER, "topics/t", "topics"])
def test_a_log_that_has_lost_its_folder_is_damaged(lazy, lost):
    lazy.write(5)
    lazy.close()
    lazy.files.remove_folder(lost)
    assert "has lost its files" in verify_folder(lazy.files, FOLDER).problems[0]
    for _ in range(2):
        lazy.open()
        assert lazy.log.damaged == [(0, 1)]


def test_the_damage_reaches_as_far_as_the_log_is_known_to_have_reached():
    world = written()
    SaveFlushedEnds(owner="", lane="flush", ends=[FlushedEnd(FOLDER, 9, 5)], flush_folder=True).run(world.disk)
    world.disk.lose_file(FOLDER)
    world.open()
    assert world.log.damaged == [(0, 5)]
    world.write()
    assert world.log.flushed_offset == 6


@pytest.mark.slow
def test_a_crash_does_not_hide_a_loss():
    for operation in OPERATIONS:
        for seed in range(3):
            world = written(seed)
            world.disk.lose_file(FOLDER)
            world.interrupt(operation, world.open)
            world.open()
            assert world.log.damaged == [(0, 1)], (operation, seed)


@pytest.mark.slow
@pytest.mark.parametrize("deleted", [FOLDER, "topics/t"])
def test_a_deleted_log_is_not_lost(deleted):
    ends = set()
    for operation in range(1, 10):
        for seed in range(4):
            world = written(seed)
            world.close()
            world.interrupt(operation, lambda world=world: DeleteFolder(owner=deleted, lane="flush").run(world.disk))
            world.open()
            assert not world.log.damaged, (operation, seed)
            ends.add(world.log.end_offset)
    assert ends == {0, 5}


@pytest.mark.parametrize("is_open", [True, False])
def test_a_log_from_before_the_upgrade_gets_its_entry(is_open):
    world = LazyWorld(None)
    World.open(world)
    world.write(5)
    assert not world.disk.list(inventory.FOLDER)
    if is_open:
        world.log.make_lazy()
        world.run()
    else:
        world.close()
        world.open()
    assert world.disk.after_power_loss(inventory.entry_path(FOLDER)) == b""
    assert world.log.end_offset == 5


@pytest.mark.parametrize("failing", ["topics/t", "topics", ""])
def test_a_folder_whose_flush_has_failed_is_created_again_and_outlasts_a_power_cut(failing, monkeypatch):
    disk = SimulatedDisk(random.Random(0))
    flush_folder = SimulatedDisk.flush_folder

    def fail_one(self, folder):
        self.fail_flushes = int(folder == failing)
        flush_folder(self, folder)

    with monkeypatch.context() as patch:
        patch.setattr(SimulatedDisk, "flush_folder", fail_one)
        with pytest.raises(OSError, match="input/output"):
            inventory.create_folder(disk, "topics/t/0")
    inventory.create_folder(disk, "topics/t/0")
    disk.lose_power()
    disk.is_off = False
    assert disk.list("topics/t") == ["0"]
