"""The controller's decisions to create and delete topics, and a few about the cluster as a whole.

Every function is pure. It takes the present metadata and a request, and returns the records that carry the request out,
as one atomic batch. The list is empty if there is nothing to change. The records take effect once the metadata log has
committed them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache

from zbroker.core.metadata.controller.placement import first_leaders, place_new
from zbroker.core.metadata.records import (
    ClusterCreated,
    KafkaConfigsChanged,
    MetadataRecord,
    ProducerIdsAllocated,
    RunTimeAdvanced,
    TopicCreated,
    TopicDeleted,
)
from zbroker.core.metadata.state import ClusterState, PartitionState, TopicState
from zbroker.errors import InvalidRequest, TopicChanged, TopicExists, UnknownTopic
from zbroker.protocol.features import KEEP_LEVEL
from zbroker.protocol.messages import CreateTopic, DeleteTopic
from zbroker.shared import topics
from zbroker.shared.kafka.configs import parse_config

PRODUCER_ID_BLOCK = 1000
"""The size of a block of producer ids. A node needs one commit for so many producers."""
RUN_TIME_INTERVAL_MS = 60_000
"""How often the run time is saved. If the whole cluster stops at once, at most so much run time is lost."""
RUN_TIME_FIRST_INTERVAL_MS = 1_000

SettingPairs = tuple[tuple[str, int | str], ...]
PartitionRef = tuple[TopicState, int, PartitionState]
"""A partition with its topic and its number."""


def create_cluster(cluster_id: str, name: str, voters: Mapping[str, str], level: int) -> list[MetadataRecord]:
    """The first records of a new cluster; `voters` are disk ids by node name."""
    return [ClusterCreated(cluster_id=cluster_id, name=name, feature_level=level, voters=dict(voters))]


def save_run_time(state: ClusterState, run_time: int, led_for: int) -> list[RunTimeAdvanced]:
    """Saves the cluster's run time, if enough time has passed since the last save.

    The interval is a minute, but shorter under a new controller. So a cluster that never runs for a whole minute loses
    at most half of each run, and its records still grow old.

    Args:
        run_time: the run time according to the controller, in ms.
        led_for: how long this node has been the controller, in ms.
    """
    due = min(RUN_TIME_INTERVAL_MS, max(RUN_TIME_FIRST_INTERVAL_MS, led_for // 2))
    return [RunTimeAdvanced(run_time)] if run_time - state.run_time >= due else []


def create_topic(
    state: ClusterState, request: CreateTopic, topic_id: str, full_disks: Collection[str] = ()
) -> list[MetadataRecord]:
    """Creates a topic, unless the same request or a restore of the same backup has created it already.

    Raises:
        InvalidTopic, InvalidSetting, TopicExists: the request is wrong; the sentence says what to change.
        NotEnoughReplicas: fewer than `min_insync` nodes are up; the sentence names those that are down.
    """
    name = request.name
    topics.check_name(name)
    existing = state.lowercase_names.get(name.lower())
    # A request may come late, when its restore has given up and has opened the topics again.
    replaced = {
        old: old_id
        for old, old_id in request.replaces.items()
        if state.topic_ids.get(old) == old_id and state.topics[old_id].restoring
    }
    if existing is not None and existing not in replaced:
        topic = state.topics[state.topic_ids[existing]]
        same_request = request.request_id and topic.request_id == request.request_id
        same_backup = request.restored_from and topic.restored_from == request.restored_from
        if existing == name and (same_request or same_backup):
            return []
        differs = "" if existing == name else f" (as {existing!r}; names may not differ only in case)"
        raise TopicExists(f"topic {name!r} exists{differs}")
    defaults = state.topic_defaults or {}
    settings = _new_settings(tuple(request.settings.items()), tuple(defaults.items()), len(state.staying_nodes))
    replicas = place_new(state, name, settings, full_disks, is_new=True)
    configs = {name: parse_config(name, text) for name, text in request.kafka_configs.items()}
    return [
        *[TopicDeleted(topic_id=old_id, request_id="") for old_id in replaced.values()],
        TopicCreated(
            topic_id=topic_id,
            name=name,
            settings=settings,
            replicas=replicas,
            request_id=request.request_id,
            restored_from=request.restored_from,
            ancestors=request.ancestors,
            automatic=_automatic_settings(state, request),
        ),
        *first_leaders(state, topic_id, 0, replicas),
        *([KafkaConfigsChanged(topic_id, configs)] if configs else []),
    ]


def _automatic_settings(state: ClusterState, request: CreateTopic) -> tuple[str, ...]:
    """Returns the settings of a new topic that follow the cluster. `min_insync` follows only with `replicas`."""
    if state.feature_level < KEEP_LEVEL or "replicas" in {*request.settings, *(state.topic_defaults or ())}:
        return ()
    return ("replicas",) if "min_insync" in request.settings else ("replicas", "min_insync")


@lru_cache(maxsize=16)
def _new_settings(given: SettingPairs, defaults: SettingPairs, nodes: int) -> topics.TopicSettings:
    """Returns a new topic's settings. Topics that are created together have the same, and share the object."""
    parsed_defaults = topics.parse_settings(dict(defaults))
    return topics.new_settings(topics.parse_settings(dict(given)), parsed_defaults, nodes=nodes)


def delete_topic(state: ClusterState, request: DeleteTopic) -> list[TopicDeleted]:
    """Deletes a topic, unless the same request has deleted it already.

    Raises:
        UnknownTopic: there is no topic of that name.
        TopicChanged: the topic of that name is another one by now.
        InvalidTopic: the topic is internal.
    """
    topics.check_not_internal(request.name)
    deleted = state.deletion_requests.get(request.request_id) if request.request_id else None
    if deleted is not None and request.topic_id in (None, deleted):
        return []
    topic = find_topic(state, request.name, request.topic_id)
    return [TopicDeleted(topic_id=topic.topic_id, request_id=request.request_id)]


def allocate_producer_ids(state: ClusterState, node: str) -> ProducerIdsAllocated:
    """Gives a node the next block of serial numbers for producer ids (`broker.cluster.producer_ids`)."""
    return ProducerIdsAllocated(node=node, first=state.next_producer_id, count=PRODUCER_ID_BLOCK)


def all_partitions(state: ClusterState) -> Iterator[PartitionRef]:
    """Every partition of the cluster."""
    for topic in state.topics.values():
        for number, partition in enumerate(topic.partitions):
            yield topic, number, partition


def find_partition(state: ClusterState, topic_id: str, number: int) -> PartitionRef | None:
    """A partition; None if it does not exist."""
    topic = state.topics.get(topic_id)
    if topic is None or not 0 <= number < len(topic.partitions):
        return None
    return topic, number, topic.partitions[number]


def find_topic(state: ClusterState, name: str | None, topic_id: str | None) -> TopicState:
    """The topic that a request names.

    Raises:
        UnknownTopic: there is no topic of that name or id.
        TopicChanged: the topic of that name has another id.
        InvalidRequest: the topic of that id has another name.
    """
    if topic_id is not None:
        topic = state.topics.get(topic_id)
        if topic is not None and name not in (None, topic.name):
            raise InvalidRequest(
                f"the request names topic {(name or '')[:260]!r}, and its topic_id is that of {topic.name!r}"
            )
        if topic is not None:
            return topic
        if name is None:
            raise UnknownTopic(f"there is no topic with the id {topic_id[:40]!r}; it may be deleted")
        if name in state.topic_ids:
            is_restored = state.topics[state.topic_ids[name]].restored_from
            cause = "restored from a backup" if is_restored else "deleted and created again"
            raise TopicChanged(
                f"topic {name!r} was {cause}: its id is {state.topic_ids[name]} now",
                topic_id=state.topic_ids[name],
            )
    elif name is not None:
        named = state.topic_by_name(name)
        if named is not None:
            return named
    raise UnknownTopic(
        f"there is no topic {(name or '')[:260]!r}; topics are made by `zbroker topic create` or by their view, not by "
        "using them"
    )
