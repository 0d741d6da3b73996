"""How many partitions nodes take on, and what is said where that is too many."""

from __future__ import annotations

import pytest
from core.metadata.states import apply, nodes

from zbroker.core.metadata.controller import topic_alteration, topic_lifecycle
from zbroker.core.metadata.controller.partition_limit import (
    MAX_PARTITIONS,
    PARTITIONS_PER_SECOND,
    check_partition_limit,
    partition_limit,
)
from zbroker.core.metadata.records import MetadataRecord
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidSetting
from zbroker.protocol.messages import AlterTopic, CreateTopic


def create(state: ClusterState, name: str, **given: int) -> list[MetadataRecord]:
    return topic_lifecycle.create_topic(state, CreateTopic(name=name, settings=dict(given)), name)


@pytest.mark.slow
def test_a_cluster_takes_as_many_partitions_as_its_nodes_carry_and_says_how_many_that_are() -> None:
    state = nodes("abc")
    first = create(state, "first", partitions=PARTITIONS_PER_SECOND - 10)
    check_partition_limit(state, first, 1000)
    apply(state, first)
    more = create(state, "more", partitions=11)
    said = "a keeps 1,990 and would get 11 more, and a node carries 2,000 with a session_timeout of 1s; choose fewer"
    with pytest.raises(InvalidSetting, match=said):
        check_partition_limit(state, more, 1000)
    check_partition_limit(state, more, 2000)
    check_partition_limit(state, create(state, "few", partitions=10), 1000)


def test_a_node_that_is_alone_carries_more() -> None:
    state = nodes("a")
    check_partition_limit(state, create(state, "t", partitions=4096), 1000)
    assert partition_limit(1, 1000) == MAX_PARTITIONS > partition_limit(3, 1000)
    assert partition_limit(3, 60_000) == MAX_PARTITIONS


@pytest.mark.slow
def test_more_copies_count_as_well() -> None:
    state = nodes("abc")
    apply(state, create(state, "t", partitions=3000, replicas=1))
    more = topic_alteration.alter_topic(state, AlterTopic(name="t", settings={"replicas": 3}))
    with pytest.raises(InvalidSetting, match="would get 2,000 more"):
        check_partition_limit(state, more, 1000)
