"""Zeros behind the active segment's batches: when there are any, and that they never pass for something else."""

from __future__ import annotations

import errno
from itertools import product

import msgspec
import pytest
from core.log.world import FOLDER, SMALL, World, fail_at
from support.segments import fill_up, used_size

from zbroker.core.log import Log, LogClosed, LogFailed, LogOpened
from zbroker.core.log.torn_writes import SECTOR
from zbroker.core.log.unused_space import FILL_MAX, PAGE, SMALL_FLUSH_MAX
from zbroker.core.log.verifier import ScannedBatch, scan_segment, verify_folder
from zbroker.protocol import batch as batches
from zbroker.testing.simulator.disk import PowerLost

LARGE = msgspec.structs.replace(SMALL, segment_size=1 << 30)


def unused(world, number=-1):
    return world.files.size(world.segment(number)) - world.log.segments[number].size


def append_value(world, value, headers=()):
    batch = batches.encode_batch([(0, None, value, headers)], base_timestamp=0, max_timestamp=0)
    batches.stamp(batch, base_offset=world.log.end_offset, append_time=0, run_time=0, leader_epoch=0)
    header = batches.read_header(batch)
    world.log.append(batch, header)
    world.appended.append((header, bytes(batch)))
    world.run()


# How much ---


@pytest.mark.slow
@pytest.mark.parametrize("fsync", ["always", "interval"])
def test_few_small_flushes_change_the_size_of_the_file(simulated, fsync):
    world = simulated
    world.open(msgspec.structs.replace(LARGE, fsync=fsync))
    sizes = set()
    for _ in range(400):
        world.fill(2, size=400)
        world.tick(1000)
        sizes.add(world.files.size(world.segment(0)))
        assert unused(world) < min(world.log.size, FILL_MAX) + PAGE
    assert len(sizes) < 25
    assert world.log.size == sum(header.size for header, _ in world.appended)


def test_a_slow_topic_takes_no_more_blocks_than_its_records(world):
    world.open(LARGE)
    world.fill(15)
    assert world.files.size(world.segment(0)) == PAGE


@pytest.mark.parametrize(("fsync", "size"), [("always", SMALL_FLUSH_MAX), ("never", 100)])
def test_large_flushes_write_no_zeros(simulated, fsync, size):
    world = simulated
    world.open(msgspec.structs.replace(LARGE, fsync=fsync))
    for _ in range(5):
        world.fill(1, size=size)
        assert unused(world) == 0


def test_a_small_write_between_large_writes_fills_nothing(simulated):
    world = simulated
    world.open(LARGE)
    for size in 3 * [SMALL_FLUSH_MAX, 100]:
        world.fill(1, size=size)
        assert unused(world) == 0


def test_unused_space_does_not_count_for_retention(world):
    world.fill(12)
    assert unused(world) > SMALL.segment_size
    world.log.update_settings(msgspec.structs.replace(SMALL, retention_size=1000))
    world.log.retention.delete_old_segments(12, 0)
    world.run()
    assert world.log.start_offset == 0


# Trimming ---


@pytest.mark.parametrize("fsync", ["always", "interval"])
@pytest.mark.parametrize("how", ["close", "roll", "truncate", "truncate nothing", "recover"])
def test_it_is_trimmed_on_disk(simulated, how, fsync):
    world = simulated
    world.open(msgspec.structs.replace(SMALL, fsync=fsync))
    world.fill(5)
    world.tick(5000)
    assert unused(world) > 0
    if how == "close":
        assert world.close() == LogClosed(clean=True)
    elif how == "roll":
        world.fill(1, size=2000)
    elif how == "recover":
        world.crash()
    else:
        world.log.truncate("token", 3 if how == "truncate" else 5)
        world.run()
    assert len(world.disk.durable(world.segment(0))) == world.log.segments[0].size
    if how == "close":
        assert world.open() == LogOpened(clean=True, torn_bytes=0, scanned_bytes=0)


def test_trimming_does_not_lengthen_a_file_that_has_lost_its_end(world):
    world.fill(5)
    world.cut(world.segment(0), 500)
    world.close()
    assert world.files.size(world.segment(0)) == 500
    world.open()
    assert world.log.damaged == [(2, 5)]


def test_a_sealed_segment_whose_trimming_the_disk_has_lost(simulated):
    world = simulated
    world.fill(1)
    world.log._maintenance = object()  # holds up the checkpoint that would name the second segment
    world.fill(14)
    size = world.log.size
    world.cut(world.segment(0), PAGE)
    assert world.crash().torn_bytes == 0
    assert (world.log.size, unused(world, 0)) == (size, 0)
    assert world.read_all() == (world.kept(), [])


def test_a_sealed_segment_that_the_checkpoint_names_is_trimmed_too(world):
    world.fill(15)
    world.checkpoint()
    world.cut(world.segment(0), PAGE)
    world.crash()
    assert unused(world, 0) == 0
    assert world.read_all() == (world.kept(), [])
    world.close()
    assert world.open().clean


# Neither a torn write nor damage ---


@pytest.mark.parametrize("checkpoint", ["old", "new", "lost"])
@pytest.mark.parametrize("zeros", [0, 4, 2 * PAGE], ids="a last batch that ends with {} zeros".format)
def test_after_a_kill_nothing_is_torn_or_damaged(world, zeros, checkpoint):
    world.open(LARGE)
    world.fill(3)
    append_value(world, b"last", (("padding", bytes(zeros)),))
    size = world.log.size
    world.cut(world.segment(0), 4 * PAGE)
    if checkpoint == "new":
        world.checkpoint()
    if checkpoint == "lost":
        world.remove(world.path("checkpoint"))
    report = verify_folder(world.files, FOLDER)
    assert (report.problems, report.segments[0].size) == ([], size)
    opened = world.crash()
    assert opened.torn_bytes == 0
    assert opened.scanned_bytes <= (0 if checkpoint == "new" else size)
    assert world.log.size == size
    assert world.read_all() == (world.kept(), [])


def test_batches_that_are_written_during_a_verification_are_no_damage(world):
    world.fill(3)
    found = scan_segment(world.files, world.segment(0))
    next(found)
    world.fill(3)
    assert [type(each) for each in found] == 2 * [ScannedBatch]


# Damage is still found ---


@pytest.mark.parametrize("into_batch", [0, 50, 150])
def test_an_end_that_was_on_disk_and_is_zeros_now_is_damage(world, into_batch):
    """A disk has confirmed flushes without doing them, and the file is as long as ever."""
    world.fill(6)
    world.checkpoint()
    position = 2 * world.appended[0][0].size + into_batch
    world.files.write(world.segment(0), position, [bytes(PAGE - position)])
    assert not verify_folder(world.files, FOLDER).intact
    world.crash()
    assert (world.log.end_offset, world.log.damaged) == (6, [(2, 6)])
    world.fill(1)
    assert world.read_all() == (world.kept(0, 2) + world.kept(6), [(2, 6)])


@pytest.mark.parametrize("kept", [1, 3, 9])
def test_a_sealed_segment_with_zeros_in_place_of_its_end_is_damage_at_the_start(world, kept):
    """The file was copied while it was the active segment, or the disk has lost its later writes."""
    world.fill(kept)
    early = world.content(world.segment(0))
    world.fill(15 - kept)
    world.checkpoint()
    world.write(world.segment(0), early)
    world.crash()
    assert world.log.damaged == [(kept, 10)]
    assert world.read_all() == (world.kept(0, kept) + world.kept(10), [(kept, 10)])


def test_a_bad_block_does_not_pass_for_unused_space(simulated):
    world = simulated
    world.open(LARGE)
    world.fill(25)
    world.disk.make_unreadable(world.segment(0), PAGE, PAGE)
    assert not verify_folder(world.files, FOLDER).intact
    assert world.crash(msgspec.structs.replace(LARGE, is_replicated=True)).torn_bytes > PAGE


def test_the_last_batch_is_believed_before_a_batch_within_a_damaged_record(world):
    world.open(LARGE)
    world.fill(1)
    inside, _ = world.make()
    batches.stamp(inside, base_offset=50, append_time=0, run_time=0, leader_epoch=0)
    append_value(world, bytes(inside))
    world.fill(1)
    world.flip(world.segment(0), world.appended[0][0].size + 2)
    world.crash()
    assert (world.log.end_offset, world.log.damaged) == (3, [(1, 2)])


# Power failures ---


@pytest.mark.slow
def test_any_subset_of_the_sectors_of_an_overwrite():
    """The log ends with the last batch before the first missing sector."""
    for arrived in product([False, True], repeat=5):
        world = World(None)
        world.open(LARGE)
        world.fill(2)
        world.append()
        world.storage.step()
        old = world.content(world.segment(0))
        for _ in range(9):
            world.append()
        world.run()
        size = world.appended[0][0].size
        sectors = range(3 * size // SECTOR * SECTOR, 12 * size, SECTOR)
        missing = [at for at, is_there in zip(sectors, arrived, strict=False) if not is_there]
        for at in missing:
            world.files.write(world.segment(0), at, [old[at : at + SECTOR]])
        end = max(3, min(missing, default=12 * size) // size)
        world.crash()
        assert (world.log.end_offset, world.log.size) == (end, end * size), arrived
        assert world.read_all() == (world.kept(0, end), []), arrived


@pytest.mark.slow
def test_the_simulated_disk_keeps_any_subset_of_the_sectors_of_an_overwrite():
    found = set()
    for seed in range(200):
        disk = World(None, seed).disk
        disk.write("file", 0, [bytes(PAGE)])
        disk.flush("file")
        disk.flush_folder("")
        disk.write("file", 0, [b"x" * 3 * SECTOR])
        disk.lose_power()
        found.add(disk.read("file", 0, PAGE))
    subsets = product([bytes(SECTOR), b"x" * SECTOR], repeat=3)
    assert found == {b"".join(sectors).ljust(PAGE, b"\0") for sectors in subsets}


@pytest.mark.parametrize("seed", range(3))
def test_wherever_the_power_goes_while_a_log_fills_rolls_and_closes(seed):
    step = 0
    is_done = False
    while not is_done:
        step += 1
        world = World(None, 1000 * seed + step)
        world.open(msgspec.structs.replace(SMALL, segment_size=2 * PAGE))
        world.disk.crash_at = world.disk.operations + step
        try:
            world.fill(8, size=1100)
            world.close()
            is_done = True
        except PowerLost:
            pass
        flushed = world.log.flushed_offset
        world.disk.lose_power()
        world.open()
        assert world.log.end_offset >= flushed
        assert world.read_all() == (world.kept(0, world.log.end_offset), [])
        assert not any(segment.damage for segment in verify_folder(world.files, FOLDER).segments)


# A full disk ---


@pytest.mark.parametrize("spare", [0, 1, 1000])
def test_a_write_that_fits_is_taken_although_its_zeros_do_not(simulated, spare):
    world = simulated
    world.open(LARGE)
    world.fill(19)
    fill_up(world.disk, world.appended[0][0].size + spare)
    world.append()
    assert world.run() == []
    assert (world.log.flushed_offset, unused(world)) == (20, 0)
    world.disk.lose_power()
    assert world.open().torn_bytes == 0
    assert world.read_all() == (world.kept(), [])


def test_unused_space_takes_records_on_a_full_disk(simulated):
    world = simulated
    world.open(LARGE)
    world.fill(1)
    world.disk.free_bytes = 0
    world.fill(18)
    assert not world.log.full
    world.fill(1)
    assert world.log.full
    assert used_size(world.files, world.segment(0)) == world.log.size
    world.disk.lose_power()
    world.open()
    assert world.read_all() == (world.kept(0, 19), [])


@pytest.mark.parametrize("more", [0, 1, 15])
def test_a_log_opens_on_a_disk_that_is_too_full_to_trim_it(simulated, more):
    """A copy-on-write file system needs space to shorten a file."""
    world = simulated
    world.fill(3)
    fail_at(world, "truncate", ".log", errno.ENOSPC)
    assert world.crash().torn_bytes == 0
    assert unused(world) > 0
    assert world.read_all() == (world.kept(), [])
    world.fill(more)
    world.close()
    assert world.open().clean
    assert world.read_all() == (world.kept(), [])


def test_a_log_does_not_go_on_before_a_torn_write_that_it_cannot_cut_off(simulated):
    world = simulated
    world.fill(3)
    world.files.write(world.segment(0), world.log.size, [b"torn"])
    fail_at(world, "truncate", ".log", errno.ENOSPC)
    world.log = Log(FOLDER, SMALL, world.storage)
    world.log.open()
    world.run()
    assert world.log.state == "opening"
    world.tick(60_000)
    assert (world.log.state, unused(world)) == ("open", 0)


def test_a_disk_that_fails_while_it_is_filled_fails_the_log(simulated):
    world = simulated
    world.open(LARGE)
    world.fill(19)
    outcomes = iter([None, OSError(errno.EIO, "as told")])

    def hook(kind, path):
        if kind == "write" and (error := next(outcomes, None)):
            raise error

    world.disk.hook = hook
    world.append()
    (event,) = world.run()
    assert isinstance(event, LogFailed)
    assert world.log.flushed_offset == 19
