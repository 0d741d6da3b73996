"""A read error is neither a torn write nor a loss of records."""

from __future__ import annotations

import contextlib
import errno
import itertools
import json

import pytest
from click.testing import CliRunner
from core.log.cleaner.keyed_log import Keyed
from core.log.world import FOLDER, REPLICATED, SMALL, World
from msgspec.structs import replace
from simulation.kept_bytes_invariants import TrueFiles, batches_below, batches_in

from zbroker.cli.commands.log import show
from zbroker.core.log import AppendFailed, CompactionDone, Log, LogClosed, ReadDone, file_names, set_aside
from zbroker.core.log.events import ReadDelayed
from zbroker.core.log.read_retries import RECHECK_MS, RECOVERY_TRIES
from zbroker.errors import LimitReached
from zbroker.testing.simulator.disk import PowerLost


def filled(count=25, settings=SMALL):
    world = World(None)
    world.open(settings)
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
@pytest.mark.slow
def test_an_end_that_stays_unreadable_is_set_aside_with_its_true_bytes(after_failed_flush):
    for operations in itertools.count(1):
        world = filled(settings=REPLICATED)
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
    world = filled(settings=REPLICATED)
    producers = world.log.producers.snapshot(25, 25)
    fail_segments(world)
    assert all(isinstance(world.read(offset).error, LimitReached) for offset in range(25))
    world.close()
    world.open()
    assert world.log.damaged == [(0, 25)]
    assert isinstance(world.read(0).error, LimitReached)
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
    assert bool(keyed.log.read_retries.unreadable) == lasts
    assert not keyed.log.damaged
    if lasts:
        assert simulated.content(unreadable) == before
    simulated.disk.fails_read = None
    simulated.tick(RECHECK_MS)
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


@pytest.mark.parametrize("settings", [SMALL, REPLICATED])
def test_readers_wait_out_a_long_error_and_only_replication_sees_damage(settings):
    world = filled(settings=settings)
    fail_segments(world)
    for _ in range(3):
        assert world.read(3).error.retriable
        assert "fails to read" in str(world.log.limit_error)
        assert bool(world.log.damaged) == settings.is_replicated
        world.tick(100_000)
    assert world.find(13).error.retriable
    world.disk.fails_read = None
    world.tick(RECHECK_MS)
    assert world.read_all() == (world.kept(), [])
    assert not world.log.damaged
    assert world.log.limit_error is None


def test_damage_behind_a_read_error_is_found_once_the_disk_reads():
    world = filled()
    world.flip(world.segment(0), 150)
    fail_segments(world)
    assert world.read(0).error.retriable
    world.disk.fails_read = None
    world.tick(RECHECK_MS)
    assert world.read_all() == (world.kept(1), [(0, 1)])
    world.tick(150_000)
    assert world.log.damaged == [(0, 1)]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_the_report_outlasts_the_readers_and_ends_with_the_records(is_deleted):
    world = filled()
    fail_segments(world)
    world.read(0)
    if is_deleted:
        delete(world)
    world.tick(150_000)
    assert (world.log.limit_error is None) == is_deleted


@pytest.mark.parametrize("is_clean", [False, True])
@pytest.mark.parametrize(
    ("call", "suffix"), [("read", ""), ("read", ".log"), ("read", "checkpoint"), ("size", ".log"), ("list", "")]
)
def test_the_only_copy_stays_closed_until_its_disk_reads(monkeypatch, call, suffix, is_clean):
    world = filled()
    delete(world)
    world.fill(2)
    if is_clean:
        world.close()
    working = getattr(world.disk, call)

    def failing(path, *arguments):
        if path.endswith(suffix):
            raise OSError(errno.EIO, "as told", path)
        return working(path, *arguments)

    monkeypatch.setattr(world.disk, call, failing)
    world.log = Log(FOLDER, SMALL, world.storage)
    world.log.open()
    for _ in range(RECOVERY_TRIES + 5):
        world.now += 1000
        world.log.on_tick(world.now)
        world.storage.run_all()
    assert world.log.state == "opening"
    assert "fails to read" in str(world.log.limit_error)
    monkeypatch.undo()
    world.run()
    assert world.read_all() == (world.kept(12), [])
    assert not world.disk.list(set_aside.FOLDER)


def test_what_is_set_aside_shows_each_missing_record_once(tmp_path):
    world = filled(40, replace(REPLICATED, segment_size=1 << 20))
    world.disk.make_unreadable(world.segment(0), 8300, 1)
    world.log.set_aside("token", 5, 3)
    world.run()
    for folder in world.disk.list(set_aside.FOLDER):
        (tmp_path / folder).mkdir()
        for name in world.disk.list(f"{set_aside.FOLDER}/{folder}"):
            content = TrueFiles(world.disk).read(f"{set_aside.FOLDER}/{folder}/{name}", 0, 1 << 20)
            (tmp_path / folder / name).write_bytes(content)
    lines = CliRunner().invoke(show, [str(tmp_path), "--records", "--json"]).output.splitlines()
    assert [record["offset"] for line in lines for record in json.loads(line)["records"] or ()] == list(range(5, 40))


def test_the_report_leaves_out_the_records_between_two_bad_blocks():
    world = filled()
    world.log.read_retries.on_unreadable([(3, 4)], "as told")
    error = world.log.read_retries.on_unreadable([(20, 22)], "as told")
    assert error.details["unreadable"] == [20, 22]
    assert "offsets 3 to 3, 20 to 21:" in str(world.log.limit_error)


def test_a_search_by_time_reports_a_bad_block_until_its_records_are_deleted():
    world = filled(40, replace(SMALL, segment_size=1 << 20))
    world.disk.make_unreadable(world.segment(0), 10, 1)
    assert world.find(0).error.retriable
    assert "fails to read" in str(world.log.limit_error)
    world.log.retention.delete_before("token", 30)
    world.run()
    assert world.find(0).offset == 30
