"""Which segments the packer takes, and what it does if the log changes or the disk fails in the middle."""

import errno
import itertools
import re
from types import SimpleNamespace

import pytest
from core.log.journal_world import Node
from core.log.world import SMALL, World, fail_at
from msgspec.structs import replace

from zbroker.core.broker.partitions.pack_scheduler import PackScheduler
from zbroker.core.log.events import LogClosed, LogFailed, PackingDelayed
from zbroker.core.log.packs import packer
from zbroker.core.log.packs.encoder import encode_slice
from zbroker.core.log.packs.packer import PackTools
from zbroker.testing.simulator.disk import PowerLost

BATCHES = 39
"""So many batches with a value of one byte fill a segment."""
SETTINGS = replace(SMALL, segment_size=BATCHES * len(World(None).make(size=1)[0]))
TOOLS = PackTools(pack_bytes=2000, swap_delay_ms=0)


@pytest.fixture(autouse=True)
def _several_steps_a_segment(monkeypatch):
    monkeypatch.setattr("zbroker.core.log.packs.encoder.CHUNK", 2200)
    monkeypatch.setattr(packer, "WRITE_BYTES", 100)


def with_sealed(count, seed=0):
    world = World(None, seed)
    world.open(SETTINGS)
    world.fill(count * BATCHES + 1, size=1)
    world.log.packer.tools = TOOLS
    return world


def start(world):
    return world.log.packer.start(world.log.end_offset, world.now)


def pack_all(world):
    world.log.packer.tools = world.log.packer.tools or TOOLS
    events = []
    while start(world):
        events += world.run()
    return events


def packed(world):
    return [int(name.partition(".")[0]) // BATCHES for name in world.names(".pack")]


def check(world):
    """Checks the batches, that no file is left over, and the stored size."""
    log = world.log
    assert world.read_all() == (world.kept(log.start_offset), [])
    assert world.names(".pack.tmp") == []
    assert len(world.names(".log") + world.names(".pack")) == len(log.segments)
    sealed = world.names(".log")[:-1] + world.names(".pack")
    assert log.stored_size == sum(world.disk.size(world.path(name)) for name in sealed) + log.segments[-1].size


def step(world):
    """Takes one step with the present segment. Returns False if it is packed."""
    return world.storage.step() or (bool(world.names(".pack.tmp")) and start(world))


def at_each_step():
    """Yields logs whose newest sealed segment is being packed, each one step further."""
    for steps in itertools.count():
        world = with_sealed(2, seed=steps)
        assert start(world)
        if not all(step(world) for _ in range(steps)):
            assert steps > 10
            return
        yield world


def test_only_sealed_committed_segments_are_packed_and_the_newest_first():
    world = with_sealed(3)
    log, size = world.log, world.log.size
    assert log.packer.backlog(0, 3 * BATCHES - 1) == 2
    assert log.packer.backlog(2 * BATCHES, log.end_offset) == 1
    assert log.packer.start(3 * BATCHES - 1, 0)
    while step(world):
        pass
    assert packed(world) == [1]
    assert pack_all(world) == []
    assert packed(world) == [0, 1, 2]
    assert log.stored_size < size // 2 < log.size == size
    check(world)
    world.close()
    world.open()
    assert world.log.stored_size == log.stored_size


def test_nothing_is_packed_below_the_feature_level():
    world = with_sealed(1)
    world.log.packer.tools = None
    assert not start(world)
    assert world.log.packer.backlog(0, world.log.end_offset) == 0


def test_the_format_is_raised_before_a_file_is_written():
    def refuse():
        raise OSError(errno.ENOSPC, "as told")

    world = with_sealed(1)
    world.log.packer.tools = replace(TOOLS, raise_format=refuse)
    assert list(map(type, pack_all(world))) == [PackingDelayed]
    assert packed(world) == []


def test_a_segment_that_does_not_shrink_by_half_is_not_written_and_not_read_again():
    world = with_sealed(0)
    world.fill(40, size=300)
    world.close()
    world.open()
    changed = set()
    world.disk.hook = lambda kind, path: kind == "write" and changed.add(path.rpartition("/")[2])
    assert pack_all(world) == []
    assert not any(".pack" in name for name in changed)
    world.crash()
    world.log.packer.tools = TOOLS
    assert not world.log.packer.has_work


def test_a_segment_that_stayed_plain_is_packed_once_a_truncation_has_changed_it():
    world = with_sealed(0)
    world.fill(40, size=300)
    pack_all(world)
    world.log.truncate("token", 1)
    world.run()
    world.appended = world.appended[:1]
    world.fill(BATCHES, size=1)
    pack_all(world)
    assert packed(world) == [0]


def files_read_by_a_start(world, end):
    read, original = set(), world.disk.read
    end()
    world.disk.read = lambda path, *where: read.add(path) or original(path, *where)
    world.open()
    del world.disk.read
    return len([path for path in read if path.endswith((".log", ".pack"))])


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_start_does_not_read_the_sealed_segments(is_killed):
    world = with_sealed(12)
    pack_all(world)
    world.checkpoint()
    for _ in range(2):
        assert files_read_by_a_start(world, world.run if is_killed else world.close) == 2
        check(world)


def test_only_the_first_start_reads_the_packed_files_of_an_earlier_release(monkeypatch):
    world = with_sealed(12)
    pack_all(world)
    for segment in world.log.segments:
        segment.packed_size = 0
    monkeypatch.setattr(packer, "LOOKS_A_CHECKPOINT", 12)
    assert [files_read_by_a_start(world, world.close) for _ in range(2)] == [13, 2]


def test_damage_is_noted_and_leaves_only_its_segment_plain():
    world = with_sealed(3)
    world.flip(world.segment(1), SETTINGS.segment_size - 1)
    pack_all(world)
    assert packed(world) == [0, 2]
    assert world.log.damaged == [(2 * BATCHES - 1, 2 * BATCHES)]
    assert world.names(".tmp") == []


def test_damage_in_deleted_records_is_not_reported_again():
    world = with_sealed(1)
    world.flip(world.segment(0), 10)
    world.log.retention.delete_before(None, 1)
    world.run()
    pack_all(world)
    assert world.log.damaged == []
    assert not world.log.packer.has_work


def test_a_segment_that_a_refused_truncation_has_unpacked_is_counted_and_packed_again():
    world = with_sealed(2)
    pack_all(world)
    fail_at(world, "write", "checkpoint.tmp", errno.ENOSPC)
    world.log.truncate(None, 5)
    world.run()
    assert (world.log.end_offset, packed(world)) == (2 * BATCHES + 1, [1])
    check(world)
    pack_all(world)
    assert packed(world) == [0, 1]


def test_a_truncation_at_any_step_never_brings_the_old_batches_back():
    for world in at_each_step():
        world.log.truncate(None, BATCHES + 5)
        while world.log.is_truncating:
            world.storage.step()
        del world.appended[BATCHES + 5 :]
        world.fill(BATCHES, size=1)  # the segment has its old size again
        pack_all(world)
        assert packed(world) == [0, 1]
        check(world)


@pytest.mark.parametrize(("deleted", "left"), [(1, [1]), (2, [])])
def test_retention_at_any_step_stops_only_the_packing_of_a_deleted_segment(deleted, left):
    for world in at_each_step():
        world.log.retention.delete_before(None, deleted * BATCHES)
        while step(world):
            world.run()
        assert packed(world) == left
        check(world)


def test_a_log_that_has_closed_at_any_step_changes_no_file():
    for world in at_each_step():
        world.storage._rng = world.rng  # the closing may overtake the packer's requests
        world.log.close()
        while not any(isinstance(event, LogClosed) for event in world.events):
            assert world.storage.step()
        operations = world.disk.operations
        assert world.names(".pack.tmp") == []
        world.run()
        assert world.disk.operations == operations
        assert not world.log.packer.is_running


def test_a_change_to_compaction_lets_only_an_exchange_end():
    results = []
    for world in at_each_step():
        world.log.update_settings(replace(SETTINGS, compact=True))
        world.run()
        assert not start(world)
        check(world)
        results += packed(world)
    assert results == [1] * 3  # the exchange waits, has run, or is delivered


@pytest.mark.parametrize("seed", range(3))
def test_a_power_cut_at_any_operation_loses_nothing(seed):
    for operation in itertools.count(1):
        world = with_sealed(1, seed)
        world.crash()  # so the exchange needs a checkpoint
        world.disk.crash_at = world.disk.operations + operation
        try:
            pack_all(world)
        except PowerLost:
            world.disk.lose_power()
        else:
            assert operation > 10
            return
        world.open()
        pack_all(world)
        assert packed(world) == [0]
        check(world)


def test_a_full_log_packs_after_a_restart():
    world = with_sealed(2)
    world.crash()
    fail_at(world, "write", ".log", errno.ENOSPC)
    world.log.append(*world.make())
    world.run()
    assert world.log.full
    pack_all(world)
    assert packed(world) == [0, 1]


@pytest.mark.parametrize(
    ("kind", "name", "error"),
    [
        ("write", ".pack.tmp", errno.ENOSPC),
        ("write", "checkpoint.tmp", errno.ENOSPC),
        ("flush", ".pack.tmp", errno.EIO),
        ("remove", ".log", errno.EACCES),
    ],
)
def test_a_segment_is_tried_again_after_an_error(kind, name, error):
    world = with_sealed(1)
    world.crash()
    world.log.packer.tools = TOOLS
    fail_at(world, kind, name, error)
    assert start(world)
    world.run()
    if name == "checkpoint.tmp":  # the checkpoint for the exchange fails, like the one for the rest
        fail_at(world, kind, name, error)
    pack_all(world)
    assert world.log.stored_size == world.log.size
    assert world.names(".pack.tmp") == []
    assert world.log.packer.backlog(0, world.log.end_offset) == (error == errno.ENOSPC)
    world.tick(packer.RETRY_MS)
    pack_all(world)
    assert packed(world) == [0]
    check(world)


def test_a_bad_block_holds_up_no_other_segment_and_is_tried_ever_more_rarely():
    world = with_sealed(2)
    world.disk.make_unreadable(world.segment(1), 3000, 1)
    tries = []
    for second in range(20):
        tries += [second for _ in pack_all(world)]
        world.tick(1000)
    assert tries == [0, 1, 3, 7, 15]
    assert packed(world) == [0]
    assert world.log.damaged == []


def test_a_failed_flush_in_the_exchange_fails_the_log():
    def fail_after_rename(kind, _path):
        if kind == "rename":
            world.disk.fail_flushes = 1

    world = with_sealed(1)
    world.disk.hook = fail_after_rename
    assert list(map(type, pack_all(world))) == [LogFailed]
    assert len(world.names(".log")) == 2


def test_the_exchange_waits_until_the_journal_has_no_entry_of_the_log():
    node = Node(logs=1, segment_sizes=(SETTINGS.segment_size,))
    (member,) = node.members
    member.fill(BATCHES + 1, size=1)
    assert node.requests["WriteFrame"]
    node.requests.clear()
    pack_all(member)
    assert list(node.requests)[-3:] == ["FlushSegments", "WriteFrame", "ExchangePacked"]


# The rest ---


def with_delayed(count, seed=0):
    world = with_sealed(count, seed)
    world.log.packer.tools = replace(TOOLS, swap_delay_ms=packer.SWAP_DELAY_MS)
    pack_all(world)
    assert len(world.names(".pack.tmp")) == count
    return world


def test_all_files_rest_at_the_same_time_for_five_minutes():
    world = with_delayed(3)
    world.tick(299_999)
    pack_all(world)
    assert packed(world) == []
    assert world.log.packer.backlog(0, world.log.end_offset) == 3
    world.tick(1)
    pack_all(world)
    assert packed(world) == [0, 1, 2]
    check(world)


def test_a_hurry_ends_the_rest():
    world = with_delayed(2)
    world.log.packer.hurries = True
    pack_all(world)
    assert packed(world) == [0, 1]


def test_a_segment_without_room_ends_the_rest_of_the_others():
    world = with_delayed(1)
    world.fill(BATCHES, size=1)
    fail_at(world, "write", ".pack.tmp", errno.ENOSPC)
    pack_all(world)
    assert packed(world) == [0]


@pytest.mark.parametrize(
    ("change", "left"),
    [
        (lambda log: log.truncate(None, 2 * BATCHES), 0),
        (lambda log: log.update_settings(replace(SETTINGS, compact=True)), 0),
        (lambda log: log.retention.delete_before(None, BATCHES), 1),
    ],
)
def test_a_resting_file_goes_if_its_segment_may_change(change, left):
    world = with_delayed(2)
    change(world.log)
    world.run()
    assert len(world.names(".pack.tmp")) == left


@pytest.mark.parametrize("seed", range(5))
def test_a_log_closes_only_when_its_resting_files_are_gone(seed):
    world = with_delayed(3, seed)
    world.storage._rng = world.rng
    world.log.close()
    while not any(isinstance(event, LogClosed) for event in world.events):
        assert world.storage.step()
    assert world.names(".pack.tmp") == []


def test_a_card_that_loses_any_part_of_an_exchange_loses_no_record():
    left = set()
    for seed in range(40):
        world = with_delayed(1, seed)
        world.tick(packer.SWAP_DELAY_MS)
        world.disk.lies = True
        pack_all(world)
        world.disk.lose_power()
        left.add(tuple(name.partition(".")[2] for name in world.names("") if re.match(r"0+\.(log|pack)", name)))
        world.open()
        check(world)
    assert ("pack.tmp",) in left


# The node's scheduler ---


class FakePartition(SimpleNamespace):
    __hash__ = object.__hash__


def schedule(free=None, urgent=""):
    """Returns in which order two logs with two segments each are packed. Capitals stand for urgent encoding."""

    def noting(letter):
        def encode(chunk, border, pack_bytes):
            order.append("" if border.position else letter)
            return encode_slice(chunk, border, pack_bytes)

        return encode

    order, worlds = [], {}
    for name in "ab":
        world = with_sealed(2)
        world.log.packer.tools = replace(TOOLS, encode=noting(name), encode_urgently=noting(name.upper()))
        world.log.packer.is_urgent = name == urgent
        worlds[FakePartition(log=world.log, state="open", high_watermark=world.log.end_offset)] = world
    scheduler = PackScheduler(lambda: free)
    scheduler.offer(worlds, 0)
    while running := [each for each in worlds if each.log.packer.is_running]:
        (partition,) = running
        worlds[partition].run()
        scheduler.on_event(partition, 0)
    return "".join(order)


def test_logs_take_turns_unless_a_copy_waits_and_hurry_if_the_disk_is_short():
    assert schedule() == schedule(free=2 * SETTINGS.segment_size) == "abab"
    assert schedule(urgent="b") == "BBaa"
    assert schedule(free=SETTINGS.segment_size) == "ABAB"


@pytest.mark.parametrize(("free", "seconds"), [(None, 4), (0, 1)])
def test_old_segments_that_do_not_shrink_are_read_one_a_second_unless_the_disk_is_short(free, seconds):
    world = World(None)
    world.open(SETTINGS)
    world.fill(5, size=SETTINGS.segment_size // 2)
    world.crash()
    world.log.packer.tools = TOOLS
    partition = FakePartition(log=world.log, state="open", high_watermark=5)
    scheduler = PackScheduler(lambda: free)
    for _ in range(seconds):
        assert world.log.packer.has_work
        scheduler.offer([partition], 0)
        while world.log.packer.is_running:
            world.run()
            scheduler.on_event(partition, 0)
    assert not world.log.packer.has_work


def test_only_the_urgent_log_skips_the_rest():
    calm, urgent = with_delayed(1), with_delayed(1)
    urgent.log.packer.is_urgent = True
    partitions = [FakePartition(log=each.log, state="open", high_watermark=BATCHES) for each in (calm, urgent)]
    scheduler = PackScheduler(lambda: None)
    for _ in range(3):
        scheduler.offer(partitions, 0)
        calm.run()
        urgent.run()
    assert (packed(calm), packed(urgent)) == ([], [0])
