"""A write flushes the earlier segments, while maintenance on another thread may delete them."""

from core.log.world import SMALL, World
from msgspec.structs import replace

from zbroker.core.log.write_requests import Write


def test_a_write_succeeds_although_a_segment_that_it_was_to_flush_is_deleted(tmp_path):
    world = World(tmp_path)
    world.open(replace(SMALL, fsync="never"))
    while len(world.log.segments) < 2:
        world.append()
        while world.log.written_offset < world.log.end_offset:
            world.storage.step()
    start = world.log.segments[1].base_offset
    world.log.retention.delete_before(None, start)
    world.log.update_settings(replace(SMALL, fsync="always"))
    world.append()
    (write,) = (request for request in world.storage.waiting if isinstance(request, Write))
    assert write.flush[0] == 0
    world.storage.waiting.remove(write)
    world.storage.run_all()
    assert len(world.names(".log")) == 1
    world.storage.submit(write)
    world.run()
    assert (world.log.state, world.log.flushed_offset) == ("open", world.log.end_offset)
    world.close()
    world.files.close()
