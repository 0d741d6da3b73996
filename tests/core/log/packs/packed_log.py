"""A sensor's log whose segments a test packs by itself, without the packer."""

from collections.abc import Callable

from core.log.world import FOLDER, SMALL, World
from msgspec.structs import replace

from zbroker.core.log import StorageRequest, file_names
from zbroker.core.log.packs.encoder import encode_slice, read_slice
from zbroker.core.log.packs.forms import PackWriter, exchange
from zbroker.core.log.packs.view import PackedFiles
from zbroker.core.log.storage import execute

BATCH_BYTES = 111
PACK_RECORDS = 10
SEGMENT_RECORDS = 40
RECORDS = 125
SETTINGS = replace(SMALL, segment_size=SEGMENT_RECORDS * BATCH_BYTES)
REPLICATED = replace(SETTINGS, is_replicated=True)


class Work(StorageRequest):
    call: Callable

    def run(self, files):
        return self.call(files)


def write_packed(files, segment, folder=FOLDER, pack_bytes=PACK_RECORDS * BATCH_BYTES):
    """Writes a segment's temporary file, and returns its size."""
    writer = PackWriter(folder, segment)
    path = file_names.path(folder, segment.base_offset, file_names.LOG)
    try:
        while writer.end.position < segment.size:
            chunk = read_slice(files, path, writer.end.position, segment.size)
            writer.add(files, [encode_slice(chunk, writer.end, pack_bytes)])
        return writer.finish(files)
    except Exception:
        writer.discard(files)
        raise


def pack(world, number):
    """Packs a segment in a storage request, and returns the request's error."""
    segment, folder = world.log.segments[number], world.log.folder

    def work(files):
        size = write_packed(files, segment, folder)
        exchange(files, folder, segment.base_offset)
        segment.packed_size = size

    return execute(world.files, Work(owner=folder, lane="flush", call=work)).error


def fill(world, count, **options):
    for _ in range(count):
        world.append(size=4, **options)
    world.run()


def sensor_log(root=None, settings=SETTINGS, packed=(0, 1, 2)):
    """Returns a log with sealed segments at 0, 40 and 80, each of four packs if it is packed."""
    world = World(root)
    world.open(settings)
    for _ in range(5):
        fill(world, RECORDS // 5)
    world.checkpoint()
    assert [segment.base_offset for segment in world.log.segments] == [0, 40, 80, 120]
    for number in packed:
        assert pack(world, number) is None
    return world


def copy_of(world, seed):
    """Returns an open copy of a simulated log, whose disk has another seed."""
    copy = World(None, seed)
    copy.disk.restore(world.disk.copy())
    copy.appended = list(world.appended)
    copy.open(world.settings)
    return copy


def plain_path(base):
    return file_names.path(FOLDER, base, file_names.LOG)


def packed_path(base):
    return file_names.path(FOLDER, base, file_names.PACK)


def blocks_of(world, base):
    return list(PackedFiles(world.files).packed(plain_path(base)).blocks())


def assert_whole(world):
    """Asserts that the log has all its batches, in one file for each segment, and that nothing is set aside."""
    assert not world.log.damaged
    assert world.read_all() == (world.kept(0, world.log.end_offset), [])
    stored = [name for name in world.names() if file_names.is_segment(name) or ".pack" in name or ".plain" in name]
    assert stored == [
        file_names.name(segment.base_offset, ".pack" if segment.packed_size else ".log")
        for segment in world.log.segments
    ]
    assert not world.files.list("set-aside")
