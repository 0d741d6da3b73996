"""Which offsets of groups hold a topic's tombstones."""

from core.groups.coordinator_harness import CoordinatorHarness, catalog

from zbroker.core.groups.lowest_offsets import lowest_offsets
from zbroker.protocol.messages import CommitOffsets, GroupOffset


def floors(harness):
    return sorted(lowest_offsets(harness.coordinator.state, ["id-a"], harness.coordinator.targets.catalog))


def commit(harness, group, offset, topic="a", **fields):
    request = CommitOffsets(group=group, offsets=[GroupOffset(topic=topic, offset=offset, **fields)])
    harness.coordinator.commit(next(harness.numbers), request, harness.wall, harness.wall)


def test_the_lowest_offset_of_each_epoch_counts():
    harness = CoordinatorHarness(a=1, b=1)
    for group, offset, epoch in [("x", 9, 1), ("y", 7, 1), ("z", 8, 2)]:
        commit(harness, group, offset, leader_epoch=epoch)
    commit(harness, "x", 1, topic="b")
    commit(harness, "a", 1, metadata='{"kind":"final_rows"}')
    assert floors(harness) == [("id-a", 0, 7, 1, "y"), ("id-a", 0, 8, 2, "z")]


def test_an_offset_beyond_any_log_does_not_spoil_the_answer():
    harness = CoordinatorHarness(a=1)
    commit(harness, "x", 2**63 - 1, leader_epoch=1)
    assert floors(harness) == [("id-a", 0, 2**62, 1, "x")]


def test_a_pending_offset_raises_no_floor_and_an_added_partition_is_held_from_its_start():
    harness = CoordinatorHarness(a=2)
    harness.commit("", -1, ("a", 0, 5))
    harness.commit("", -1, ("a", 0, 9), within=(7, 0))
    harness.set_topics(catalog(a=3))
    assert floors(harness) == [("id-a", 0, 5, -1, "g"), ("id-a", 2, 0, -1, "g")]
