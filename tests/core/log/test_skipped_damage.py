"""A follower's log is continued behind records that it cannot copy."""

import errno
import itertools

import pytest
from core.log.world import REPLICATED, World, fail_at

from zbroker.testing.simulator.disk import PowerLost

EPOCHS = [(0, 0), (3, 25), (4, 30), (5, 40)]


def with_batches(count, seed=0):
    world = World(None, seed)
    world.open(REPLICATED)
    world.log.begin_epoch(0, as_leader=False)
    world.fill(count)
    return world


@pytest.mark.parametrize("count", [0, 20])
@pytest.mark.parametrize("restart", [World.run, World.crash, lambda world: (world.close(), world.open())])
def test_the_hole_stays_damage_with_its_epochs(count, restart):
    world = with_batches(count)
    world.log.skip_damage(None, 30, EPOCHS)
    world.run()
    world.fill(3, epoch=4)
    restart(world)
    log = world.log
    assert world.read_all() == ([batch for _, batch in world.appended], [(count, 30)])
    assert (log.start_offset, log.first_offset, log.damaged) == (0, 0, [(count, 30)])
    assert log.epochs.entries == EPOCHS[:3]


def test_a_repair_cuts_the_hole_away():
    world = with_batches(20)
    world.log.skip_damage(None, 30, EPOCHS)
    world.run()
    world.log.truncate(None, 20)
    world.run()
    world.fill(15)
    world.crash()
    assert world.read_all() == ([batch for _, batch in world.appended], [])
    assert world.log.epochs.entries == EPOCHS[:1]


@pytest.mark.parametrize("seed", range(3))
def test_a_power_cut_at_any_operation_leaves_the_old_end_or_the_hole(seed):
    for operation in itertools.count(1):
        world = with_batches(20, seed)
        world.disk.crash_at = world.disk.operations + operation
        world.log.skip_damage(None, 30, EPOCHS)
        try:
            world.run()
        except PowerLost:
            world.disk.lose_power()
        else:
            assert operation > 5
            return
        world.open()
        assert (world.log.end_offset, world.log.damaged) in ((20, []), (30, [(20, 30)]))
        world.fill(2)
        assert world.read_all() == ([batch for _, batch in world.appended], world.log.damaged)


def test_a_full_disk_leaves_the_log_as_it_was():
    world = with_batches(20)
    fail_at(world, "write", "checkpoint.tmp", errno.ENOSPC)
    world.log.skip_damage(None, 30, EPOCHS)
    (event,) = world.run()
    assert (event.error.code, world.log.end_offset, world.log.damaged) == ("disk_full", 20, [])
    world.fill(15)
    world.crash()
    assert world.log.epochs.entries == EPOCHS[:1]
