"""`Log.write_ahead` writes only what `append` would have written, and leaves everything else to it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from core.log.world import FOLDER, SMALL, World

from zbroker.core.log import file_names
from zbroker.core.log.write_requests import INLINE_MAX
from zbroker.protocol.batch import FLUSH_MARK_AT, BatchHeader, Buffer, read_header

SETTINGS = msgspec.structs.replace(SMALL, fsync="never", segment_size=4 * INLINE_MAX, segment_age=1000)
Batch = tuple[bytearray, BatchHeader]


def at_rest(**settings: Any) -> World:
    """A log with a batch, on a storage that always writes at once."""
    world = World(None)

    def write_now(folder: str, base: int, position: int, batch: Buffer) -> bool:
        world.files.write(file_names.path(folder, base, file_names.LOG), position, [batch])
        return True

    world.storage.write_now = write_now
    world.open(msgspec.structs.replace(SETTINGS, **settings))
    world.fill(1)
    return world


def files_of(world: World) -> dict[str, bytes]:
    return {name: world.files.read(f"{FOLDER}/{name}", 0, 1 << 20) for name in world.files.list(FOLDER)}


def test_the_files_are_the_same_as_without_it() -> None:
    """Through rolls, flushes and new epochs."""
    usual, fast, taken = *(at_rest(fsync="interval", segment_size=64 << 10) for _ in range(2)), 0
    for number in range(300):
        for world in (usual, fast):
            batch, header = world.make(size=700, time=number * 7, epoch=number // 110, producer=(1, 0, number))
            is_written = world is fast and world.log.write_ahead(batch, header)
            if is_written:
                world.log.append_written(header)
            else:
                world.log.append(batch, header)
            taken += is_written
            world.run()
            world.tick(20)
        assert (fast.log.written_offset, fast.log.flushed_offset) == (number + 2, usual.log.flushed_offset)
    assert usual.close() == fast.close()
    assert files_of(fast) == files_of(usual)
    assert 250 < taken < 300
    assert len(fast.log.segments) > 3


def behind_a_write(world: World) -> Batch:
    world.append()
    return world.make()


def during_a_truncation(world: World) -> Batch:
    world.log.truncate(None, 0)
    return world.make()


def after_a_flush(world: World) -> Batch:
    """The batch has to carry the new flush mark."""
    world.checkpoint()
    return world.make()


def with_the_flush_mark_of_another_log(world: World) -> Batch:
    batch, _ = world.make()
    batch[FLUSH_MARK_AT] = 1
    return batch, read_header(batch)


def too_large(world: World) -> Batch:
    return world.make(size=INLINE_MAX)


def in_a_new_epoch(world: World) -> Batch:
    return world.make(epoch=1)


def too_late_for_the_segment(world: World) -> Batch:
    return world.make(time=1001)


@pytest.mark.parametrize(
    "case",
    [
        behind_a_write, during_a_truncation, after_a_flush, with_the_flush_mark_of_another_log, too_large,
        in_a_new_epoch, too_late_for_the_segment,
    ],
)  # fmt: skip
def test_it_declines(case: Callable[[World], Batch]) -> None:
    world = at_rest()
    batch, header = case(world)
    before = files_of(world)
    assert not world.log.write_ahead(batch, header)
    assert files_of(world) == before


@pytest.mark.parametrize(("fsync", "is_written"), [("never", True), ("interval", True), ("always", False)])
def test_it_declines_a_batch_that_has_to_be_flushed(fsync: str, is_written: bool) -> None:
    world = at_rest(fsync=fsync)
    world.log._marked_flushed_offset = world.log.flushed_offset  # so that the setting alone decides
    assert world.log.write_ahead(*world.make()) == is_written
