"""What a log says of earlier times: the newest record that it has removed, and where it ended at a moment."""

import errno
import random

import pytest
from core.log.world import SMALL, World
from msgspec.structs import replace

from zbroker.core.log import file_names, segment
from zbroker.protocol.batch import TRANSACTIONAL, read_header, stamp
from zbroker.protocol.unreadable import VOID

NOW = 1_800_000_000_000
DAY = 86_400_000
YEAR = 365 * DAY


def delete_before(world, offset):
    world.log.retention.remembers_times = True
    world.log.retention.delete_before("token", offset)
    world.run()
    assert world.log.start_offset == offset
    return world.log.removed_until


@pytest.mark.parametrize("seed", range(10))
def test_the_removed_time_is_that_of_the_newest_removed_record(seed):
    rng = random.Random(seed)
    world = World(None, seed)
    world.open()
    times = []
    for _ in range(12):
        for _ in range(rng.randrange(1, 15)):
            batch = [NOW - DAY + len(times) * 1000 + rng.randrange(30_000) for _ in range(rng.randrange(1, 4))]
            world.fill(1, timestamps=batch, wall=NOW)
            times += batch
        start = rng.randrange(world.log.start_offset, len(times)) + 1
        assert delete_before(world, start) == max(times[:start])
        if rng.random() < 0.3:
            world.close()
        if rng.random() < 0.5 or world.log.state == "closed":
            world.crash()
        assert world.log.removed_until == max(times[:start])


@pytest.mark.parametrize("seed", range(10))
def test_records_that_afresh_has_removed_never_count(seed):
    rng = random.Random(seed)
    world = World(None, seed)
    world.open()
    void = rng.randrange(1, 90)
    times = [NOW if offset < void else NOW - DAY + rng.randrange(1000 * offset) for offset in range(120)]
    for offset in range(0, 120, 3):
        world.fill(1, timestamps=times[offset : offset + 3], wall=NOW)
    world.log.retention.copy_removed_until(VOID)
    world.log.retention.delete_before("token", void, is_copied=True)
    world.run()
    for start in sorted(rng.sample(range(void + 1, 121), 1 + seed)):
        assert delete_before(world, start) == max(times[void:start])
        world.crash()


def test_a_deletion_within_a_transactions_batch_knows_its_time(simulated):
    times = [NOW - 3 * DAY, NOW - 2 * DAY, NOW - DAY]
    batch, _ = simulated.make(timestamps=times, producer=(7, 0, 0))
    stamp(batch, base_offset=0, append_time=NOW, run_time=0, leader_epoch=0, stamp_attributes=TRANSACTIONAL)
    simulated.log.append(batch, read_header(batch))
    simulated.run()
    assert delete_before(simulated, 2) == times[1]


def test_retention_remembers_the_time_too(world):
    world.open(replace(SMALL, retention=1000))
    world.log.retention.remembers_times = True
    world.fill(25, time=0, timestamps=[NOW - DAY], wall=NOW)
    world.log.retention.delete_old_segments(25, 5000)
    world.run()
    assert (world.log.start_offset > 0, world.log.removed_until) == (True, NOW - DAY)


@pytest.mark.parametrize(
    ("timestamp", "arrival", "expected"),
    [(NOW + 70 * YEAR, NOW, NOW), (NOW, 60_000, NOW), (60_000, NOW, 60_000)],
    ids=["device ahead", "node in 1970", "device in 1970"],
)
def test_wrong_clocks(simulated, timestamp, arrival, expected):
    simulated.fill(3, timestamps=[timestamp], wall=arrival)
    assert delete_before(simulated, 2) == expected


def test_an_older_deletion_counts_as_recent_as_the_next_removed_batch_arrived(simulated):
    simulated.fill(5, timestamps=[NOW - YEAR], wall=NOW)
    simulated.log.retention.delete_before("token", 2)
    simulated.run()
    assert simulated.log.removed_until is None
    assert delete_before(simulated, 4) == NOW


def test_an_unreadable_segment_is_deleted_and_its_time_is_not_known(simulated, monkeypatch):
    simulated.fill(25, timestamps=[NOW], wall=NOW)

    def fail(path, *_):
        raise OSError(errno.EIO, "bad block", path)

    monkeypatch.setattr(simulated.files, "read", fail)
    assert delete_before(simulated, 20) is None


def test_an_unreadable_first_segment_counts_with_its_newest_time(simulated, monkeypatch):
    simulated.fill(1, timestamps=[NOW - 3 * DAY, NOW - DAY], wall=NOW)
    simulated.fill(60, timestamps=[NOW - 2 * DAY], wall=NOW)
    assert delete_before(simulated, 1) == NOW - 3 * DAY
    read = simulated.files.read

    def fail(path, *more):
        if path.endswith(file_names.name(0, file_names.LOG)):
            raise OSError(errno.EIO, "bad block", path)
        return read(path, *more)

    monkeypatch.setattr(simulated.files, "read", fail)
    monkeypatch.setattr(segment, "read_leniently", lambda _, *where: read(*where))  # only the payloads fail
    assert delete_before(simulated, 60) == NOW - DAY


def past_end(world, *, ago, run_time, wall, limit=None):
    limit = world.log.end_offset if limit is None else limit
    world.log.reader.find_past_end("token", limit, ago=ago, run_time=run_time, wall=wall)
    (event,) = world.run()
    assert event.error is None
    return event.offset


@pytest.mark.parametrize("seed", range(10))
def test_the_past_end_is_exact_while_the_run_time_has_kept_running(seed):
    rng = random.Random(seed)
    world = World(None, seed)
    world.open()
    run_times = sorted(rng.randrange(10_000) for _ in range(60))
    for run_time in run_times:
        world.fill(1, records=2, time=run_time, timestamps=None, wall=rng.randrange(1000))
    world.crash()
    start = 2 * rng.randrange(30)
    delete_before(world, start)
    for moment in [0, *rng.sample(run_times, 5), *rng.sample(range(10_000), 5), 10_001]:
        limit = 2 * rng.randrange(30, 61)
        expected = 2 * sum(run_time < moment for run_time in run_times)
        found = past_end(world, ago=11_000 - moment, run_time=11_000, wall=0, limit=limit)
        assert found == max(start, min(expected, limit))


@pytest.mark.parametrize(
    ("wall", "expected"),
    [(NOW + 9000 + DAY, 10), (NOW + 9000 + 2500, 7), (NOW + 9000, 4), (0, 4)],
    ids=["down for a day", "down for a moment", "clock stood still", "clock in 1970"],
)
def test_the_time_for_which_the_cluster_was_down_counts_if_the_clock_shows_it(simulated, wall, expected):
    for second in range(10):
        simulated.fill(1, time=second * 1000, wall=NOW + second * 1000)
    assert past_end(simulated, ago=5000, run_time=2000, wall=wall) == expected
