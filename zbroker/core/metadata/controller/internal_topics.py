"""The controller's decisions about internal topics.

An internal topic is created when it is first needed, with min(3, nodes) replicas. Users cannot alter it. So the
controller adds replicas itself as nodes join the cluster, and moves replicas away from nodes that leave it for good.
Every function is pure, as in `topic_lifecycle`.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from zbroker.core.metadata.controller.placement import first_leaders, place_again, place_new
from zbroker.core.metadata.controller.topic_alteration import change_topic
from zbroker.core.metadata.records import MetadataRecord, ReplicasChanged, TopicAltered, TopicCreated
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.errors import InvalidRequest
from zbroker.shared import topics
from zbroker.shared.topics import MIB, TopicSettings

MAX_REPLICAS = 3

SETTINGS: dict[str, TopicSettings] = dict.fromkeys(
    (topics.GROUPS_TOPIC, topics.QUEUES_TOPIC, topics.TRANSACTIONS_TOPIC),
    TopicSettings(partitions=6, fsync="always", cleanup="compact", segment_size=16 * MIB, max_batch=4 * MIB),
)
"""The internal topics and their settings, without the number of replicas."""


def create_internal_topic(
    state: ClusterState, name: str, topic_id: str, full_disks: Collection[str] = ()
) -> list[MetadataRecord]:
    """Creates an internal topic, unless it exists.

    Raises:
        NotEnoughReplicas: no node is up that can have a replica.
    """
    if name in state.topic_ids:
        return []
    replicas = max(1, _replicas_wanted(state))
    settings = _with_replicas(SETTINGS[name], replicas)
    placed = place_new(state, name, settings, full_disks)
    return [
        TopicCreated(topic_id=topic_id, name=name, settings=settings, replicas=placed),
        *first_leaders(state, topic_id, 0, placed),
    ]


def add_replicas(state: ClusterState) -> list[MetadataRecord]:
    """Adds replicas to internal topics that have fewer than min(3, nodes), if enough nodes are up."""
    return [
        record
        for name in SETTINGS
        if (topic := state.topic_by_name(name)) is not None and _can_grow(state, topic)
        for record in change_topic(state, topic, _with_replicas(topic.settings, _replicas_wanted(state)))
    ]


def limit_replicas(state: ClusterState, nodes: int) -> list[MetadataRecord]:
    """Lowers the settings of internal topics that have more replicas than nodes will remain."""
    return [
        _lower_settings(topic, nodes)
        for name in SETTINGS
        if (topic := state.topic_by_name(name)) is not None and topic.settings.replicas > nodes
    ]


def _lower_settings(topic: TopicState, replicas: int) -> TopicAltered:
    min_insync = min(topic.settings.min_insync, replicas)
    settings = msgspec.structs.replace(topic.settings, replicas=replicas, min_insync=min_insync)
    pending = min(topic.pending_min_insync, replicas)
    return TopicAltered(topic.topic_id, settings, pending_min_insync=pending if pending > min_insync else 0)


def remove_node(state: ClusterState, node: str) -> list[MetadataRecord]:
    """Removes a node that is down from the replicas of internal topics. Other nodes take its place if there are any.

    Raises:
        InvalidRequest: the node may have records that no other node has.
    """
    return [
        record
        for name in SETTINGS
        if (topic := state.topic_by_name(name)) is not None
        if any(node in partition.replicas for partition in topic.partitions)
        for record in _without_node(state, topic, node)
    ]


def _without_node(state: ClusterState, topic: TopicState, node: str) -> list[MetadataRecord]:
    for number, partition in enumerate(topic.partitions):
        if partition.leader is None or node in partition.isr:
            raise InvalidRequest(
                f"partition {number} of {topic.name!r} has no leader, and {node} may have what no other node has: see "
                "`zbroker cluster status`"
            )
    others = [each for each in state.staying_nodes if each != node]
    lowered = _lower_settings(topic, min(topic.settings.replicas, len(others)))
    placed = place_again(state, topic, lowered.settings, among=others)
    records: list[MetadataRecord] = [lowered]
    for number, (partition, target) in enumerate(zip(topic.partitions, placed, strict=True)):
        staying = [each for each in partition.replicas if each != node]
        both = staying + [each for each in target if each not in staying]
        records.append(ReplicasChanged(topic.topic_id, number, both, target))
    return records


def _can_grow(state: ClusterState, topic: TopicState) -> bool:
    """Whether a topic can get more replicas: enough nodes are up, and no partition is moving.

    A node that is down keeps its replica, and is not replaced.
    """
    return _replicas_wanted(state) > topic.settings.replicas and all(
        partition.target is None and all(state.why_unusable(node) is None for node in partition.replicas)
        for partition in topic.partitions
    )


def _replicas_wanted(state: ClusterState) -> int:
    able = sum(state.why_unusable(node) is None for node in state.nodes)
    return min(MAX_REPLICAS, able)


def _with_replicas(settings: TopicSettings, replicas: int) -> TopicSettings:
    insync = topics.default_min_insync(replicas)
    return msgspec.structs.replace(settings, replicas=replicas, min_insync=insync)
