"""How long an unused group keeps its offsets, and what its next consumer is told."""

import pytest
from core.groups.coordinator_harness import CoordinatorHarness, crowd

from zbroker.core.groups import coordinator, expiry
from zbroker.core.groups.topic_catalog import CatalogTopic, TopicCatalog
from zbroker.data.views.definition import Definition, encode_note
from zbroker.errors import Overloaded, UnknownGroup
from zbroker.protocol.features import KEEP_LEVEL
from zbroker.protocol.messages import CommitOffsets, DeleteGroup, DescribeGroup, FetchOffsets, GroupOffset

DAY = 86_400_000


@pytest.fixture
def crowded(monkeypatch):
    crowd(monkeypatch)


def topics(days):
    kept = {name: None if number is None else number * DAY for name, number in days.items()}
    return TopicCatalog(CatalogTopic(f"id-{name}", name, ("n", "n"), retention=ms) for name, ms in kept.items())


def unused_group(**days):
    """Returns a harness whose group has just committed both partitions of topics with these retentions."""
    harness = CoordinatorHarness()
    harness.set_topics(topics(days))
    harness.commit("", -1, *((name, number, 5) for name in days for number in (0, 1)))
    return harness


def wait(harness, ms):
    harness.wall += ms
    harness.coordinator.expire_offsets(harness.wall)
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


@pytest.mark.parametrize("retention", [1, None])
def test_time_alone_deletes_no_offset(retention):
    assert wait(unused_group(a=retention), 3650 * DAY) == ["g"]


@pytest.mark.slow
def test_ten_years_of_files_and_one_off_groups_push_out_no_reader_and_no_file(monkeypatch):
    monkeypatch.setattr(coordinator, "SHARD_GROUPS_MAX", 400)
    harness = unused_group(a=None)
    for day in range(3650):
        harness.wall += DAY
        for name in [f"once:a:{day}.csv", f"try-{day}", f"test-{day}"]:
            commit_as(harness, name)
        if day % 365 < 30:  # a month of work, and away for the rest of the year
            commit_as(harness, "g")
        if day % 30 == 0:
            assert "g" in wait(harness, 0)
    wait(harness, 0)
    harness.take_over()
    assert sum(name.startswith("once:") for name in wait(harness, 0)) == harness.coordinator.state.loads.groups == 3650
    assert harness.coordinator.state.readers.groups == 320


@pytest.mark.parametrize(("retention", "makes_room"), [(None, False), (100, False), (30, True)])
def test_at_their_limit_only_loads_whose_records_have_expired_make_room(monkeypatch, retention, makes_room):
    monkeypatch.setattr(coordinator, "SHARD_LOADS_MAX", 1)
    harness = unused_group(a=retention)
    commit_as(harness, "once:a:old")
    assert wait(harness, 90 * DAY) == (["g"] if makes_room else ["g", "once:a:old"])
    if makes_room:
        commit_as(harness, "once:a:new")
    with pytest.raises(Overloaded, match=r"1 groups of `produce --once`.*zbroker group delete"):
        commit_as(harness, "once:a:other")
    commit_as(harness, "reader")


@pytest.mark.parametrize(("limit", "size"), [("SHARD_LOADS_MAX", 10), ("SHARD_BYTES_MAX", 2000)])
def test_loads_are_reported_beyond_four_fifths_of_a_limit_unless_they_expire(monkeypatch, limit, size):
    monkeypatch.setattr(coordinator, limit, size)
    harness = unused_group(a=30, b=None)
    for number in range(8):
        commit_as(harness, f"once:a:{number}")
    wait(harness, 0)
    assert harness.coordinator.crowding_loads() is None
    commit_as(harness, "once:a:8")
    wait(harness, 0)
    assert harness.coordinator.crowding_loads() == ("a", 0.9)
    wait(harness, 90 * DAY)
    commit_as(harness, "once:a:9")  # the next expiry will make room again
    assert harness.coordinator.crowding_loads() is None


def test_a_group_whose_first_commit_is_not_stored_counts_as_a_reader_of_long_standing(monkeypatch):
    monkeypatch.setattr(coordinator, "SHARD_GROUPS_MAX", 2)
    harness = unused_group(a=None)
    harness.wall += 100 * DAY
    harness.coordinator.feature_level = KEEP_LEVEL - 1
    harness.coordinator.delete(0, DeleteGroup(group="g"))
    commit_as(harness, "old")
    harness.coordinator.feature_level = KEEP_LEVEL
    commit_as(harness, "old")
    harness.wall += 50 * DAY
    commit_as(harness, "try")
    assert wait(harness, 7 * DAY) == ["old"]


def test_only_a_briefly_used_group_is_given_up_after_some_weeks():
    harness = unused_group(a=None)
    harness.wall += 2 * DAY
    commit_as(harness, "g")
    commit_as(harness, "try")
    groups, catalog = harness.coordinator.state.groups, harness.coordinator.targets.catalog
    for days, given_up in [(6, []), (7, ["try"]), (300, ["try"])]:
        now = harness.wall + days * DAY
        assert [name for name, group in groups.items() if expiry.is_given_up(group, catalog, now)] == given_up


def test_the_next_coordinator_knows_what_has_expired_until_it_is_committed_again(crowded):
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


def test_expired_offsets_are_forgotten_with_their_topic_or_group(crowded):
    harness = unused_group(a=1, b=1)
    wait(harness, 7 * DAY)
    harness.set_topics(topics({"a": 1}))
    wait(harness, 0)
    assert {key.topic_id for key in harness.coordinator.state.expired["g"]} == {"id-a", ""}
    harness.commit("", -1, ("a", 0, 9))
    harness.coordinator.delete(0, DeleteGroup(group="g"))
    assert harness.coordinator.state.expired == {}


def test_only_the_newest_expired_offsets_are_remembered(monkeypatch, crowded):
    monkeypatch.setattr(expiry, "EXPIRED_MAX", 2)
    harness = unused_group(a=1)
    for group in ("c", "b", "a"):
        wait(harness, 7 * DAY)
        commit_as(harness, group)
    wait(harness, 7 * DAY)
    assert sorted(harness.coordinator.state.expired) == ["a", "b"]


def test_the_longest_unused_groups_make_room_after_a_week(monkeypatch):
    monkeypatch.setattr(coordinator, "SHARD_GROUPS_MAX", 5)
    harness = unused_group(a=None)
    for group in "dcba":
        wait(harness, DAY)
        commit_as(harness, group)
    assert len(wait(harness, 2 * DAY)) == 5
    assert wait(harness, 100 * DAY) == ["a", "b", "c", "d"]
    assert expired(harness) == {"a": [0, 1]}


def test_the_group_of_a_stream_app_lasts_as_long_as_the_app(crowded):
    harness = unused_group(a=1)
    harness.set_topics(topics({"a": 1, "_streams.g.pipelines": None}))
    assert wait(harness, 1000 * DAY) == ["g"]
    harness.set_topics(topics({"a": 1}))
    assert wait(harness, 0) == []


def test_the_group_of_a_view_lasts_as_long_as_the_views_topic(crowded):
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
