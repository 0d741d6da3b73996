"""Decides which of Celery's topics a restore may replace, and which of their saved records it leaves out.

A restore is refused if the cluster has topics with the saved names. But a Celery worker that is running creates its
topics as soon as it reaches a new, empty cluster, and would so block every restore. Such topics are replaced if they
have nothing to keep. That holds for the *shared* topics of a namespace (the name prefix of one Celery app), whose
commands, replies and events matter only for a moment. It holds for a topic of tasks only if it has never had a record.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence

from zbroker.backup.advice import find_unwritten
from zbroker.backup.manifest import Manifest, SavedTopic
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import TopicExists, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.features import REPLACE_LEVEL
from zbroker.shared.celery_layout import CONTROL, SETTINGS, SHARED_KINDS, namespace_of_queue, shared_topic, task_topics


class CeleryTopics:
    """The topics of the saved queues' namespaces.

    A queue has the namespace that the nodes give it, provided that the topic for commands has the transport's settings.
    """

    def __init__(self, manifest: Manifest, present: Iterable[messages.Topic] = ()) -> None:
        topics: list[SavedTopic | messages.Topic] = [*manifest.topics, *present]
        names = {topic.name for topic in topics}
        marked = {topic.name for topic in topics if _is_like_shared(topic.settings)}
        self._saved_ids = {topic.topic_id for topic in manifest.topics}
        self._controls: set[str] = set()
        self._shared: set[str] = set()
        self._for_tasks: set[str] = set()
        for queue in manifest.queues:
            namespace = namespace_of_queue(queue.name, names)
            if namespace is not None and (control := shared_topic(namespace, CONTROL)) in marked:
                self._controls.add(control)
                self._shared.update(shared_topic(namespace, kind) for kind in SHARED_KINDS)
                self._for_tasks.update(task_topics(queue.name))

    def drop_commands(self, chosen: Iterable[SavedTopic]) -> None:
        """Leaves out the saved commands and broadcast tasks. A running worker would take them for new ones."""
        for saved in chosen:
            if saved.name in self._controls and _is_like_shared(saved.settings):
                for copy in saved.partitions:
                    copy.start_offset = copy.end_offset

    def find_replaceable(
        self, client: BatchClient, servers: str | Sequence[str], present: Iterable[messages.Topic], names: Iterable[str]
    ) -> list[messages.Topic]:
        """Returns the cluster's topics with some names that seem to hold nothing to keep. `closing` decides that."""
        wanted = (self._shared | self._for_tasks).intersection(names)
        new = [
            topic
            for topic in present
            if topic.name in wanted and not topic.restored_from and topic.topic_id not in self._saved_ids
        ]
        if not new or client.feature_level() < REPLACE_LEVEL:
            return []
        unwritten = find_unwritten(client, servers, [topic for topic in new if not self.is_shared(topic)])
        # A restore that was killed may have left a topic closed.
        return [topic for topic in new if self.is_shared(topic) or topic.restoring or topic.name in unwritten]

    @contextlib.contextmanager
    def closing(self, client: BatchClient, topics: list[messages.Topic]) -> Iterator[dict[str, str]]:
        """Closes topics for a block that replaces them, and yields their ids by name. Opens them again after an error.

        A leader tells a restore its log's end only once it refuses producers, so no task can follow this check.

        Raises:
            TopicExists: a task topic has a record.
        """
        try:
            for topic in topics:
                client.close_topic(topic)
            for topic in topics:
                numbers = () if self.is_shared(topic) else range(len(topic.partitions))
                if any(client.restore(topic, number, b"", 0) for number in numbers):
                    raise TopicExists(
                        f"topic {topic.name} has got a task meanwhile, and is not replaced; stop the programs that "
                        "send tasks, and repeat the restore, which then says how to go on"
                    )
            yield {topic.name: topic.topic_id for topic in topics}
        except ZBrokerError:
            for topic in topics:
                with contextlib.suppress(ZBrokerError):  # it is replaced already, or the next restore finds it closed
                    client.end_restore(topic, {})
            raise

    def is_shared(self, topic: messages.Topic) -> bool:
        """Returns whether a topic has a namespace's commands, replies or events, which matter only for a moment."""
        return topic.name in self._shared and _is_like_shared(topic.settings)


def _is_like_shared(settings: Mapping[str, str | int]) -> bool:
    return SETTINGS.items() <= settings.items()
