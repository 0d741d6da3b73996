"""Which groups' copies a coordinator names after an erasure."""

from core.groups.coordinator_harness import CoordinatorHarness
from msgspec.structs import replace

from zbroker.core.groups.lagging_copies import find_lagging
from zbroker.core.groups.topic_catalog import CatalogTopic, TopicCatalog
from zbroker.protocol.erasures import make_erasure
from zbroker.protocol.features import FOLLOW_LEVEL
from zbroker.protocol.messages import CommitOffsets, Followed, GroupOffset
from zbroker.shared.topics import app_registry

CATALOG = TopicCatalog(CatalogTopic(name, name, ("n", "n")) for name in ("t", app_registry("sums")))
EARLIER = make_erasure("earlier", [(5, 0), (5, 0)], [b"a"])
LATER = replace(EARLIER, id="later", reaches_copies=True)


def coordinator():
    harness = CoordinatorHarness()
    harness.set_topics(CATALOG)
    return harness.coordinator


def commit(coordinator, group, followed=None, partition=0):
    offset = GroupOffset(topic="t", partition=partition, offset=5, followed=followed)
    coordinator.commit(0, CommitOffsets(group=group, offsets=[offset]), 0, 0)


def named(coordinator, *erasures):
    by_topic = {"t": erasures} if erasures else {}
    return [one.group for one in find_lagging(coordinator.state, CATALOG, by_topic)]


def test_a_copy_is_named_until_each_partition_has_followed():
    groups = coordinator()
    commit(groups, "reader")
    for partition in 0, 1:
        commit(groups, "db", Followed("table"), partition)
    assert (named(groups, EARLIER), named(groups, EARLIER, LATER)) == ([], ["db"])
    commit(groups, "db", Followed("table", erasure="later"))
    commit(groups, "db", partition=1)  # as a reset does
    assert named(groups, EARLIER, LATER) == ["db"]
    commit(groups, "db", Followed("table", erasure="later"), 1)
    assert named(groups, EARLIER, LATER) == named(groups, EARLIER) == []


def test_nothing_is_stored_before_the_upgrade_is_finished_but_an_app_is_known_anyway():
    groups = coordinator()
    groups.feature_level = FOLLOW_LEVEL - 1
    commit(groups, "db", Followed("table"))
    commit(groups, "sums", Followed("app"))
    assert not any(group.offsets["t"][0].followed for group in groups.state.groups.values())
    assert (named(groups, EARLIER), named(groups, EARLIER, LATER)) == ([], ["sums"])


def test_without_erasures_only_a_copy_with_an_obstacle_is_looked_at():
    groups = coordinator()
    groups.state.groups["reader"] = None  # a look at it would raise
    commit(groups, "db", Followed("table", erasure="undone", obstacle="the records are back"))
    assert named(groups) == ["db"]
    commit(groups, "db", Followed("table"))
    assert (named(groups), groups.state.obstructed) == ([], set())
