"""A log remembers its losses."""

from __future__ import annotations

import msgspec
import pytest
from core.log.world import World

from zbroker.core.log import lost_offsets
from zbroker.core.log.lost_offsets import LOSS_SHOWN_MS, LostOffsets, recent_losses, with_loss
from zbroker.errors import DiskFull

TRANSACTION = LostOffsets(2, 3, 0)
END = LostOffsets(7, 9, 0, is_reused=True)


@pytest.fixture
def world():
    world = World(None)
    world.open()
    world.fill(3)
    return world


@pytest.mark.parametrize("losses", [[TRANSACTION, END], [END, TRANSACTION]])
def test_no_loss_hides_another_loss(world, losses):
    for loss in losses * 2:
        world.log.checkpointer.record_loss(loss)
    world.run()
    world.crash()
    assert recent_losses(world.log.lost, 0) == losses


def test_each_loss_is_reported_for_its_own_day():
    later = LostOffsets(20, 21, 1000)
    assert recent_losses(with_loss(END, later), LOSS_SHOWN_MS) == [later]


def test_a_loss_that_a_full_disk_refused_is_saved_with_the_next_checkpoint(world, monkeypatch):
    def refuse(*_):
        raise DiskFull("no room")

    with monkeypatch.context() as patch:
        patch.setattr(lost_offsets, "save", refuse)
        world.log.checkpointer.record_loss(END)
        world.run()
    world.close()
    world.open()
    assert world.log.lost == END


def test_a_file_without_earlier_losses_is_read():
    assert msgspec.convert([7, 9, 0, True], LostOffsets) == END
