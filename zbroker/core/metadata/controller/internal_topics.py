"""The controller's decisions about internal topics.

An internal topic is created when it is first needed, with min(3, nodes) replicas. Users cannot alter it. So its
replicas follow the cluster (`automatic_replicas`), and the controller moves them away from nodes that leave for good.
Every function is pure, as in `topic_lifecycle`.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from zbroker.core.metadata.controller.automatic_replicas import lower_settings, usual_replicas
from zbroker.core.metadata.controller.placement import first_leaders, place_again, place_new
from zbroker.core.metadata.records import MetadataRecord, ReplicasChanged, TopicCreated
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.errors import InvalidRequest
from zbroker.shared import topics
from zbroker.shared.topics import MIB, TopicSettings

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
    replicas = max(1, usual_replicas(state))
    min_insync = topics.default_min_insync(replicas)
    settings = msgspec.structs.replace(SETTINGS[name], replicas=replicas, min_insync=min_insync)
    placed = place_new(state, name, settings, full_disks)
    return [
        TopicCreated(topic_id=topic_id, name=name, settings=settings, replicas=placed),
        *first_leaders(state, topic_id, 0, placed),
    ]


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
    lowered = lower_settings(topic, min(topic.settings.replicas, len(others)))
    placed = place_again(state, topic, lowered.settings, among=others)
    records: list[MetadataRecord] = [lowered]
    for number, (partition, target) in enumerate(zip(topic.partitions, placed, strict=True)):
        staying = [each for each in partition.replicas if each != node]
        both = staying + [each for each in target if each not in staying]
        records.append(ReplicasChanged(topic.topic_id, number, both, target))
    return records
