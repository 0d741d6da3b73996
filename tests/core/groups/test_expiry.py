"""How long an unused group keeps its offsets, and what its next consumer is told."""

import pytest
from core.groups.coordinator_harness import CoordinatorHarness

from zbroker.core.groups import coordinator, expiry
from zbroker.core.groups.topic_catalog import CatalogTopic, TopicCatalog
from zbroker.data.views.definition import Definition, encode_note
from zbroker.errors import UnknownGroup
from zbroker.protocol.messages import CommitOffsets, DeleteGroup, DescribeGroup, FetchOffsets, GroupOffset

DAY = 86_400_000
RETENTION = expiry.OffsetsRetention(7 * DAY, 365 * DAY)


def topics(days):
    kept = {name: None if number is None else number * DAY for name, number in days.items()}
    return TopicCatalog(CatalogTopic(f"id-{name}", name, ("n", "n"), retention=ms) for name, ms in kept.items())


def unused_group(**days):
    """Returns a harness whose group has just committed both partitions of topics with these retentions."""
    harness = CoordinatorHarness()
    harness.set_topics(topics(days))
    harness.commit("", -1, *((name, number, 5) for name in days for number in (0, 1)))
    return harness


def wait(harness, ms, *, remembers=True):
    harness.wall += ms
    harness.coordinator.remembers_expiry = remembers
    harness.coordinator.expire_offsets(harness.wall, RETENTION)
    harness._take()
    return sorted(harness.coordinator.state.groups)


def expired(harness, group="g"):
    number = next(harness.numbers)
    harness.coordinator.fetch_offsets(number, FetchOffsets(group=group))
    harness._take()
    return {topic.topic: topic.partitions for topic in harness.answers[number].expired}


def commit_as(harness, group):
    request = CommitOffsets(group=group, offsets=[GroupOffset(topic="a", offset=1)])
    harness.coordinator.commit(next(harness.numbers), request, harness.wall, harness.wall)


@pytest.mark.parametrize(
    ("days", "lifetime"),
    [({"a": 1}, 7), ({"a": 90}, 90), ({"a": 1, "b": 30}, 30), ({"a": 1000}, 365), ({"a": None}, 365)],
)
def test_offsets_last_as_long_as_their_topics_records_within_the_bounds(days, lifetime):
    harness = unused_group(**days)
    assert wait(harness, lifetime * DAY - 1) == ["g"]
    assert expired(harness) == {}
    assert wait(harness, 1) == []
    assert expired(harness) == {name: [0, 1] for name in days}


def test_the_next_coordinator_knows_what_has_expired_until_it_is_committed_again():
    harness = unused_group(a=1)
    wait(harness, 7 * DAY)
    harness.take_over()
    wait(harness, 1000 * DAY)
    with pytest.raises(UnknownGroup, match="its offsets have expired"):
        harness.coordinator.describe(0, DescribeGroup(group="g"), harness.now)
    assert expired(harness, "other") == {}
    harness.commit("", -1, ("a", 0, 9))
    harness.take_over()
    assert expired(harness) == {"a": [1]}
    harness.commit("", -1, ("a", 1, 9), within=(7, 0))
    assert expired(harness) == {"a": [1]}
    harness.marker(7, 0)
    assert harness.coordinator.state.expired == {}


def test_expired_offsets_are_forgotten_with_their_topic_or_group():
    harness = unused_group(a=1, b=1)
    wait(harness, 7 * DAY)
    harness.set_topics(topics({"a": 1}))
    wait(harness, 0)
    assert {key.topic_id for key in harness.coordinator.state.expired["g"]} == {"id-a", ""}
    harness.commit("", -1, ("a", 0, 9))
    harness.coordinator.delete(0, DeleteGroup(group="g"))
    assert harness.coordinator.state.expired == {}


def test_only_the_newest_expired_offsets_are_remembered(monkeypatch):
    monkeypatch.setattr(expiry, "EXPIRED_MAX", 2)
    harness = unused_group(a=1)
    for group in ("c", "b", "a"):
        wait(harness, 7 * DAY)
        commit_as(harness, group)
    wait(harness, 7 * DAY)
    assert sorted(harness.coordinator.state.expired) == ["a", "b"]


def test_an_expiry_that_cannot_be_stored_is_put_off_as_long_as_the_setting_allows():
    harness = unused_group(a=1)
    assert wait(harness, 365 * DAY - 1, remembers=False) == ["g"]
    assert wait(harness, 1, remembers=False) == []
    assert harness.coordinator.state.expired == {}


def test_the_longest_unused_groups_make_room_after_a_week(monkeypatch):
    monkeypatch.setattr(coordinator, "SHARD_GROUPS_MAX", 5)
    harness = unused_group(a=None)
    for group in "dcba":
        wait(harness, DAY)
        commit_as(harness, group)
    assert len(wait(harness, 2 * DAY)) == 5
    assert wait(harness, 100 * DAY) == ["a", "b", "c", "d"]
    assert expired(harness) == {"a": [0, 1]}


def test_the_group_of_a_stream_app_lasts_as_long_as_the_app():
    harness = unused_group(a=1)
    harness.set_topics(topics({"a": 1, "_streams.g.pipelines": None}))
    assert wait(harness, 1000 * DAY) == ["g"]
    harness.set_topics(topics({"a": 1}))
    assert wait(harness, 0) == []


def test_the_group_of_a_view_lasts_as_long_as_the_views_topic():
    harness = unused_group(a=1)
    offset = GroupOffset(topic="a", offset=1, metadata=encode_note(Definition("from a"), 1, 0))
    harness.coordinator.commit(next(harness.numbers), CommitOffsets(group="v", offsets=[offset]), 0, harness.wall)
    harness._take()
    harness.set_topics(topics({"a": 1, "g": None, "v": None}))
    assert wait(harness, 1000 * DAY) == ["v"]
    harness.set_topics(topics({"a": 1}))
    assert wait(harness, 0) == []


def test_every_coordinator_knows_that_a_group_had_offsets_in_a_deleted_topic():
    harness = unused_group(a=1)

    def has_deleted_offsets():
        return expiry.has_deleted_offsets(harness.coordinator.state, "g", harness.coordinator.targets.catalog)

    assert not has_deleted_offsets()
    harness.set_topics(topics({}))
    for _ in range(3):
        harness.take_over()
        assert has_deleted_offsets()
        wait(harness, 7 * DAY)
    assert expired(harness) == {}
