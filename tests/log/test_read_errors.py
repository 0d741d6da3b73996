"""A read error is neither a torn write nor, until it lasts, damage."""

from __future__ import annotations

import contextlib
import itertools

import pytest
from log.cleaner.keyed_log import Keyed
from log.world import FOLDER, SMALL, World
from msgspec.structs import replace
from simulation.kept_bytes_invariants import batches_below, batches_in

from zbroker.log import AppendFailed, CompactionDone, Log, LogClosed, ReadDone, file_names, set_aside
from zbroker.log.events import ReadDelayed
from zbroker.testing.simulator.disk import PowerLost


def filled(count=25):
    world = World(None)
    world.open()
    for number in range(count):
        world.fill(1, producer=(1, 0, number), time=number)
    return world


def fail_reads(world, numbers):
    """Lets the reads with these numbers fail. Returns the counter of reads."""
    counter = itertools.count()
    world.disk.fails_read = lambda _: next(counter) in numbers
    return counter


def fail_segments(world):
    world.disk.fails_read = lambda path: path.endswith(file_names.LOG)


def truncate(world):
    world.log.truncate("token", 15, keeps_tail=True)
    world.run()


def delete(world):
    world.log.retention.delete_before("token", 12)
    world.run()


@pytest.mark.parametrize("action", [World.crash, World.read_all, truncate, delete, lambda world: world.find(13)])
def test_a_short_error_at_any_read_changes_nothing(action):
    def outcome(numbers):
        world = filled()
        if action is not World.crash:
            world.crash()
        counter = fail_reads(world, numbers)
        result = action(world)
        reads = next(counter)
        world.disk.fails_read = None
        producers = world.log.producers.snapshot(world.log.end_offset, 25)
        return reads, (result, world.read_all(), producers, world.disk.list(set_aside.FOLDER))

    reads, expected = outcome(())
    assert reads
    for first in range(reads):
        assert outcome(range(first, first + 3))[1] == expected


def test_a_log_that_waits_for_its_disk_says_so_and_can_be_closed():
    world = filled()
    fail_segments(world)
    world.log = Log(FOLDER, SMALL, world.storage)
    world.log.open()
    world.storage.run_all()
    (event,) = world.events
    assert isinstance(event, AppendFailed)
    assert "fails to read" in str(world.log.limit_error)
    assert not world.close().clean
    world.disk.fails_read = None
    world.open()
    assert world.read_all() == (world.kept(), [])


def test_a_read_that_waits_is_answered_when_the_log_closes():
    world = filled()
    fail_segments(world)
    world.log.reader.read("token", 0, 1000, 25)
    world.storage.run_all()
    world.log.close()
    assert {type(event) for event in world.run()} == {ReadDelayed, ReadDone, LogClosed}
    assert not world.log.damaged


@pytest.mark.parametrize("after_failed_flush", [False, True])
def test_an_end_that_stays_unreadable_is_set_aside_with_its_true_bytes(after_failed_flush):
    for operations in itertools.count(1):
        world = filled()
        before = batches_in(world.disk, FOLDER)
        if after_failed_flush:
            world.write(world.path(file_names.FSYNC_FAILED), b"")
        fail_segments(world)
        world.disk.crash_at = world.disk.operations + operations
        with contextlib.suppress(PowerLost):
            world.crash()
        was_interrupted = world.disk.is_off
        world.disk.lose_power()
        world.open()
        assert batches_in(world.disk, FOLDER) | batches_below(world.disk, set_aside.FOLDER) == before
        if not was_interrupted:
            return


def test_a_follower_sets_aside_what_it_cannot_read():
    world = filled()
    fail_segments(world)
    world.log.set_aside("token", 15, 3)
    world.run()
    truncate(world)
    assert {batch.base for batch in batches_below(world.disk, set_aside.FOLDER)} >= set(range(15, 25))


def test_damage_ends_at_the_next_start_if_the_disk_reads_again():
    world = filled()
    producers = world.log.producers.snapshot(25, 25)
    fail_segments(world)
    assert world.read_all()[0] == []
    world.close()
    world.open()
    assert world.log.damaged == [(0, 25)]
    world.close()
    world.disk.fails_read = None
    world.open()
    assert world.read_all() == (world.kept(), [])
    assert world.log.producers.snapshot(25, 25) == producers


@pytest.mark.parametrize("lasts", [False, True])
def test_compaction_waits_out_an_error_or_leaves_the_segment_alone(simulated, lasts):
    keyed = Keyed(simulated)
    keyed.fill(60, keys=5)
    keyed.roll()
    simulated.checkpoint()
    unreadable = simulated.segment(2)
    before = simulated.content(unreadable)
    simulated.disk.fails_read = lambda path: path == unreadable
    keyed.log.cleaner.start(keyed.log.end_offset, 0)
    assert [type(event) for event in simulated.run()] == [ReadDelayed]
    if not lasts:
        simulated.disk.fails_read = None
    assert isinstance(keyed.compact()[-1], CompactionDone)
    assert bool(keyed.log.damaged) == lasts
    if lasts:
        assert simulated.content(unreadable) == before
    keyed.check()


def test_retention_does_not_take_unread_records_to_be_as_old_as_those_before_them(simulated):
    world = simulated
    world.open(replace(SMALL, retention=1000))
    world.fill(9, time=0)
    world.fill(3, time=5000)
    world.flip(world.segment(0), world.log.segments[0].size - world.appended[9][0].size)
    world.remove(world.path(file_names.CHECKPOINT))
    world.crash()
    assert world.log.damaged == [(9, 10)]
    world.log.retention.delete_old_segments(12, 5500)
    world.run()
    assert world.log.start_offset == 0
