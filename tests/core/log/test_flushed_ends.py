"""The rounds of a node: which logs get a checkpoint, and what recovery notices by the file of flushed ends."""

from __future__ import annotations

import errno
import random

import msgspec
import pytest
from core.log.world import FOLDER, World, fail_at

from zbroker.core.log import Completion, Log, LogOpened, LogSettings, checkpoint, checkpoint_scheduler, flushed_ends
from zbroker.core.log.checkpoint_scheduler import FLUSH_WAIT_MS, ROUND_MS, CheckpointScheduler
from zbroker.core.log.checkpointer import BATCH_COST, CHECKPOINT_COST, CHECKPOINT_SOON_BYTES, PRODUCER_COST
from zbroker.core.log.flushed_ends import NAME, SLOT_SIZE, FlushedEnd, SaveFlushedEnds
from zbroker.core.log.verifier import verify_folder
from zbroker.testing.simulator.disk import SimulatedDisk

SETTINGS = LogSettings(segment_age=None, retention=None)


class Node(World):
    """A log that takes part in the rounds of a node."""

    def __init__(self, settings: LogSettings = SETTINGS) -> None:
        super().__init__(None)
        self.starts = 0
        self.open(settings)

    def open(self, settings: LogSettings | None = None) -> LogOpened:
        opened = super().open(settings)
        self.starts += 1
        self.scheduler = CheckpointScheduler(self.storage, self.starts)
        self.scheduler.add(self.log)
        self.scheduler.on_tick(self.now)
        return opened

    def deliver(self, completion: Completion) -> None:
        if isinstance(completion.request, SaveFlushedEnds):
            self.scheduler.on_saved(completion)
        else:
            super().deliver(completion)

    def wait_a_minute(self) -> None:
        for step in (ROUND_MS, FLUSH_WAIT_MS):
            self.now += step
            self.scheduler.on_tick(self.now)
            self.run()

    @property
    def recovery_point(self) -> int:
        return checkpoint.load(self.files, FOLDER).recovery_point

    def position_of(self, offset: int) -> int:
        return sum(map(len, self.kept(behind=offset)))


def node_with_recorded_end(fsync: str = "always") -> Node:
    """Returns a log with ten batches, of which only the file of flushed ends knows the last five."""
    node = Node(msgspec.structs.replace(SETTINGS, fsync=fsync, fsync_interval=10 * ROUND_MS))
    node.fill(5)
    node.checkpoint()
    node.fill(5)
    node.wait_a_minute()
    assert node.recovery_point == 5
    return node


# What is noticed ---


@pytest.mark.parametrize("fsync", ["always", "interval"])
@pytest.mark.parametrize("kept", [0, 3, 5, 9])
def test_a_shortened_file_is_damage_after_a_minute(fsync, kept):
    node = node_with_recorded_end(fsync)
    node.disk.lose_power()
    node.cut(node.segment(0), node.position_of(kept))
    assert "offsets below 10 had been on disk" in verify_folder(node.files, FOLDER).problems[-1]
    node.crash()
    assert node.log.end_offset == 10
    assert node.read_all() == (node.kept(behind=kept), [(kept, 10)])


@pytest.mark.parametrize(("first", "behind"), [(7, 10), (6, 9), (0, 10)])
def test_batches_that_read_as_zeros_are_damage_after_a_minute(first, behind):
    node = node_with_recorded_end("interval")
    begin = node.position_of(first)
    node.files.write(node.segment(0), begin, [bytes(node.position_of(behind) - begin)])
    node.crash()
    assert node.log.end_offset == 10
    assert node.read_all() == (node.kept(behind=first) + node.kept(behind), [(first, behind)])


@pytest.mark.parametrize("fsync", ["always", "interval"])
def test_a_lost_first_segment_is_damage_after_a_minute(fsync):
    node = Node(msgspec.structs.replace(SETTINGS, fsync=fsync))
    node.fill(4)
    node.wait_a_minute()
    node.remove(node.segment(0))
    node.crash()
    assert (node.log.end_offset, node.log.damaged) == (4, [(0, 4)])


def test_a_lost_first_segment_is_damage_after_a_tick_and_needs_no_checkpoint():
    node = Node()
    node.checkpoint()
    node.fill(4)
    node.scheduler.on_tick(node.now)
    node.run()
    assert node.recovery_point == 0
    node.remove(node.segment(0))
    node.crash()
    assert (node.log.end_offset, node.log.damaged) == (4, [(0, 4)])


@pytest.mark.parametrize("is_closed", [False, True])
def test_what_an_old_copy_of_the_folder_lacks_is_damage(is_closed):
    node = Node()
    node.fill(5)
    node.checkpoint()
    if is_closed:
        node.close()
    old = {name: node.files.read(f"{FOLDER}/{name}", 0, 1 << 20) for name in node.files.list(FOLDER)}
    node.crash()
    node.checkpoint()
    node.fill(5)
    node.wait_a_minute()
    for name in node.files.list(FOLDER):
        node.files.remove(f"{FOLDER}/{name}")
    for name, data in old.items():
        node.files.write(f"{FOLDER}/{name}", 0, [data])
    node.crash()
    assert (node.log.end_offset, node.log.damaged) == (10, [(5, 10)])


def test_the_end_is_recorded_again_after_a_crash():
    node = node_with_recorded_end()
    node.crash()
    for end in (12, 14):
        node.fill(2)
        node.wait_a_minute()
        assert flushed_ends.flushed_below(node.files, FOLDER, checkpoint.load(node.files, FOLDER)) == end


def test_damage_that_a_read_has_found_is_saved_within_a_minute():
    node = node_with_recorded_end()
    node.flip(node.segment(0), node.position_of(2) + 150)
    node.read_all()
    node.fill(1)
    node.wait_a_minute()
    node.crash()
    assert node.log.damaged == [(2, 3)]


@pytest.mark.parametrize(("call", "error"), [("write", errno.ENOSPC), ("flush", errno.EIO)])
def test_a_checkpoint_records_the_end_if_the_file_cannot(call, error):
    node = node_with_recorded_end()
    node.fill(1)
    fail_at(node, call, NAME, error)
    node.wait_a_minute()
    assert node.recovery_point == 11


def test_an_unreadable_file_is_overwritten_only_at_the_second_try():
    node = node_with_recorded_end()
    before = node.disk.durable(NAME)
    node.disk.make_unreadable(NAME, 0, 1)
    node.fill(1)
    node.wait_a_minute()
    assert node.disk.durable(NAME) == before
    node.fill(1)
    node.wait_a_minute()
    assert node.content(NAME) != before


# What is no damage ---


@pytest.mark.parametrize("end", [3, 5, 8, 10])
def test_a_truncated_log_has_not_lost_its_end(end):
    node = node_with_recorded_end()
    node.log.truncate("token", end)
    node.run()
    node.disk.lose_power()
    node.crash()
    assert (node.log.end_offset, node.log.damaged) == (end, [])


def test_a_log_that_is_truncated_while_its_end_is_saved_has_not_lost_it():
    node = node_with_recorded_end()
    node.fill(5)
    node.scheduler.on_tick(node.now + ROUND_MS)
    node.log.truncate("token", 12)
    node.run()
    node.crash()
    assert (node.log.end_offset, node.log.damaged) == (12, [])


def test_a_new_log_in_the_folder_of_a_deleted_log_has_not_lost_its_end():
    node = node_with_recorded_end()
    node.files.remove_folder(FOLDER)
    node.crash()
    node.fill(5)
    node.checkpoint()
    node.crash()
    assert (node.log.end_offset, node.log.damaged) == (5, [])


@pytest.mark.parametrize("position", [0, 20, 44, 53, 63])
def test_a_damaged_entry_is_ignored(position):
    node = node_with_recorded_end()
    node.flip(NAME, position)
    node.crash()
    assert (node.log.end_offset, node.log.damaged) == (10, [])


@pytest.mark.parametrize("call", ["size", "read"])
@pytest.mark.parametrize("error", [errno.EIO, errno.EBADMSG, errno.EISDIR])
def test_an_unreadable_file_keeps_no_log_from_opening(monkeypatch, call, error):
    node = node_with_recorded_end()
    working = getattr(node.disk, call)

    def failing(path, *arguments):
        if path == NAME:
            raise OSError(error, "as told", path)
        return working(path, *arguments)

    monkeypatch.setattr(node.disk, call, failing)
    assert verify_folder(node.files, FOLDER).intact
    node.crash()
    assert node.read_all() == (node.kept(), [])


def test_slots_of_deleted_logs_and_damaged_slots_are_used_again():
    disk = SimulatedDisk(random.Random(0))

    def save(*numbers: int) -> None:
        folders = [f"topics/{number:032x}/4095" for number in numbers]
        for folder in folders:
            disk.make_folder(folder)
            disk.write(f"{folder}/checkpoint", 0, [b"x"])
        ends = [FlushedEnd(folder, 7, 100 + number) for folder, number in zip(folders, numbers, strict=True)]
        SaveFlushedEnds(owner="", lane="flush", ends=ends, flush_folder=True).run(disk)

    save(0, 1, 2)
    disk.remove_folder(f"topics/{1:032x}")
    disk.flip_bits(NAME, 2 * SLOT_SIZE)
    save(3, 4, 5)
    save(5, 0)
    assert disk.size(NAME) == 4 * SLOT_SIZE
    known = checkpoint.Checkpoint(False, 0, 0, -1, -1, [], [], id=7)
    found = [flushed_ends.flushed_below(disk, f"topics/{number:032x}/4095", known) for number in range(6)]
    assert found == [100, 0, 0, 103, 104, 105]


# What it costs ---


def test_a_minute_costs_one_flush_and_an_idle_minute_nothing():
    node = node_with_recorded_end()
    node.fill(1)
    for expected in ([("write", NAME), ("flush", NAME)], []):
        calls = []
        node.disk.hook = lambda *call, calls=calls: calls.append(call)
        node.wait_a_minute()
        assert [call for call in calls if call[0] != "read"] == expected


def test_a_log_without_flushes_gets_none_from_a_round():
    node = Node(msgspec.structs.replace(SETTINGS, fsync="never"))
    node.fill(3)
    node.wait_a_minute()
    assert (node.log.flushed_offset, node.files.size(NAME)) == (0, -1)


def test_the_logs_with_the_most_to_scan_get_a_checkpoint_until_the_rest_fits_the_budget(monkeypatch):
    monkeypatch.setattr(checkpoint_scheduler, "SCAN_BUDGET", 3 * CHECKPOINT_COST)
    nodes = [Node() for _ in range(4)]
    scheduler = CheckpointScheduler(nodes[0].storage, 1)
    for node, share in zip(nodes, (0.5, 2, 1.1, 3), strict=True):
        node.fill(1)
        node.fill(1, size=int(share * CHECKPOINT_COST))
        scheduler.add(node.log)
    logs: list[Log] = [node.log for node in nodes]
    for now in (0, ROUND_MS):
        scheduler.on_tick(now)
    assert [log.checkpointer.scan_cost > 0 for log in logs] == [True, True, True, False], "they do not come at once"
    scheduler.on_tick(ROUND_MS + ROUND_MS // 4)
    assert [log.checkpointer.scan_cost > 0 for log in logs] == [True, False, True, False]


def test_small_logs_get_no_checkpoint_however_many_there_are(monkeypatch):
    monkeypatch.setattr(checkpoint_scheduler, "SCAN_BUDGET", 0)
    node = Node()
    node.fill(CHECKPOINT_COST // BATCH_COST // 2)
    node.wait_a_minute()
    assert node.recovery_point == 0
    node.fill(CHECKPOINT_COST // BATCH_COST // 2)
    node.wait_a_minute()
    assert node.recovery_point == node.log.end_offset


@pytest.mark.slow
def test_a_busy_log_with_many_producers_writes_them_less_often():
    node = Node()
    for producer in range(CHECKPOINT_SOON_BYTES // PRODUCER_COST):
        node.append(size=1, producer=(producer, 0, 0))
    node.run()
    node.checkpoint()
    before = node.recovery_point
    node.fill(1, size=CHECKPOINT_SOON_BYTES)
    node.tick(ROUND_MS)
    assert (node.recovery_point, node.log.next_due) == (before, None)
    node.fill(1, size=CHECKPOINT_COST)
    node.tick(1)
    assert node.recovery_point == node.log.end_offset
