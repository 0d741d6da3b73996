"""Crashes during a compaction, at every operation that changes a file: the log is whole afterwards, old or new."""

from __future__ import annotations

import os
import random

import pytest
from core.log.cleaner.keyed_log import COMPACT, Keyed, keyed_batch
from core.log.world import FOLDER, World
from msgspec.structs import replace
from support.seeds import seeds

from zbroker.core.log import CompactionDone, DuplicateBatch, LogStartMoved
from zbroker.core.log.verifier import verify_folder
from zbroker.testing.simulator.disk import PowerLost


def written(seed: int) -> Keyed:
    """A log that was compacted once, and has much that was not, with tombstones whose grace is over."""
    keyed = Keyed(World(None, seed=seed))
    keyed.put((b"gone", b"1"), (b"k1", b"old"), producer=(8, 0, 0))
    keyed.put((b"gone", None), (b"k2", None))
    keyed.fill(20, keys=5)
    keyed.roll()
    keyed.compact(run_time=0)
    for at in range(8):
        keyed.put((b"k%d" % (at % 3), b"x" * 60), producer=(9, 0, at))
    keyed.fill(30, keys=5)
    keyed.roll()
    keyed.fill(3, keys=5)
    keyed.log.request_checkpoint()
    keyed.world.run()
    return keyed


def operations() -> int:
    """How many operations of the disk a compaction of it is."""
    keyed = written(0)
    before = keyed.world.disk.operations
    keyed.log.cleaner.start(keyed.log.end_offset, 5000)
    assert any(isinstance(event, CompactionDone) for event in keyed.world.run())
    assert keyed.log.cleaner.state.tombstones_removed_below
    return keyed.world.disk.operations - before


def problems(world: World) -> list[str]:
    """What does not fit in the folder, but for indexes, which are not waited for and are rebuilt."""
    found = verify_folder(world.files, FOLDER).problems
    return [problem for problem in found if "the index of" not in problem]


def check(keyed: Keyed, end: int) -> None:
    log = keyed.log
    assert (log.start_offset, log.end_offset, log.damaged) == (0, end, [])
    found = keyed.check()
    assert (b"gone", b"1") not in found.values() or (b"gone", None) in found.values()
    assert problems(keyed.world) == []
    _, last = keyed_batch([(b"k1", b"x")], offset=0, producer=(9, 0, 7))
    assert isinstance(log.producers.check(last), DuplicateBatch)


@pytest.mark.parametrize("power", [True, False])
@pytest.mark.parametrize("crash_after", range(1, operations() + 1))
@pytest.mark.slow
@pytest.mark.long_cases("*-False")
def test_a_crash_at_any_step_leaves_a_whole_log(crash_after: int, power: bool) -> None:
    for seed in range(6 if power else 1):
        keyed = written(seed)
        world, disk, end = keyed.world, keyed.world.disk, keyed.log.end_offset
        keyed.log.cleaner.start(end, 5000)
        disk.crash_at = disk.operations + crash_after
        with pytest.raises(PowerLost):
            world.run()
        disk.lose_power() if power else disk.restart()
        assert problems(world) == [], "as it is found offline"
        world.crash()
        check(keyed, end)
        assert world.names(".log.tmp") == []
        keyed.compact(run_time=5000)
        check(keyed, end)
        if keyed.log.state == "open":
            world.close()
        world.open(COMPACT)
        check(keyed, end)


@pytest.mark.slow
@pytest.mark.parametrize("crash_after", range(1, operations() + 1, 3))
@pytest.mark.long_cases("*[1-8]", "19", "40")
def test_a_crash_of_the_opening_after_the_crash(crash_after: int) -> None:
    for second in range(1, 40):
        keyed = written(second)
        world, disk, end = keyed.world, keyed.world.disk, keyed.log.end_offset
        keyed.log.cleaner.start(end, 5000)
        disk.crash_at = disk.operations + crash_after
        with pytest.raises(PowerLost):
            world.run()
        disk.lose_power()
        disk.crash_at = disk.operations + second
        try:
            world.crash()
        except PowerLost:
            disk.lose_power()
            world.crash()
        disk.crash_at = None
        check(keyed, end)


@pytest.mark.parametrize("name", ["compaction", "checkpoint", "epochs"])
@pytest.mark.parametrize("crash_after", range(1, operations() + 1))
@pytest.mark.slow
def test_a_small_file_is_lost_as_well(crash_after: int, name: str) -> None:
    """Nothing that is acknowledged goes, also where what says what was going on is unreadable."""
    keyed = written(crash_after)
    world, disk, end = keyed.world, keyed.world.disk, keyed.log.end_offset
    keyed.log.cleaner.start(end, 5000)
    disk.crash_at = disk.operations + crash_after
    with pytest.raises(PowerLost):
        world.run()
    disk.restart()
    path = world.path(name)
    world.flip(path, world.files.size(path) - 1)
    world.crash()
    assert keyed.log.end_offset == end
    keyed.check()
    if name == "compaction":
        assert keyed.log.cleaner.state.tombstones_removed_below == end
        assert keyed.log.cleaner.state.compacted_below == end
    keyed.compact(run_time=9000)
    keyed.check()


@pytest.mark.slow
def test_a_failed_flush_ends_the_log_and_the_next_opening_finds_it_whole() -> None:
    total = operations()
    for at in range(total):
        keyed = written(at)
        world, disk, end = keyed.world, keyed.world.disk, keyed.log.end_offset
        keyed.log.cleaner.start(end, 5000)
        begin = disk.operations
        while disk.operations < begin + at and world.storage.step():
            pass
        disk.fail_flushes = 1
        world.run()
        disk.fail_flushes = 0
        world.crash()
        check(keyed, end)


CHOSEN = os.environ.get("ZBROKER_SEED")


@pytest.mark.parametrize("seed", [int(CHOSEN)] if CHOSEN else seeds(150))
def test_histories(seed: int) -> None:
    """Everything at once, in any order: writes, compactions, moves of the log start, kills and power failures."""
    try:
        live(random.Random(seed))
    except BaseException as error:
        replay = f"ZBROKER_SEED={seed} pytest -x tests/core/log/cleaner/test_compaction_crashes.py -k histories"
        error.add_note(f"replay: {replay}")
        raise


def live(rng: random.Random) -> None:
    world = World(None, seed=rng.randrange(1 << 30))
    world.storage._rng = rng
    settings = replace(COMPACT, segment_size=rng.choice([400, 900, 3000]))
    keyed = Keyed(world, settings)
    run_time = 0
    for _ in range(120):
        log = keyed.log
        match rng.randrange(12):
            case 0 | 1 | 2 | 3 | 4:
                keyed.fill(rng.choice([1, 3]), keys=rng.choice([2, 9]), codec=rng.randrange(3))
            case 5:
                keyed.put((b"k%d" % rng.randrange(9), None))
            case 6:
                keyed.roll()
            case 7 | 8:
                run_time += rng.choice([0, 300, 2000])
                log.request_checkpoint()
                world.run()
                log.cleaner.start(log.flushed_offset, run_time)
                for _ in range(rng.randrange(40)):
                    world.storage.step()
            case 9 if log.start_offset < log.flushed_offset:
                log.retention.delete_before("token", rng.randint(log.start_offset, log.flushed_offset))
            case 10:
                world.disk.restart()
                world.crash()
            case 11:
                flushed = log.flushed_offset
                world.disk.crash_at = world.disk.operations + rng.randint(1, 12)
                try:
                    log.cleaner.start(log.flushed_offset, run_time)
                    world.run()
                    world.disk.crash_at = None
                except PowerLost:
                    world.disk.lose_power()
                    world.crash()
                    assert keyed.log.end_offset >= flushed
                    for offset in [at for at in keyed.records if at >= keyed.log.end_offset]:
                        del keyed.records[offset]
        said = world.run()
        assert not any(getattr(event, "error", None) for event in said if isinstance(event, LogStartMoved))
        assert keyed.log.damaged == []
        keyed.check()
    assert problems(world) == []
