"""Packing and unpacking a segment, with a fault at every step, and what recovery makes of two forms."""

import contextlib
import errno
from itertools import count, product

import pytest
from core.log.cleaner.keyed_log import COMPACT, Keyed
from core.log.journal_world import Node
from core.log.packs.packed_log import (
    BATCH_BYTES,
    RECORDS,
    SETTINGS,
    assert_whole,
    blocks_of,
    copy_of,
    fill,
    pack,
    packed_path,
    plain_path,
    sensor_log,
    write_packed,
)
from core.log.world import FOLDER, World

from zbroker.core.log import file_names
from zbroker.core.log.journal import frames
from zbroker.core.log.packs.forms import PackWriter, exchange, unpack
from zbroker.core.log.packs.view import PackedFiles
from zbroker.errors import DataDamaged, DiskFull, LimitReached, StorageFailed
from zbroker.testing.simulator.disk import PowerLost

CUT = 55


def packing(world):
    return pack(world, 1)


def truncating(world):
    world.log.truncate(None, CUT)
    return world.run()[-1].error


@pytest.fixture(scope="module", params=[packing, truncating])
def change(request):
    """Returns a log, a function that changes the form of its second segment, and the offsets that must stay."""
    if request.param is packing:
        return sensor_log(packed=[0, 2]), packing, RECORDS
    return sensor_log(), truncating, CUT


def crashes(world, step, work):
    """Lets the process end in the middle of a disk operation. Returns False if the work has fewer operations."""
    world.disk.crash_at = world.disk.operations + step
    with contextlib.suppress(PowerLost):
        work(world)
    has_crashed = world.disk.is_off
    world.disk.restart()
    return has_crashed


def assert_goes_on(world, promised):
    """Asserts that a start finds the promised records, and that no old file returns after they have been replaced."""
    world.crash()
    assert world.log.end_offset >= promised
    assert_whole(world)
    world.disk.free_bytes = None
    del world.appended[world.log.end_offset :]
    fill(world, 1)
    assert_whole(world)
    world.log.truncate(None, 45)
    world.run()
    del world.appended[45:]
    fill(world, 3, epoch=1)
    world.disk.lose_power()
    world.crash()
    assert world.log.end_offset == 48
    assert_whole(world)


def fail_once(world, call, number, code):
    """Lets the disk's call with this number fail. Returns a list that has an item from then on."""
    original, calls, failed = getattr(world.disk, call), count(1), []

    def failing(path, *arguments):
        if next(calls) == number:
            failed.append(path)
            raise OSError(code, "as told", path)
        return original(path, *arguments)

    setattr(world.disk, call, failing)
    return failed


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["none", "full disk", "read error"])
def test_a_power_cut_at_every_step_loses_nothing(change, trouble):
    start, work, promised = change
    for seed in range(4):
        for step in count(1):
            world = copy_of(start, 100 * seed + step)
            if trouble == "full disk":
                world.disk.free_bytes = world.disk.used + (0, 1000, 4500, 5000)[seed]
            if trouble == "read error":
                fail_once(world, "read", 1 + 2 * seed, errno.EIO)
            has_crashed = crashes(world, step, work)
            world.disk.lose_power()
            if trouble == "full disk":
                world.disk.free_bytes = 0
            assert_goes_on(world, promised)
            if not has_crashed:
                break


def has_both_forms(world):
    return world.disk.size(plain_path(40)) >= 0 and world.disk.size(packed_path(40)) >= 0


@pytest.mark.slow
def test_a_kill_and_then_a_power_cut_in_the_next_start_lose_nothing(change):
    start, work, promised = change
    steps = [step for step in range(1, 15) if crashes(world := copy_of(start, 0), step, work) and has_both_forms(world)]
    assert len(steps) == 2
    for step, later, seed in product(steps, range(1, 6), range(8)):
        world = copy_of(start, seed)
        assert crashes(world, step, work)
        assert crashes(world, later, World.crash)
        world.disk.lose_power()
        world.crash()
        assert world.log.end_offset >= promised
        assert_whole(world)


@pytest.mark.slow
def test_a_failed_flush_at_every_step_loses_nothing_in_a_later_power_cut(change):
    start, work, promised = change
    errors = set()
    for step in range(1, 13):
        world = copy_of(start, step)
        world.disk.hook = fail_flush_from(world.disk, world.disk.operations + step)
        errors.add(type(work(world)))
        world.disk.hook = None
        world.disk.fail_flushes = 0
        world.crash()
        world.disk.lose_power()
        assert_goes_on(world, promised)
    assert StorageFailed in errors


def fail_flush_from(disk, operation):
    def hook(*_):
        if disk.operations + 1 == operation:
            disk.fail_flushes = 1
            disk.hook = None

    return hook


@pytest.mark.slow
def test_a_passing_read_error_at_every_step_is_no_damage(change):
    start, work, promised = change
    for number in count(1):
        world = copy_of(start, number)
        failed = fail_once(world, "read", number, errno.EIO)
        assert isinstance(work(world), LimitReached | None)
        if not failed:
            break
        assert_goes_on(world, promised)
    assert number > 3


def test_a_full_disk_refuses_the_change_and_gets_its_room_back(change):
    start, work, promised = change
    world = copy_of(start, 0)
    used = world.disk.used
    world.disk.free_bytes = used + 500
    assert isinstance(work(world), DiskFull)
    assert (world.log.state, world.log.end_offset, world.disk.used) == ("open", RECORDS, used)
    world.disk.free_bytes = None
    assert work(world) is None
    assert_goes_on(world, promised)


@pytest.mark.parametrize(("call", "number"), [("rename", 1), ("remove", 2)])
def test_a_file_that_another_program_holds_open_refuses_the_change(change, call, number):
    start, work, _ = change
    world = copy_of(start, 0)
    fail_once(world, call, number, errno.EACCES)
    assert isinstance(work(world), LimitReached)
    assert has_both_forms(world) == (call == "remove")
    assert world.read_all() == (world.kept(), [])
    assert truncating(world) is None
    assert_goes_on(world, CUT)


def test_a_file_that_does_not_read_back_replaces_no_segment():
    world = sensor_log(packed=[])
    size = write_packed(world.disk, world.log.segments[1])
    for position in (20, size // 2, size - 60, size - 1):
        flushes = count(1)

        def flip(kind, path, position=position, flushes=flushes):
            if kind == "flush" and next(flushes) == 2:
                world.disk.flip_bits(path, position)

        world.disk.hook = flip
        assert "does not read back" in str(packing(world))
    with pytest.raises(DataDamaged):
        PackWriter(FOLDER, world.log.segments[1]).finish(world.disk)
    with pytest.raises(LimitReached, match="has been removed"):
        exchange(world.disk, FOLDER, 40)
    assert_whole(world)


class Interrupted:
    """Files that let another thread's work happen before the call with a number."""

    def __init__(self, files, number, work):
        self.files, self.calls_left, self.work = files, number, work

    def __getattr__(self, name):
        self.calls_left -= 1
        if not self.calls_left:
            self.work()
        return getattr(self.files, name)


def test_a_segment_is_readable_whenever_another_thread_changes_its_form(change):
    start, work, _ = change
    for number in count(1):
        world = copy_of(start, 0)
        other = packing if work is packing else lambda world: unpack(PackedFiles(world.disk), FOLDER, 40, 0)
        files = Interrupted(world.disk, number, lambda other=other, world=world: other(world))
        view = PackedFiles(files)
        assert view.size(plain_path(40)) == SETTINGS.segment_size
        assert view.read(plain_path(40), BATCH_BYTES, BATCH_BYTES) == world.kept()[41]
        if files.calls_left > 0:
            break
    assert number > 2


# Two forms that differ ---


def with_both_forms():
    world = sensor_log(packed=[])
    plain = world.content(plain_path(40))
    packing(world)
    world.close()
    world.write(plain_path(40), plain)
    return world


@pytest.mark.parametrize("path", [plain_path(40), packed_path(40)])
@pytest.mark.parametrize("fault", ["short", "flipped", "unreadable", "short, without a checkpoint"])
def test_of_two_forms_the_whole_one_stays(path, fault):
    world = with_both_forms()
    if "checkpoint" in fault:
        world.remove(world.path(file_names.CHECKPOINT))
    if "short" in fault:  # as if the folder was copied over an older copy
        world.cut(path, 7 * BATCH_BYTES)
    elif fault == "flipped":
        world.flip(path, 700)
    else:
        world.disk.make_unreadable(path, 700, 1)
    world.open()
    assert world.disk.size(path) < 0
    assert world.log.end_offset == RECORDS
    assert_whole(world)


def test_a_form_with_batches_of_its_own_is_set_aside():
    world = with_both_forms()
    world.flip(plain_path(40), 10)
    world.flip(packed_path(40), 1000)
    packed = world.content(packed_path(40))
    world.open()
    assert world.read_all()[1] == [(40, 41)]
    assert world.content(file_names.path("set-aside/t-0-start-1", 40, ".pack")) == packed


def test_a_failed_flush_and_a_lost_checkpoint_unpack_nothing():
    world = sensor_log()
    world.write(world.path(file_names.FSYNC_FAILED), b"")
    world.remove(world.path(file_names.CHECKPOINT))
    world.crash()
    assert len(world.names(".pack")) == 3
    assert_whole(world)


def packed_before_compaction():
    keyed = Keyed(World(None))
    keyed.fill(30)
    keyed.world.checkpoint()
    for number in range(len(keyed.log.segments) - 1):
        assert pack(keyed.world, number) is None
    return keyed


def test_packs_of_an_older_copy_do_not_replace_compacted_segments():
    keyed = packed_before_compaction()
    world = keyed.world
    older_copy = {name: world.content(world.path(name)) for name in world.names(".pack")}
    keyed.compact()
    before = keyed.check()
    world.close()
    for name, content in older_copy.items():
        world.write(world.path(name), content)
    world.open()
    assert keyed.check() == before
    assert not world.disk.list("set-aside")


@pytest.mark.slow
def test_compaction_leaves_no_packed_form_after_a_crash_at_any_step():
    written = packed_before_compaction()
    start = written.world
    for step in count(1):
        keyed = Keyed(copy_of(start, step))
        keyed.records, keyed.run_time = written.records, written.run_time
        world = keyed.world
        has_crashed = crashes(world, step, lambda _, keyed=keyed: keyed.compact())
        if not has_crashed:
            break
        world.disk.lose_power()
        world.crash(COMPACT)
        keyed.check()
        assert not world.disk.list("set-aside")
    assert world.disk.size(packed_path(0)) < 0 < world.disk.size(plain_path(0))


@pytest.mark.parametrize("is_damaged", [False, True])
def test_an_old_journal_writes_nothing_over_a_packed_segment(is_damaged):
    node = Node(logs=2, segment_sizes=[SETTINGS.segment_size])
    for _ in range(45):
        for member in node.members:
            member.append(size=4)
        node.run()
    assert plain_path(0) in {run.path for run in frames.read(node.disk).runs}
    old = node.disk.durable(frames.PATH)
    world = node.members[0]
    world.checkpoint()
    assert pack(world, 0) is None
    node.disk.write(frames.PATH, 0, [old])
    if is_damaged:
        world.flip(packed_path(0), blocks_of(world, 0)[3].start.at)
    node.start()
    node.run()
    world.events.clear()
    assert node.disk.size(plain_path(0)) < 0
    assert world.read_all()[1] == [(30, 40)] * is_damaged
    assert bool(node.disk.list("set-aside")) == is_damaged
