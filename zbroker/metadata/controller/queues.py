"""The controller's decisions on queues: their names, topics and settings. Their jobs are the coordinators' business.

Every function is pure, as in `topic_lifecycle`.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker._util.text import command_line
from zbroker.errors import InvalidRequest, InvalidSetting, UnknownQueue
from zbroker.metadata.controller.internal_topics import create_internal_topic
from zbroker.metadata.controller.topic_lifecycle import find_topic
from zbroker.metadata.records import MetadataRecord, QueueDeclared, QueueDeleted, QueueState
from zbroker.metadata.state import ClusterState
from zbroker.protocol.messages import DeclareQueue, DeleteQueue, Queue
from zbroker.queue_settings import QUEUE_TOPICS_MAX, QUEUES_MAX, QueueSettings, check_queue_name
from zbroker.topics import QUEUES_TOPIC, check_not_internal


def find_queue(state: ClusterState, name: str) -> QueueState:
    """The queue of that name.

    Raises:
        UnknownQueue: there is none.
    """
    queue = state.queues.get(name)
    if queue is None:
        raise UnknownQueue(f"there is no queue {name!r}; `zbroker queue list` shows those that there are")
    return queue


def declared_settings(before: QueueState | None, request: DeclareQueue) -> QueueSettings:
    """The settings that a queue has after a request. Raises `InvalidSetting`."""
    initial = QueueSettings().changed(request.initial_settings)
    return (initial if before is None else before.settings).changed(request.settings)


def declare_queue(state: ClusterState, request: DeclareQueue, new_id: Callable[[], str]) -> list[MetadataRecord]:
    """Creates or changes a queue, unless it is as the request says. The first one brings `__queues` with it.

    Raises:
        InvalidRequest, InvalidSetting, InvalidTopic, UnknownTopic: the sentence says what to change.
    """
    name = check_queue_name(request.queue)
    before = state.queues.get(name)
    settings = declared_settings(before, request)
    if before is None and len(state.queues) >= QUEUES_MAX:
        raise InvalidRequest(
            f"a cluster has at most {QUEUES_MAX:,} queues; delete one, or let one queue take several topics"
        )
    if before is not None and before.topics and settings.order != before.settings.order:
        raise InvalidSetting(
            f"order: found {settings.order}, expected {before.settings.order}: it is fixed once a queue has a topic. "
            f"Declare another queue, or start anew with `{command_line('queue delete', name)}`",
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
    queue = QueueState(new_id() if before is None else before.queue_id, name, settings, topics)
    if queue == before:
        return []
    return [*create_internal_topic(state, QUEUES_TOPIC, new_id()), QueueDeclared(queue)]


def delete_queue(state: ClusterState, request: DeleteQueue) -> list[MetadataRecord]:
    """Deletes a queue, unless the same request has deleted it already. Raises `UnknownQueue`."""
    if request.request_id in state.deletion_requests:
        return []
    return [QueueDeleted(find_queue(state, request.queue).name, request.request_id)]


def topic_names(state: ClusterState, queue: QueueState | None) -> list[str]:
    """The names of a queue's topics, in the order in which they were added."""
    return [] if queue is None else [state.topics[topic_id].name for topic_id in queue.topics]


def describe_queue(state: ClusterState, queue: QueueState, may_describe: Callable[[str], bool] = bool) -> Queue:
    """A queue as clients are told it, with those topics that they may know."""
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
