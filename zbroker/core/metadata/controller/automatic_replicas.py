"""Raises and lowers the number of replicas of the topics that *follow the cluster*, as nodes join and are removed.

These are the internal topics, and the topics whose `replicas` nobody has set. Without this, a topic that was created
while the cluster had one node would keep its single copy after the cluster has grown. Such topics get further replicas
as nodes join, up to `DEFAULT_REPLICAS`. A user's topic waits if its copies would fill a disk. They lose replicas only
when an operator removes a node: a node that is down keeps its replicas.

Every function is pure. The decisions take the metadata, and return the records to append to the metadata log.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from msgspec.structs import replace

from zbroker.core.metadata.controller.partition_limit import check_partition_limit
from zbroker.core.metadata.controller.topic_alteration import change_topic
from zbroker.core.metadata.records import MetadataRecord, TopicAltered
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.errors import InvalidRequest, InvalidSetting
from zbroker.protocol.messages import DiskUsage
from zbroker.protocol.peer_messages import DiskReport
from zbroker.shared.topics import DEFAULT_REPLICAS, TopicSettings, default_min_insync, is_internal, parse_settings


def usual_replicas(state: ClusterState, most: int = DEFAULT_REPLICAS) -> int:
    """Returns how many replicas the nodes that are up can have of a partition."""
    return min(most, sum(state.why_unusable(node) is None for node in state.nodes))


def may_be_copied(topic: TopicState) -> bool:
    """Returns whether the controller may need the sizes of a topic's partitions, to plan or to await its copies."""
    is_short = "replicas" in topic.automatic and topic.settings.replicas < DEFAULT_REPLICAS
    return is_short or any(partition.target is not None for partition in topic.partitions)


def grow_internal_topics(state: ClusterState) -> list[MetadataRecord]:
    """Adds replicas to the internal topics. These are small, and every group needs them, so no disk is asked."""
    return [
        record
        for topic in state.topics.values()
        if is_internal(topic.name) and (settings := _grown_settings(state, topic))
        for record in change_topic(state, topic, settings)
    ]


def growing_topics(state: ClusterState, disks: Mapping[str, DiskReport]) -> list[str]:
    """Returns the ids of the users' topics that should get further replicas now.

    Args:
        disks: the reports of the nodes that serve.
    """
    return [topic.topic_id for topic in short_topics(state)] if _have_reported(state, disks) else []


def short_topics(state: ClusterState) -> list[TopicState]:
    """Returns the users' topics that follow the cluster, and have fewer replicas than its nodes could keep now."""
    topics = state.topics.values() if len(state.nodes) > 1 else ()
    return [topic for topic in topics if "replicas" in topic.automatic and _grown_settings(state, topic)]


def grow_topic(
    state: ClusterState, topic_id: str, disks: Mapping[str, DiskReport], session_timeout: int
) -> list[MetadataRecord]:
    """Adds as many replicas to a user's topic as fill no disk, and give no node too many partitions.

    A topic without room waits. It has the finding `lacks_replicas` meanwhile.
    """
    topic = state.topics.get(topic_id)
    if topic is None or "replicas" not in topic.automatic or not _have_reported(state, disks):
        return []
    usage = _disk_usage(state, topic, disks)
    most = DEFAULT_REPLICAS
    while settings := _grown_settings(state, topic, most):
        with contextlib.suppress(InvalidRequest, InvalidSetting):
            records = change_topic(state, topic, settings, usage=usage)
            check_partition_limit(state, records, session_timeout)
            return records
        most = settings.replicas - 1
    return []


def _have_reported(state: ClusterState, disks: Mapping[str, DiskReport]) -> bool:
    return all(node in disks or state.why_unusable(node) for node in state.nodes)


def _grown_settings(state: ClusterState, topic: TopicState, most: int = DEFAULT_REPLICAS) -> TopicSettings | None:
    """Returns the settings with as many replicas as a new topic gets, if that is more and the copy can begin."""
    if topic.settings.replicas >= most or topic.restoring:
        return None
    is_own = is_internal(topic.name)
    defaults = {} if is_own else parse_settings(state.topic_defaults or {})
    default = defaults.get("replicas", most)
    assert isinstance(default, int)
    replicas = usual_replicas(state, min(most, default))
    if replicas <= topic.settings.replicas:
        return None
    for partition in topic.partitions:
        if partition.target is not None or any(map(state.why_unusable, partition.replicas)):
            return None
    min_insync = topic.pending_min_insync or topic.settings.min_insync
    if is_own or "min_insync" in topic.automatic:
        min_insync = default_min_insync(replicas, defaults)
    return replace(topic.settings, replicas=replicas, min_insync=min_insync)


def _disk_usage(state: ClusterState, topic: TopicState, disks: Mapping[str, DiskReport]) -> DiskUsage:
    """Returns the sizes of a topic's partitions, and the space that the copies under way will leave on each disk."""
    sizes: dict[tuple[str, int], int] = {}
    for disk in disks.values():
        for topic_id, number, size in disk.sizes:
            sizes[topic_id, number] = max(size, sizes.get((topic_id, number), 0))
    free = {node: disk.free for node, disk in disks.items() if disk.free is not None}
    for (topic_id, number), size in sizes.items():
        if other := state.topics.get(topic_id):
            for partition in other.partitions[number : number + 1]:
                for node in (free.keys() & (partition.target or ())).difference(partition.isr):
                    free[node] = max(0, free[node] - size)
    partitions = [sizes.get((topic.topic_id, number), 0) for number in range(len(topic.partitions))]
    return DiskUsage(partitions=partitions, free=free)


def can_shrink(topic: TopicState, nodes: int) -> bool:
    """Returns whether a topic goes down to so many nodes without a change of what a user has set."""
    if is_internal(topic.name):
        return True
    min_insync = max(topic.settings.min_insync, topic.pending_min_insync)
    return "replicas" in topic.automatic and ("min_insync" in topic.automatic or min_insync <= nodes)


def shrink_topics(state: ClusterState, nodes: int) -> list[TopicAltered]:
    """Lowers the settings of the topics that follow the cluster, and have more replicas than nodes will remain."""
    return [
        lower_settings(topic, nodes)
        for topic in state.topics.values()
        if topic.settings.replicas > nodes and can_shrink(topic, nodes)
    ]


def lower_settings(topic: TopicState, replicas: int) -> TopicAltered:
    """Returns the record that gives a topic fewer replicas in its settings. It moves no partition."""
    min_insync = min(topic.settings.min_insync, replicas)
    settings = replace(topic.settings, replicas=replicas, min_insync=min_insync)
    pending = min(topic.pending_min_insync, replicas)
    return TopicAltered(topic.topic_id, settings, pending_min_insync=pending if pending > min_insync else 0)
