"""The controller's decisions to alter a topic: its settings, its partitions, and the number of replicas.

New replicas are added like those of a move (`reassignment`). A larger `min_insync` takes effect only once every
partition has so many replicas in sync, because until then it would block producers. Every function is pure, as in
`topic_lifecycle`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import msgspec

from zbroker.core.metadata.controller.placement import first_leaders, place_again, place_new
from zbroker.core.metadata.controller.reassignment import start_reassignment
from zbroker.core.metadata.controller.schemas import change_schema
from zbroker.core.metadata.controller.topic_lifecycle import find_topic
from zbroker.core.metadata.records import KafkaConfigsChanged, MetadataRecord, TopicAltered
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.errors import InvalidSetting
from zbroker.protocol.messages import AlterTopic, DiskUsage
from zbroker.shared import topics
from zbroker.shared.kafka.configs import altered_configs
from zbroker.shared.topics import TopicSettings


def alter_topic(state: ClusterState, request: AlterTopic, full_disks: Collection[str] = ()) -> list[MetadataRecord]:
    """Changes a topic's settings, and adds or removes partitions' replicas as these require.

    Raises:
        UnknownTopic, TopicChanged, InvalidSetting, InvalidTopic: the request is wrong; the sentence says what to do.
        InvalidRequest: a new replica fits on no disk.
        NotEnoughReplicas: too few nodes are up, as for `create_topic`.
    """
    topics.check_not_internal(request.name)
    topic = find_topic(state, request.name, request.topic_id)
    if request.restoring:
        return [
            TopicAltered(topic.topic_id, topic.settings, pending_min_insync=topic.pending_min_insync, restoring=True)
        ]
    changes_schema = request.schema or request.protobuf or request.remove_schema
    if not (request.settings or request.restored or request.kafka_configs or changes_schema):
        raise InvalidSetting(f"no setting of topic {request.name!r} was named to change")
    defaults = topics.parse_settings(state.topic_defaults or {})
    # The settings once all replicas are in place.
    intended = msgspec.structs.replace(topic.settings, min_insync=topic.pending_min_insync or topic.settings.min_insync)
    settings = topics.altered_settings(
        intended, topics.parse_settings(request.settings), defaults, nodes=len(state.staying_nodes)
    )
    _check_fsync_change(topic, settings)
    configs = altered_configs(topic.kafka_configs, request.kafka_configs, intended, settings)
    records = change_schema(state, topic, request)
    chosen = tuple(name for name in topic.automatic if name in request.settings)
    if settings != intended or chosen or (request.restored and topic.restoring):
        records += change_topic(
            state, topic, settings, restored=request.restored, chosen=chosen, usage=request.disk_usage,
            full_disks=full_disks,
        )  # fmt: skip
    if configs != topic.kafka_configs:
        records.append(KafkaConfigsChanged(topic.topic_id, configs))
    return records


def _check_fsync_change(topic: TopicState, settings: TopicSettings) -> None:
    """Refuses a change to `fsync: always` while a partition has no leader.

    A replica that returns from a crash is judged by the present setting, so its log would pass for complete.
    """
    if settings.fsync != "always" or topic.settings.fsync == "always":
        return
    for number, partition in enumerate(topic.partitions):
        if partition.leader is None:
            raise InvalidSetting(
                f"fsync cannot become always while partition {number} of {topic.name!r} has no leader, because a loss "
                "of its unflushed records would go unnoticed; start the nodes that `zbroker cluster status` names, and "
                "try again",
                setting="fsync",
            )


def check_room_to_compact(
    state: ClusterState, records: Iterable[MetadataRecord], lacking_bytes: Mapping[str, Mapping[str, int]]
) -> None:
    """Refuses records that turn on compaction for a topic which fits a replica's disk only while it is packed.

    Args:
        lacking_bytes: each node's `Handshake.lacking_bytes`.
    """
    for record in records:
        if not isinstance(record, TopicAltered) or record.settings.cleanup == "delete":
            continue
        topic = state.topics[record.topic_id]
        nodes = sorted({node for partition in topic.partitions for node in partition.replicas})
        lacking = {node: lacking_bytes.get(node, {}).get(topic.topic_id, 0) for node in nodes}
        shortages = [f"{node} lacks {(size >> 20) + 1:,} MiB" for node, size in lacking.items() if size]
        if shortages and topic.settings.cleanup == "delete":
            raise InvalidSetting(
                f"topic {topic.name!r} fits its disks only while it is packed, and compaction would unpack it: "
                f"{', '.join(shortages)}; free that space, or lower the topic's retention first",
                setting="cleanup",
            )


def change_topic(
    state: ClusterState,
    topic: TopicState,
    settings: TopicSettings,
    *,
    restored: bool = False,
    chosen: tuple[str, ...] = (),
    usage: DiskUsage | None = None,
    full_disks: Collection[str] = (),
) -> list[MetadataRecord]:
    """The records that give a topic new settings, which must be valid.

    Raises:
        NotEnoughReplicas: too few nodes are up, as for `create_topic`.
    """
    before, present = topic.settings, len(topic.partitions)
    more = settings.partitions - present
    added: list[list[str]] = []
    reassigned: list[MetadataRecord] = []
    if settings.replicas != before.replicas:
        placed = place_again(state, topic, settings, usage=usage)
        added = placed[present:]
        for number, (partition, target) in enumerate(zip(topic.partitions, placed, strict=False)):
            reassigned += start_reassignment(topic, number, partition, target)
    elif more:
        added = place_new(state, topic.name, settings, full_disks)
    copying = settings.replicas > before.replicas or topic.pending_min_insync > 0
    pending = settings.min_insync if copying and settings.min_insync > before.min_insync else 0
    if pending:
        settings = msgspec.structs.replace(settings, min_insync=before.min_insync)
    altered = TopicAltered(
        topic.topic_id, settings, added_replicas=added, restored=restored, pending_min_insync=pending, chosen=chosen
    )
    return [altered, *first_leaders(state, topic.topic_id, present, added), *reassigned]


def raise_min_insync(state: ClusterState) -> list[MetadataRecord]:
    """Applies pending increases of `min_insync`, for topics whose partitions all have enough replicas in sync."""
    return [
        TopicAltered(
            topic_id=topic.topic_id,
            settings=msgspec.structs.replace(topic.settings, min_insync=topic.pending_min_insync),
        )
        for topic in state.topics.values()
        if topic.pending_min_insync
        and all(len(partition.isr) >= topic.pending_min_insync for partition in topic.partitions)
    ]
