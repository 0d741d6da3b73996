"""What is cut off a log is kept."""

from __future__ import annotations

import pytest
from simulation.kept_bytes_invariants import batches_below

from zbroker.core.log import cut_off, set_aside


def kept_offsets(world):
    return sorted(batch.base for batch in batches_below(world.disk, cut_off.FOLDER))


def files_below(world, top):
    folders = [f"{top}/{name}" for name in world.files.list(top)]
    return [world.content(f"{folder}/{name}") for folder in folders for name in world.files.list(folder)]


def test_a_torn_write_is_kept_without_a_finding(world):
    world.fill(5)
    world.cut(world.segment(0), world.log.size - 10)
    before = world.content(world.segment(0))
    world.crash()
    assert files_below(world, cut_off.FOLDER) == [before[world.log.size :]]
    assert not world.files.list(set_aside.FOLDER)


def test_a_last_batch_with_a_damaged_header_is_set_aside(world):
    world.fill(5)
    header, batch = world.appended[-1]
    world.flip(world.segment(0), world.log.size - header.size)
    world.crash()
    (kept,) = files_below(world, set_aside.FOLDER)
    assert batch[100:] in kept


@pytest.mark.parametrize("fully", [False, True])
def test_a_truncation_keeps_its_tail_on_disk(simulated, fully):
    simulated.fill(25)
    if fully:
        simulated.log.truncate_fully("token", 0, keep_from=7)
    else:
        simulated.log.truncate("token", 7, keeps_tail=True)
    simulated.run()
    simulated.disk.lose_power()
    assert kept_offsets(simulated) == list(range(7, 25))


@pytest.mark.parametrize(
    ("limit", "value", "offsets"),
    [("TAILS_MAX", 2, [2, 3, 4, 5]), ("BYTES_MAX", 500, [2, 3]), ("TAIL_BYTES_MAX", 300, [2, 4, 6])],
)
def test_the_folder_is_limited(simulated, monkeypatch, limit, value, offsets):
    monkeypatch.setattr(cut_off, limit, value)
    simulated.fill(8)
    for offset in (6, 4, 2):
        simulated.log.truncate("token", offset, keeps_tail=True)
        simulated.run()
    assert kept_offsets(simulated) == offsets
