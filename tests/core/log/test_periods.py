"""The read of a period passes over other parts of the log, whatever has happened to the log and to its time maps."""

import errno
import random

import pytest
from core.log.cleaner.keyed_log import COMPACT, Keyed
from core.log.packs.packed_log import blocks_of, pack, packed_path
from core.log.world import FOLDER, SMALL, World, fail_at
from msgspec.structs import replace

from zbroker.core.log import ReadDone, durable_file, time_map
from zbroker.core.log.packs.file import UNPACKED_BLOCKS
from zbroker.core.log.packs.view import PackedFiles
from zbroker.core.log.verifier import verify_folder
from zbroker.errors import DataDamaged
from zbroker.protocol import batch as batches
from zbroker.testing.simulator.disk import SimulatedStorage

HOUR = 3_600_000
START = 1_700_000_000_000
YEAR_2099 = 4_070_908_800_000
FIRST_HOUR = range(START, START + HOUR)
PARTS = replace(SMALL, segment_size=8000, index_interval=60)
"""A part has about 1,000 bytes."""


@pytest.fixture
def log(world):
    world.open(PARTS)
    return world


def write(world, *times, **options):
    world.append(timestamps=list(times), **options)
    world.run()


def write_hours(world, hours, batches_an_hour=20, strays=()):
    for hour in hours:
        for number in range(batches_an_hour):
            at = START + hour * HOUR + number * 1000
            write(world, at + 1, at, *strays)


def records_in(chunk, first=0):
    for at, header in batches.iter_batches(chunk):
        for offset, record in enumerate(batches.decode_records(chunk, at, header), header.base_offset):
            if record is not None and offset >= first:
                yield offset, header.timestamp_of(record[0])


def read_step(world, offset, times, size=2000):
    world.log.reader.read_period("token", offset, size, world.log.written_offset, "committed", times)
    (done,) = (event for event in world.run() if isinstance(event, ReadDone))
    return done


def read_period(world, times, offset=None):
    """Returns the period's offsets, the damaged ranges, and the bytes that a client would be sent."""
    found, damaged, sent = [], [], 0
    offset = world.log.start_offset if offset is None else offset
    while offset < world.log.written_offset:
        done = read_step(world, offset, times)
        if isinstance(done.error, DataDamaged):
            damaged.append((done.error.details["first"], done.error.details["next"]))
            offset = damaged[-1][1]
            continue
        assert done.error is None
        assert done.next_offset > offset
        found += [at for at, time in records_in(done.chunk, offset) if time in times]
        offset, sent = done.next_offset, sent + len(done.chunk)
    return found, damaged, sent


def plainly(world, times):
    """Returns the period's offsets, by a look at all records."""
    found, offset = [], world.log.start_offset
    while offset < world.log.written_offset:
        done = world.read(offset)
        if isinstance(done.error, DataDamaged):
            offset = done.error.details["next"]
            continue
        found += [at for at, time in records_in(done.chunk, offset) if time in times]
        offset = done.next_offset
    return found


def bytes_read(world, work):
    sizes, read = [], world.files.read
    world.files.read = lambda *arguments: (sizes.append(len(data := read(*arguments))), data)[1]
    work()
    del world.files.read
    return sum(sizes)


def time_maps(world):
    return {name: world.content(world.path(name)) for name in world.names(".times")}


def put_back(world, maps):
    """Leaves the files as an older release does, which neither removes nor changes them."""
    for name, data in maps.items():
        world.write(world.path(name), data)


# Cost ---


@pytest.mark.slow
@pytest.mark.parametrize("segment_size", [8000, 1 << 20], ids=["sealed", "active"])
@pytest.mark.parametrize("strays", [(), (5, YEAR_2099)], ids=["right_clocks", "wrong_clocks"])
def test_an_hour_costs_the_same_with_ten_times_the_later_records(segment_size, strays):
    def cost(later_hours):
        world = World(None)
        world.open(replace(PARTS, segment_size=segment_size))
        write_hours(world, range(1 + later_hours), strays=strays)
        write(world, START + 5)
        found, _, sent = read_period(world, FIRST_HOUR)
        assert len(found) == 41
        return sent, bytes_read(world, lambda: read_period(world, FIRST_HOUR)), world.log.size // (1 + later_hours)

    sent, read, hour = cost(2)
    sent_with_more, read_with_more, _ = cost(20)
    assert max(sent, sent_with_more) < 1.4 * hour
    assert read_with_more < 1.2 * read


@pytest.mark.slow
def test_writes_make_no_map_and_a_restart_keeps_the_maps(log):
    write_hours(log, range(10))
    log.close()
    log.open()
    assert not time_maps(log)
    first = bytes_read(log, lambda: read_period(log, FIRST_HOUR))
    log.crash()
    assert bytes_read(log, lambda: read_period(log, FIRST_HOUR)) < log.log.size < first
    assert not verify_folder(log.files, FOLDER).others


def test_a_first_read_works_in_slices_and_moves_on_with_each(simulated, monkeypatch):
    simulated.open(replace(PARTS, segment_size=1 << 20))
    write_hours(simulated, range(1, 6))
    monkeypatch.setattr(time_map, "SLICE_BYTES", 5000)
    done = read_step(simulated, 0, FIRST_HOUR)
    assert not done.chunk
    assert 0 < done.next_offset < 20
    assert read_step(simulated, 150, FIRST_HOUR).chunk


def test_a_read_passes_over_nothing_behind_its_limit(log):
    write_hours(log, range(1, 3))
    log.log.reader.read_period("token", 0, 2000, 6, "committed", FIRST_HOUR)
    assert log.run() == [ReadDone("token", 0, 6, b"")]


# Maps that are out of date ---


def replace_tail_by_first_hour(world, offset):
    """The new batches have the sizes and the offsets of the old batches."""
    count = (world.log.end_offset - offset) // 2
    world.log.truncate("token", offset)
    world.run()
    write_hours(world, [0], count)


@pytest.mark.parametrize("is_downgraded", [False, True])
def test_a_map_does_not_outlive_a_truncation(log, is_downgraded):
    write_hours(log, range(1, 4))
    assert read_period(log, FIRST_HOUR)[0] == []
    maps = time_maps(log)
    replace_tail_by_first_hour(log, 10)
    if is_downgraded:
        log.close()
        put_back(log, maps)
        log.open()
    assert read_period(log, FIRST_HOUR)[0] == list(range(10, 120))


def test_a_map_that_was_made_before_a_truncation_is_not_kept_after_it(simulated):
    simulated.open(PARTS)
    write_hours(simulated, [1])
    simulated.log.reader.read_period("token", 0, 2000, 40, "committed", FIRST_HOUR)
    simulated.storage.step()
    mapped = simulated.storage._done.pop()
    replace_tail_by_first_hour(simulated, 10)
    simulated.deliver(mapped)
    simulated.run()
    assert not time_maps(simulated)
    assert read_period(simulated, FIRST_HOUR)[0] == list(range(10, 40))


def test_a_compacted_segment_gets_a_new_map(world):
    keyed = Keyed(world)
    keyed.fill(30, time=START)
    keyed.roll()
    read_period(world, range(9))
    keyed.compact()
    assert not time_maps(world)
    assert read_period(world, range(9)) == ([], [], 0)
    assert len(time_maps(world)) == len(world.log.segments) - 1


def test_maps_go_with_their_segments(log):
    write_hours(log, range(1, 6))
    read_period(log, FIRST_HOUR)
    maps = time_maps(log)
    log.log.retention.delete_before("token", log.log.segments[2].base_offset)
    log.run()
    kept = list(maps)[2:]
    assert log.names(".times") == kept
    log.close()
    put_back(log, maps | {kept[0] + ".tmp": b"torn"})
    log.open()
    assert [name for name in log.names() if ".times" in name] == kept


@pytest.mark.parametrize(
    "content",
    [b"", b"torn" * 9, durable_file.encode(time_map.MAGIC, b"", 9), durable_file.encode(time_map.MAGIC, b"1")],
)
def test_an_unusable_map_is_made_again(log, content):
    write_hours(log, range(3))
    expected = read_period(log, FIRST_HOUR)
    maps = time_maps(log)
    put_back(log, dict.fromkeys(maps, content))
    log.crash()
    assert read_period(log, FIRST_HOUR) == expected
    assert time_maps(log) == maps


# Faults ---


@pytest.mark.parametrize("position", [30, 150], ids=["header", "payload"])
def test_damage_that_may_hide_records_of_the_period_is_reported(log, position):
    write_hours(log, range(1, 5))
    first = log.log.segments[1].base_offset
    log.flip(log.segment(1), position)
    assert read_period(log, FIRST_HOUR)[1] == [(first, first + 2)]


def test_a_missing_segment_is_reported(log):
    write_hours(log, range(1, 5))
    lost = log.log.segments[1]
    log.remove(log.segment(1))
    assert read_period(log, FIRST_HOUR)[1] == [(lost.base_offset, lost.end_offset)]
    log.crash()
    assert read_period(log, range(YEAR_2099, YEAR_2099 + 1))[1] == [(lost.base_offset, lost.end_offset)]


def test_a_full_disk_loses_no_record_of_a_period(simulated):
    simulated.open(PARTS)
    write_hours(simulated, [1, 0, 2])
    fail_at(simulated, "write", ".times.tmp", errno.ENOSPC)
    assert read_period(simulated, FIRST_HOUR)[:2] == (list(range(40, 80)), [])
    assert simulated.disk.hook is None
    assert simulated.log.state == "open"


def test_a_map_that_was_made_during_a_read_error_hides_nothing(simulated):
    simulated.open(PARTS)
    write_hours(simulated, [1, 0, 2])
    read = simulated.disk.read

    def failing(path, position, length):
        if path.endswith(".log") and position < 7500 and position + length > 6000:
            raise OSError(errno.EIO, "as told", path)
        return read(path, position, length)

    simulated.disk.read = failing
    assert read_step(simulated, 0, FIRST_HOUR).next_offset > 0
    del simulated.disk.read
    assert read_period(simulated, FIRST_HOUR)[:2] == (list(range(40, 80)), [])


# Packed segments ---


def test_a_packed_segment_is_mapped_without_rebuilding_its_batches(log):
    for number in range(80):
        write(log, START + HOUR + number)
    log.checkpoint()
    assert pack(log, 0) is None
    UNPACKED_BLOCKS.cache_clear()
    assert read_step(log, 0, FIRST_HOUR).next_offset == log.log.segments[0].end_offset
    assert UNPACKED_BLOCKS.cache_info().misses == 0
    log.close()
    log.open()
    request = time_map.MapTimes(
        owner=FOLDER, lane="times", token=None, segment=log.log.segments[0], is_sealed=True, known=None,
        part_size=1000, generation=0,
    )  # fmt: skip
    assert request._load(PackedFiles(log.files)).whole.end_position == log.log.segments[0].size


@pytest.mark.parametrize("seed", range(6))
def test_packed_segments_have_what_a_look_at_all_records_finds(log, seed):
    rng = random.Random(seed)
    for number in range(150):
        times = [START + number * 60_000, *rng.sample([5, START, YEAR_2099], rng.choice([0] * 20 + [2]))]
        write(log, *times, size=rng.choice([4] * 20 + [600]))
        if number == 30:  # this map ends inside a later pack
            read_period(log, FIRST_HOUR)
    log.checkpoint()
    assert pack(log, 0) is pack(log, 1) is None
    if is_damaged := seed % 2:
        content = bytearray(log.content(packed_path(0)))
        content[blocks_of(log, 0)[-2].end.at - 1] ^= 1
        log.write(packed_path(0), bytes(content))
    for times in range(9), range(YEAR_2099, YEAR_2099 + 1), FIRST_HOUR, range(START + HOUR, START + 2 * HOUR):
        found, damaged, _ = read_period(log, times)
        assert (found, bool(damaged)) == (plainly(log, times), is_damaged)


# Histories ---


class History:
    """Random work on a compacted log, with a downgrade now and then."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.world = World(None, seed)
        self.world.storage = SimulatedStorage(self.world.disk, self.rng, self.world.deliver)
        self.keyed = Keyed(self.world, replace(COMPACT, segment_size=3000, index_interval=25))
        self.clock = START
        self.old_maps = {}

    def append(self):
        rng, log = self.rng, self.world.log
        for _ in range(rng.randrange(1, 12)):
            self.clock += rng.choice([1, 1000, 60_000])
            wrong = [rng.randrange(9), YEAR_2099, rng.randrange(START, self.clock)]
            times = [rng.choice(wrong) if rng.random() < 0.1 else self.clock for _ in range(rng.choice([1, 1, 2, 9]))]
            records = [(time - times[0], b"%02d" % rng.randrange(60), bytes(30), ()) for time in times]
            batch = batches.encode_batch(
                records, base_timestamp=times[0], max_timestamp=max(times), codec=rng.randrange(3)
            )
            stamped = batches.APPEND_TIME if rng.random() < 0.1 else 0
            log.append(*batches.stamped(batch, log.end_offset, self.clock, 0, 0, stamped))
        self.world.run()

    def truncate(self):
        log = self.world.log
        lowest = max(log.start_offset, log.cleaner.state.compacted_below, log.cleaner.state.first_dirty_offset)
        if lowest < log.end_offset:
            log.truncate("token", self.rng.randrange(lowest, log.end_offset))
            self.world.run()

    def compact(self):
        self.keyed.compact()

    def delete(self):
        log = self.world.log
        log.retention.delete_before(
            "token", self.rng.randint(log.start_offset, (log.start_offset + log.end_offset) // 2)
        )
        self.world.run()

    def lose_power(self):
        self.world.disk.lose_power()
        self.world.crash()

    def downgrade(self):
        self.old_maps = time_maps(self.world)

    def upgrade(self):
        self.world.log.close()
        self.world.run()
        put_back(self.world, self.old_maps)
        self.world.open()

    def some_times(self):
        since, until = sorted(self.rng.randrange(START - 1, self.clock + 2) for _ in range(2))
        short = range(since, since + 70_000)
        return self.rng.choice([short, short, range(since, until), range(9), range(until, 1 << 63), range(since)])

    def start_a_read(self):
        """Leaves a read under way, which the next change meets."""
        log = self.world.log
        offset = self.rng.randint(log.start_offset, log.end_offset)
        log.reader.read_period("other", offset, 500, log.written_offset, "committed", self.some_times())
        for _ in range(self.rng.randrange(4)):
            self.world.storage.step()


@pytest.mark.parametrize("seed", range(10))
def test_a_period_has_what_a_look_at_all_records_finds(seed, monkeypatch):
    monkeypatch.setattr(time_map, "SLICE_BYTES", 3000)
    history = History(seed)
    world, rng = history.world, history.rng
    changes = [
        history.truncate,
        history.compact,
        history.delete,
        history.lose_power,
        history.downgrade,
        history.upgrade,
    ]
    sent = size = 0
    for _ in range(40):
        history.append()
        history.start_a_read()
        rng.choice([*changes, history.append])()
        world.run()
        times = history.some_times()
        found, damaged, sent_now = read_period(world, times)
        assert (found, damaged) == (plainly(world, times), [])
        sent, size = sent + sent_now, size + world.log.size
    assert 0 < sent < 0.8 * size
