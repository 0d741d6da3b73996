"""When a topic's segments are rolled: not daily if they hold little, and early enough for a deletion to free space."""

import pytest
from core.log.world import World

from zbroker.core.broker.partitions.partition import log_settings
from zbroker.core.log import settings as limits
from zbroker.core.log import tail
from zbroker.shared.topics import TopicSettings

DAY, KIB = 86_400_000, 1024


def world_with(**settings):
    world = World(None)
    world.open(log_settings(TopicSettings(**settings)))
    return world


def segments_after(days, size=100, **settings):
    """Returns how many segments a partition has begun that gets one batch a day, and is looked at in between."""
    world, bases = world_with(**settings), set()
    for day in range(days):
        world.fill(1, time=day * (DAY + 2), size=size)
        world.log.retention.roll_if_due(-1, day * (DAY + 2) + DAY + 1)
        world.run()
        bases |= {segment.base_offset for segment in world.log.segments if segment.size}
    return len(bases)


@pytest.mark.parametrize(
    ("settings", "segments"),
    [
        ({}, 1),
        ({"retention_size": 1 << 30}, 1),
        ({"retention": 40 * DAY}, 2),
        ({"retention": 4 * DAY}, 20),
        ({"size": 256 * KIB}, 5),
        ({"segment_age": DAY - 1}, 20),
        ({"cleanup": "compact"}, 20),
        ({"cleanup": "compact,delete"}, 20),
    ],
    ids=str,
)
def test_a_small_segment_is_rolled_by_age_only_if_something_depends_on_that(settings, segments):
    assert segments_after(20, **settings) == segments


def test_a_small_segment_goes_once_its_records_are_deleted_or_expire():
    world = world_with()
    world.fill(3, time=0)
    world.log.update_settings(log_settings(TopicSettings(retention=7 * DAY)))
    for _ in range(2):
        world.log.retention.delete_old_segments(3, 8 * DAY)
        world.run()
    assert (world.log.start_offset, world.log.size) == (3, 0)


@pytest.fixture
def in_kib(monkeypatch):
    """Lets a KiB stand for a MiB."""
    for module in (limits, tail):
        monkeypatch.setattr(module, "FIRST_SEGMENT", module.FIRST_SEGMENT // KIB)


@pytest.mark.usefixtures("in_kib")
@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("size", [41, 400])
def test_a_lower_retention_size_frees_most_of_a_flood_at_once(size, is_full):
    world = world_with()
    log = world.log
    while log.size < size * KIB:
        world.fill(1, size=400)
    world.checkpoint()
    if is_full:
        world.disk.free_bytes = world.disk.used + 2 * KIB  # as from the reserve
        while not log.full:
            world.fill(1, size=400)
        world.disk.free_bytes += 2 * KIB
    used = world.disk.used
    log.update_settings(log_settings(TopicSettings(retention_size=10 * KIB)))
    log.retention.delete_old_segments(log.written_offset, 0)
    world.run()
    assert 10 * KIB <= log.size <= (10 + max(4, size / 8)) * KIB
    assert used - world.disk.used >= size * KIB - log.size
    assert world.read_all()[0] == [
        data for header, data in world.appended if log.start_offset <= header.base_offset < log.end_offset
    ]


@pytest.mark.usefixtures("in_kib")
def test_replicas_roll_at_the_same_offsets_however_their_batches_come_and_whenever_they_restart():
    one, other = world_with(), world_with()
    for _ in range(4):
        one.fill(50, size=400)
        one.crash()
    for _ in range(200):
        other.append(size=400)
    other.run()
    assert one.names(".log") == other.names(".log")
    assert 4 * KIB < one.log.segments[-2].size <= one.log.size / 8


@pytest.mark.usefixtures("in_kib")
def test_a_chosen_segment_size_is_reached():
    world = world_with(segment_size=64 * KIB)
    world.fill(100, size=400)
    assert len(world.log.segments) == 1
