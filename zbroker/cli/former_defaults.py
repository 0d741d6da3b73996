"""Finds the topics and queues that still have the defaults of 0.25, under which records are lost.

An upgrade changes no setting, since nothing tells whether a user chose a week, which may be a promise to delete.

Those defaults deleted records after 7 days and dead jobs after 14, and a topic may have only one replica. So `zbroker
cluster finish-upgrade` lists what is affected, with the commands that change it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from zbroker.base.text import command_line, format_count
from zbroker.client.records import ClusterOverview, QueueDescription
from zbroker.shared.celery_layout import namespace_of_queue
from zbroker.shared.placement.machines import count_machines, group_by_host
from zbroker.shared.topics import DEFAULT_REPLICAS, is_internal

FORMER_RETENTION, FORMER_KEEP_DEAD = "7d", "14d"
TASK_PREFIXES = "celery.", "dramatiq."
"""The default namespaces. Only Celery's other namespaces can be told, by their topic for commands."""


def find_former_defaults(
    overview: ClusterOverview, queues: Sequence[QueueDescription]
) -> Iterator[tuple[str, list[str]]]:
    """Yields a sentence for each kind of loss, and the commands that end it."""
    topics = [topic for topic in overview.topics if not is_internal(topic.name)]
    of_tasks = _task_topics(queues, {topic.name for topic in topics})
    expiring = [
        topic.name
        for topic in topics
        if topic.settings.get("retention") == FORMER_RETENTION
        and topic.settings.get("cleanup") != "compact"
        and topic.name not in of_tasks
    ]
    of_queues = {name for queue in queues for name in queue.topics}
    if names := [name for name in expiring if name not in of_queues]:
        yield f"records are deleted after 7 days in {format_count(len(names), 'topic')}. To keep them", _keep(names)
    if names := [name for name in expiring if name in of_queues]:
        loss = f"finished jobs are deleted after 7 days in {format_count(len(names), 'topic')}"
        yield f"{loss}. To keep them for other readers", _keep(names)
    forgetful = [queue.name for queue in queues if queue.settings["keep_dead"] == FORMER_KEEP_DEAD]
    if forgetful:
        yield (
            f"dead jobs are deleted after 14 days in {format_count(len(forgetful), 'queue')}. To keep them",
            [command_line("queue declare", name, set="keep_dead=forever") for name in forgetful],
        )
    hosts = {node.name: node.host for node in overview.cluster.nodes}
    replicas = min(DEFAULT_REPLICAS, count_machines(group_by_host(hosts), hosts))
    single = [topic.name for topic in topics if topic.settings.get("replicas") == 1]
    if single and replicas > 1:
        yield (
            f"there is only one replica of {format_count(len(single), 'topic')}. To survive the loss of a disk",
            [command_line("topic alter", *single, replicas=replicas)],
        )


def _task_topics(queues: Sequence[QueueDescription], topics: set[str]) -> set[str]:
    """Returns the topics of Celery and Dramatiq, whose default is still a week."""
    return {
        name
        for queue in queues
        if queue.name in queue.topics
        and (queue.name.startswith(TASK_PREFIXES) or namespace_of_queue(queue.name, topics))
        for name in queue.topics
    }


def _keep(topics: Sequence[str]) -> list[str]:
    return [command_line("topic alter", *topics, set="retention=forever")]
