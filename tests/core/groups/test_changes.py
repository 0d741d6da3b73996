"""Which groups a coordinator lists for somebody who has an earlier list."""

import pytest
from core.groups.coordinator_harness import CoordinatorHarness

from zbroker.protocol.messages import CommitOffsets, DeleteGroup, GroupOffset, ListGroups


def send(harness, request):
    number = next(harness.numbers)
    harness.coordinator.handle(number, request, harness.now, harness.wall, harness.wall)
    harness._take()
    return harness.answers[number]


def commit(harness, *groups, offset=1):
    for group in groups:
        send(harness, CommitOffsets(group=group, offsets=[GroupOffset(topic="a", offset=offset)]))


def listed(harness, **fields):
    reply = send(harness, ListGroups(**fields))
    return [one.group for one in reply.groups], reply.version


@pytest.fixture
def harness():
    made = CoordinatorHarness(a=1)
    commit(made, "reader", "once:a:1", "once:a:2", "once:a:3")
    return made


def test_a_later_list_has_the_readers_and_the_changed_loads(harness):
    _, version = listed(harness)
    assert listed(harness, since=version) == (["reader"], version)
    commit(harness, "once:a:1", "once:a:gone", "once:a:new", "gone", "new", offset=2)
    for group in "once:a:gone", "gone", "once:a:2":
        send(harness, DeleteGroup(group=group))
    commit(harness, "once:a:2")
    names, later = listed(harness, since=version)
    assert names == ["new", "once:a:1", "once:a:2", "once:a:new", "reader"]
    assert listed(harness, since=later)[0] == ["new", "reader"]


def test_a_new_coordinator_lists_all_groups(harness):
    names, version = listed(harness)
    harness.now += 1
    harness.take_over()
    again, version = listed(harness, since=version)
    assert (again, listed(harness, since=version)[0]) == (names, ["reader"])


def test_a_malformed_version_lists_all_groups(harness):
    names, version = listed(harness)
    assert listed(harness, since=version + "²")[0] == listed(harness, since="/")[0] == names


def test_a_list_may_be_limited_to_a_part_of_the_names(harness):
    assert listed(harness, containing=":2")[0] == ["once:a:2"]
