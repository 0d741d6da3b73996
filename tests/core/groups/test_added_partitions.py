"""The coordinator remembers which partitions were added after a group's first commit."""

import pytest
from core.groups.coordinator_harness import CoordinatorHarness
from msgspec.structs import replace

from zbroker.core.groups.records import OffsetRecord
from zbroker.core.groups.topic_catalog import CatalogTopic, TopicCatalog
from zbroker.protocol.messages import CommitOffsets, FetchOffsets, GroupOffset, TopicPartitions

MARK = "plain: whole from partition 2"


def set_partitions(harness, count):
    harness.set_topics(TopicCatalog([CatalogTopic("id-a", "a", ("n",) * count)]))


def commit(harness, partition=0, **fields):
    request = CommitOffsets(group="g", offsets=[GroupOffset(topic="a", partition=partition, offset=5, **fields)])
    harness.coordinator.commit(next(harness.numbers), request, harness.wall, harness.wall)
    harness._take()


def fetch(harness, partition):
    number = next(harness.numbers)
    request = FetchOffsets(group="g", partitions=[TopicPartitions(topic_id="id-a", partitions=[partition])])
    harness.coordinator.fetch_offsets(number, request)
    harness._take()
    (found,) = harness.answers[number].offsets
    return found


@pytest.fixture
def harness():
    harness = CoordinatorHarness()
    set_partitions(harness, 2)
    return harness


def test_the_count_of_the_first_commit_outlasts_other_commits_and_the_coordinator(harness):
    assert fetch(harness, 1).first_added == 0
    commit(harness, 1, metadata="a Kafka client's own")
    set_partitions(harness, 4)
    commit(harness, 0)
    commit(harness, 1, first_added=3)
    harness.take_over()
    assert (fetch(harness, 3).offset, fetch(harness, 3).first_added) == (-1, 2)
    assert fetch(harness, 0).metadata == ""


@pytest.mark.parametrize("fields", [{"first_added": 2}, {"metadata": MARK}], ids=["restore", "older client"])
def test_a_first_commit_may_say_when_its_group_began(harness, fields):
    set_partitions(harness, 4)
    commit(harness, **fields)
    assert fetch(harness, 3).first_added == 2


def test_a_count_that_is_stored_as_a_mark_outlasts_that_mark(harness):
    commit(harness)
    key, value = harness.records[-1].key, harness.records[-1].value
    harness.coordinator.result.write(OffsetRecord(key, replace(value, metadata=MARK, first_added=0)))
    set_partitions(harness, 4)
    assert fetch(harness, 3).first_added == 2
    commit(harness, metadata="a Kafka client's own")
    assert fetch(harness, 3).first_added == 2
