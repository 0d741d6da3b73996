"""Checks requests to declare, change and delete queues, and returns the metadata records for them.

The metadata have only a queue's definition: its name, its id, its topics and its settings. Its jobs are in the internal
topic `__queues`, where the queue's coordinator keeps them. This module also describes queues for clients, and words the
warnings about surprising settings. Every function is pure.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from zbroker.base.text import command_line
from zbroker.core.admin_reserve import RESERVE_ADVICE, users_share
from zbroker.core.metadata.controller.internal_topics import create_internal_topic
from zbroker.core.metadata.controller.topic_lifecycle import find_topic
from zbroker.core.metadata.records import MetadataRecord, QueueDeclared, QueueDeleted, QueueState
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.errors import InvalidRequest, InvalidSetting, UnknownQueue
from zbroker.protocol.messages import DeclareQueue, DeleteQueue, Queue
from zbroker.shared.queue_settings import (
    QUEUE_TOPICS_MAX,
    QUEUES_MAX,
    QueueSettings,
    check_queue_name,
    settings_of_new_queue,
)
from zbroker.shared.topics import QUEUES_TOPIC, check_not_internal


def find_queue(state: ClusterState, name: str) -> QueueState:
    """The queue of that name.

    Raises:
        UnknownQueue: there is none.
    """
    queue = state.queues.get(name)
    if queue is None:
        raise UnknownQueue(f"there is no queue {name!r}; `zbroker queue list` shows the existing queues")
    return queue


def declared_settings(before: QueueState | None, request: DeclareQueue) -> QueueSettings:
    """Returns the settings that a queue has after a request. Raises `InvalidSetting`."""
    if before is None:
        return settings_of_new_queue(request.initial_settings | request.settings)
    return before.settings.changed(request.settings)


def declare_queue(state: ClusterState, request: DeclareQueue, new_id: Callable[[], str]) -> list[MetadataRecord]:
    """Creates or changes a queue, unless it is as the request says. The first one brings `__queues` with it.

    Raises:
        InvalidRequest, InvalidSetting, InvalidTopic, UnknownTopic: the sentence says what to change.
    """
    name = check_queue_name(request.queue)
    before = state.queues.get(name)
    settings = declared_settings(before, request)
    if request.removed_topics:
        return _remove_topics(state, find_queue(state, name), request)
    if before is None and len(state.queues) >= QUEUES_MAX:
        raise InvalidRequest(
            f"a cluster has at most {QUEUES_MAX:,} queues; delete one, or let one queue take several topics"
        )
    if before is not None and before.topics and settings.order != before.settings.order:
        raise InvalidSetting(
            f"order: found {settings.order}, expected {before.settings.order}: it is fixed once a queue has a topic. "
            f"Declare another queue, or start over with `{command_line('queue delete', name)}`",
            setting="order",
        )
    topics = {} if before is None else dict(before.topics)
    for topic_name in request.topics:
        check_not_internal(topic_name)
        topic = find_topic(state, topic_name, None)
        # A topic that is being restored has no end yet, and gets its cursors from the backup.
        starts_at_end = settings.start == "latest" and not topic.restoring
        topics.setdefault(topic.topic_id, len(topic.partitions) if starts_at_end else 0)
    if len(topics) > QUEUE_TOPICS_MAX:
        raise InvalidRequest(f"topics: found {len(topics):,}, expected at most {QUEUE_TOPICS_MAX:,} in one queue")
    if before is None:
        queue = QueueState(new_id(), name, settings, topics)
    else:
        queue = replace(before, settings=settings, topics=topics)
    if queue == before:
        return []
    return [*create_internal_topic(state, QUEUES_TOPIC, new_id()), QueueDeclared(queue)]


def check_reserve(state: ClusterState, records: Sequence[MetadataRecord]) -> None:
    """Raises `InvalidRequest` if the records make a queue out of the administrators' reserve."""
    is_new = any(isinstance(each, QueueDeclared) and each.queue.name not in state.queues for each in records)
    if is_new and len(state.queues) >= users_share(QUEUES_MAX):
        raise InvalidRequest(f"users may declare {users_share(QUEUES_MAX):,} queues in a cluster; {RESERVE_ADVICE}")


def _remove_topics(state: ClusterState, before: QueueState, request: DeclareQueue) -> list[MetadataRecord]:
    """Takes topics out of a queue. A topic that the queue lacks is no error, since the request may be a repetition."""
    if request.topics or request.settings:
        raise InvalidRequest("a request with removed_topics takes neither topics nor settings; send two requests")
    removed = {state.topic_ids.get(name) for name in request.removed_topics}
    topics = {}
    removals = {topic_id: count for topic_id, count in before.removals.items() if topic_id in state.topics}
    for topic_id, latest in before.topics.items():
        if topic_id in removed:
            removals[topic_id] = removals.get(topic_id, 0) + 1
        else:
            topics[topic_id] = latest
    if topics == before.topics:
        return []
    return [QueueDeclared(replace(before, topics=topics, removals=removals))]


def delete_queue(state: ClusterState, request: DeleteQueue) -> list[MetadataRecord]:
    """Deletes a queue, unless the same request has deleted it already. Raises `UnknownQueue`."""
    if request.request_id in state.deletion_requests:
        return []
    return [QueueDeleted(find_queue(state, request.queue).name, request.request_id)]


def topic_names(state: ClusterState, queue: QueueState | None) -> list[str]:
    """The names of a queue's topics, in the order in which they were added."""
    return [] if queue is None else [state.topics[topic_id].name for topic_id in queue.topics]


def describe_queue(state: ClusterState, queue: QueueState, may_describe: Callable[[str], bool] = bool) -> Queue:
    """A queue as clients see it, with those topics that they may know."""
    return Queue(
        name=queue.name, queue_id=queue.queue_id, settings=queue.settings.to_strings(),
        topics=list(filter(may_describe, topic_names(state, queue))),
    )  # fmt: skip


def warnings_of(state: ClusterState, queue: Queue) -> list[str]:
    """What is allowed in a queue, and is likely to surprise whoever has declared it."""
    found = [
        f"topic {name!r} is compacted: a job is dropped once a newer record has its key, even with hold_retention"
        for name in queue.topics
        if state.topics[state.topic_ids[name]].settings.compacts
    ]
    settings = state.queues[queue.name].settings
    if settings.backoff > settings.backoff_max:
        found.append(f"backoff is cut to backoff_max, which is {queue.settings['backoff_max']}")
    return found


def warnings_of_new_partitions(state: ClusterState, topic: TopicState, may_name: Callable[[str], bool]) -> list[str]:
    """Returns what adding partitions to a topic does to its queues. `may_name`: whether the user may know a queue."""
    ordered = sorted(
        queue.name
        for queue in state.queues.values()
        if topic.topic_id in queue.topics and queue.settings.order == "key"
    )
    subjects = dict.fromkeys(f"queue {name!r}" if may_name(name) else "a queue" for name in ordered)
    return [
        f"{subject} has order=key, and keys of topic {topic.name!r} now go to other partitions: a key's new jobs may "
        "run before or beside its unfinished ones. To keep the order, pause the producers until those are finished"
        for subject in subjects
    ]
