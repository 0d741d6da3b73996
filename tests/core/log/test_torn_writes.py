"""A power failure in the middle of writes, and what is told from it: damage to what had been flushed.

Blocks of what was not flushed reach a disk in any order. A test writes as a log does, and then takes blocks away.
"""

from __future__ import annotations

import msgspec
import pytest
from core.log.world import FOLDER, SMALL, World
from support.segments import used_bytes, used_size

from zbroker.core.log import DuplicateBatch, LogEvent, LogTruncated, ReadDone, file_names
from zbroker.core.log.segment import ScanCursor, scan_file
from zbroker.core.log.torn_writes import SECTOR, flushed_below, with_flush_mark, without_flush_mark
from zbroker.errors import NotReady
from zbroker.protocol import batch as batches
from zbroker.protocol.batch import read_header
from zbroker.testing.simulator.disk import PowerLost

LARGE = msgspec.structs.replace(SMALL, segment_size=1 << 20)


def begin(world: World, **settings: object) -> None:
    """A log that has said on disk that it is in use, so that the next batch is written at once."""
    world.open(msgspec.structs.replace(LARGE, **settings))
    world.log.begin_epoch(0)
    world.run()
    world.checkpoint()


def write_together(world: World, count: int, **options: object) -> int:
    """Appends so many batches that go out in one write; its position in the last segment."""
    world.append(**options)  # alone: the others wait until it is written
    position = world.log.tail.size
    for _ in range(count):
        world.append(**options)
    world.run()
    return position


def fill_unflushed(world: World) -> None:
    """Several segments of which nothing is flushed: the checkpoint that each new one asks for is held up."""
    begin(world, fsync="never", segment_size=SMALL.segment_size)
    world.log._maintenance = object()  # type: ignore[assignment]
    world.fill(40)


def take_away(world: World, path: str, position: int, sectors: int = 1) -> None:
    """What was written from a position on never arrived, up to the end of so many sectors."""
    end = (position // SECTOR + sectors) * SECTOR
    end = min(end, world.files.size(path))
    world.files.write(path, position, [bytes(end - position)])


def holds(world: World, end: int) -> None:
    """The log has all batches below an offset and no others, undamaged, and goes on."""
    assert (world.log.end_offset, world.log.damaged) == (end, [])
    world.appended = [kept for kept in world.appended if kept[0].base_offset < end]
    world.fill(3)
    assert world.read_all() == (world.kept(), [])
    world.crash()
    assert world.read_all() == (world.kept(), [])


@pytest.mark.parametrize("sectors", [1, 2, 3])
@pytest.mark.parametrize("flushed", [0, 5])
def test_a_write_whose_first_blocks_are_missing_is_cut(world: World, flushed: int, sectors: int) -> None:
    begin(world)
    world.fill(flushed)
    position = write_together(world, 12)
    take_away(world, world.segment(0), position, sectors)
    assert world.crash().torn_bytes == 12 * world.appended[0][0].size
    holds(world, flushed + 1)


def test_a_write_is_cut_at_the_first_batch_that_lacks_a_block(world: World) -> None:
    begin(world)
    position = write_together(world, 12)
    take_away(world, world.segment(0), position // SECTOR * SECTOR + 2 * SECTOR)
    world.crash()
    first = next(header for header, _ in world.appended if header.base_offset == world.log.end_offset)
    assert 1 < first.base_offset < 12
    holds(world, first.base_offset)


def test_a_producer_that_lived_on_has_its_records_once(world: World) -> None:
    begin(world)
    for sequence in range(8):
        world.append(producer=(7, 0, sequence))
    world.run()
    take_away(world, world.segment(0), world.appended[0][0].size)
    world.crash()
    assert world.log.end_offset == 1
    assert isinstance(world.log.producers.check(world.make(producer=(7, 0, 0))[1]), DuplicateBatch)
    world.appended = world.appended[:1]
    for sequence in range(1, 8):
        assert world.log.producers.check(world.make(producer=(7, 0, sequence))[1]) is None
        world.append(producer=(7, 0, sequence))
    world.run()
    assert world.read_all() == (world.kept(), [])


@pytest.mark.parametrize("fsync", ["always", "interval", "never"])
def test_segments_behind_a_torn_write_go_with_it(world: World, fsync: str) -> None:
    fill_unflushed(world)
    assert len(world.names(".log")) > 3
    take_away(world, world.segment(0), 5 * world.appended[0][0].size)
    world.crash(msgspec.structs.replace(SMALL, fsync=fsync))
    assert len(world.names(".log")) == 1
    holds(world, 5)


def test_a_segment_of_which_not_even_the_end_arrived(world: World) -> None:
    fill_unflushed(world)
    world.cut(world.segment(1), 3 * world.appended[0][0].size)
    end = file_names.offsets(world.names(), file_names.LOG)[1] + 3
    world.crash()
    holds(world, end)


# What is not torn ---


def test_what_a_later_write_knows_to_be_flushed_is_damage(world: World) -> None:
    begin(world)
    position = write_together(world, 6)
    world.fill(1)
    take_away(world, world.segment(0), position)
    assert world.crash().torn_bytes == 0
    assert world.log.end_offset == 8
    ((first, behind),) = world.log.damaged
    assert first == 1
    assert world.read_all() == (world.kept(0, 1) + world.kept(behind), [(first, behind)])


def test_writes_beside_a_flush_know_about_how_much_of_the_log_is_on_disk(world: World) -> None:
    begin(world, fsync="interval")
    world.fill(20)
    world.tick(5000)
    assert world.log.flushed_offset == 20
    world.fill(4)
    size = world.appended[0][0].size
    take_away(world, world.segment(0), 10 * size)
    world.crash()
    assert world.log.end_offset == 24
    ((first, _),) = world.log.damaged
    assert first == 10


def test_a_flipped_bit_in_the_last_write_is_damage(world: World) -> None:
    begin(world)
    position = write_together(world, 6)
    world.flip(world.segment(0), position + 120)
    assert world.crash().torn_bytes == 0
    assert world.log.damaged == [(1, 2)]
    assert world.log.end_offset == 7


def test_a_flipped_bit_in_the_last_batch_is_damage_and_its_offset_is_not_given_again(
    world: World,
) -> None:
    begin(world)
    for sequence in range(5):
        world.append(producer=(7, 0, sequence))
        world.run()
    world.flip(world.segment(0), used_size(world.files, world.segment(0)) - 30)
    assert world.crash().torn_bytes == 0
    assert (world.log.end_offset, world.log.damaged) == (5, [(4, 5)])
    assert world.log.producers.check(world.make(producer=(7, 0, 5))[1]) is None
    world.fill(2)
    assert world.read_all() == (world.kept(0, 4) + world.kept(5), [(4, 5)])
    world.crash()
    assert world.read_all() == (world.kept(0, 4) + world.kept(5), [(4, 5)])


def test_without_a_checkpoint_nothing_that_is_there_is_cut(world: World) -> None:
    begin(world)
    position = write_together(world, 6)
    take_away(world, world.segment(0), position)
    world.remove(world.path("checkpoint"))
    world.crash()
    assert world.log.end_offset == 7
    assert world.log.damaged


# Marks ---


def found(world: World) -> list[int]:
    """What the flush marks in the first segment say, batch by batch."""
    path = world.segment(0)
    batches_found = scan_file(world.files, path, 0, ScanCursor(0), payloads=True)
    return [flushed_below(FOLDER, item[1]) for item in batches_found if isinstance(item, tuple)]


def test_the_first_batch_after_each_flush_says_what_was_flushed(world: World) -> None:
    begin(world)
    write_together(world, 2)
    write_together(world, 1)
    assert found(world) == [0, 1, -1, 3, 4]
    world.open(msgspec.structs.replace(LARGE, fsync="never"))
    world.fill(3)
    assert found(world)[5:] == [5, -1, -1]


@pytest.mark.parametrize("distance", [0, 1, 2, 3, 4, 1000, 1 << 40])
def test_a_mark_never_says_more_than_was_flushed(world: World, distance: int) -> None:
    batch, _ = world.make()
    batches.stamp(batch, base_offset=1 << 41, append_time=0, run_time=0, leader_epoch=0)
    flushed = (1 << 41) - distance
    marked = b"".join(with_flush_mark([batch], FOLDER, flushed))
    header = read_header(marked)
    assert flushed - distance <= flushed_below(FOLDER, header) <= flushed
    assert flushed_below("topics/other/0", header) == -1
    assert without_flush_mark(marked) == batch
    assert flushed_below(FOLDER, read_header(batch)) == -1


def test_marks_that_come_back_with_a_copy_mean_nothing(world: World) -> None:
    """A replica that lost its end gets it from one that had copied it here, and loses power again."""
    begin(world)
    world.fill(8)
    kept = used_bytes(world.files, world.segment(0))
    world.log.truncate("token", 1)
    assert world.run() == [LogTruncated("token", 1)]
    for at, header in batches.iter_batches(kept):
        if header.base_offset:
            world.log.append(memoryview(kept)[at : at + header.size], header)
    world.run()
    assert found(world) == [0, 1, 2, *[-1] * 5]
    take_away(world, world.segment(0), 2 * world.appended[0][0].size)
    world.crash()
    holds(world, 2)


def test_a_log_within_a_record_has_no_say(world: World) -> None:
    """What is left of a torn write may be a record that holds another log, flush marks included."""
    begin(world)
    world.fill(2)
    inside = bytearray()
    for offset in range(3, 40):
        batch, _ = world.make(epoch=0)
        batches.stamp(batch, base_offset=offset, append_time=0, run_time=0, leader_epoch=0)
        inside += b"".join(with_flush_mark([batch], "topics/other/0", offset))
    batch = batches.encode_batch([(0, None, bytes(inside), ())], base_timestamp=0, max_timestamp=0)
    batches.stamp(batch, base_offset=2, append_time=0, run_time=0, leader_epoch=0)
    world.log.append(batch, read_header(batch))
    world.run()
    take_away(world, world.segment(0), 2 * world.appended[0][0].size)
    world.crash()
    holds(world, 2)


# The power goes again ---


@pytest.mark.slow
def test_wherever_the_power_goes_while_a_torn_write_is_cut(simulated: World) -> None:
    done, step = False, 0
    while not done:
        step += 1
        world = World(None, step)
        fill_unflushed(world)
        take_away(world, world.segment(0), 5 * world.appended[0][0].size)
        world.disk.crash_at = world.disk.operations + step
        try:
            world.crash()
            world.disk.crash_at, done = None, True
        except PowerLost:
            world.disk.lose_power()
            world.open()
        assert world.log.end_offset <= 5
        holds(world, world.log.end_offset)


def test_what_is_read_while_the_log_is_cut_is_not_taken_for_damage(simulated: World) -> None:
    """The read is asked for during the truncation, and has run before anybody hears that it is done."""
    world = simulated
    begin(world)
    world.fill(20)
    world.log.truncate("token", 5)
    world.log.reader.read("token", 10, 1 << 20, 20)
    read = world.storage._waiting.pop()
    world.storage.step()
    world.storage.submit(read)
    world.storage.step()
    events: list[LogEvent | None] = []
    world.storage._done.reverse()
    world.storage.deliver = lambda done: events.append(world.log.on_event(done, 0))
    world.storage.run_all()
    assert isinstance(events[0], ReadDone)
    assert isinstance(events[0].error, NotReady)
    assert isinstance(events[1], LogTruncated)
    assert world.log.damaged == []


@pytest.mark.slow
def test_wherever_the_power_goes_in_a_truncation_nothing_is_damaged(simulated: World) -> None:
    """The system may have cleared the rest of a page where the file is to end, and not have cut the file yet."""
    for seed in range(40):
        done, step = False, 0
        while not done:
            step += 1
            world = World(None, seed)
            begin(world)
            world.fill(60)
            world.disk.crash_at = world.disk.operations + step
            try:
                world.log.truncate("token", 12)
                world.run()
                world.disk.crash_at, done = None, True
            except PowerLost:
                world.disk.lose_power()
                world.open()
            assert world.log.end_offset >= 12
            holds(world, world.log.end_offset)
