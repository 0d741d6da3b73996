"""Looks a worker's queue up when the worker starts, and declares it only if it lacks the wanted topics or settings.

To *declare* a queue is to create it, or to add topics and change settings. That needs a right which a worker whose
queue is already complete can thus do without. A second queue on a topic is usually not created, since a misspelt name
would run all finished jobs again. Does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from zbroker.base.text import command_line
from zbroker.client.admin.requests import CHANGE_HEDGE_DELAY
from zbroker.client.logger import log
from zbroker.client.network.backoff import RetryBackoff
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import HEDGE_DELAY, RoutedRequest
from zbroker.client.network.routes import AnyNode
from zbroker.errors import UnknownQueue, ZBrokerError
from zbroker.protocol import messages


class WorkerSettings(msgspec.Struct, frozen=True):
    """What a worker works on, and how; times are seconds."""

    queue: str
    topics: tuple[str, ...] = ()
    queue_settings: dict[str, int | str] = {}
    """Written as a node shows them."""
    job_timeout: float | None = None
    request_timeout: float = 10.0
    client_id: str = ""
    wait_for_cluster: bool = False
    needs_schemas: bool = False
    """Whether to keep the metadata of all topics. A queue can get another topic while its workers run."""
    names_its_topics: bool = False
    """Whether the topics are named after the queue, as for Celery. A misspelt name then reaches no finished job."""


def missing_declaration(wanted: WorkerSettings, queues: Sequence[messages.Queue]) -> messages.DeclareQueue | None:
    """Returns the request that gives a worker's queue what it lacks, or None if it lacks nothing.

    A bare name declares nothing: with a typing error in it, the worker would wait for ever.

    Args:
        wanted: the worker's queue, with its topics and settings.
        queues: the queues that the worker's user can see.

    Raises:
        UnknownQueue: the queue would be a topic's second one, and would begin with the jobs that the first has
            finished. That is what a misspelt name does, so a person has to declare such a queue.
    """
    found = find_queue(wanted.queue, queues)
    if set(wanted.topics) <= set(found.topics) and wanted.queue_settings.items() <= found.settings.items():
        return None
    taken = [(topic, other.name) for topic in wanted.topics for other in queues if topic in other.topics]
    if taken and not (found.name or wanted.names_its_topics or wanted.queue_settings.get("start") == "latest"):
        topic, other = taken[0]
        settings = [f"{name}={value}" for name, value in wanted.queue_settings.items()]
        raise UnknownQueue(
            f"there is no queue {wanted.queue!r}, and topic {topic!r} already has the queue {other!r}. A second queue "
            "would run all of the topic's jobs again, so check the name. If you want that, run "
            f"`{command_line('queue declare', wanted.queue, *wanted.topics, set=settings)}`; "
            "add `--set start=latest` to run only new jobs"
        )
    return messages.DeclareQueue(queue=wanted.queue, topics=list(wanted.topics), settings=dict(wanted.queue_settings))


def find_queue(name: str, queues: Sequence[messages.Queue]) -> messages.Queue:
    """Returns the queue of that name, or an empty one."""
    return next((queue for queue in queues if queue.name == name), messages.Queue())


class Declaration:
    """One look-up, and the declaration if needed.

    `on_complete` is called once, with the error or None, within `request_timeout`.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        network: NetworkClient,
        metadata: MetadataCache,
        random: Callable[[], float],
        on_complete: Callable[[ZBrokerError | None], None],
        now: float,
    ) -> None:
        self._settings = settings
        self._network = network
        self._metadata = metadata
        self._random = random
        self._on_complete = on_complete
        self._deadline = now + settings.request_timeout
        self.queue = messages.Queue()
        """The queue as a node has described it; empty if none has."""
        topics: list[str] | None = None if settings.needs_schemas else []
        self.request = self._ask(messages.Metadata(topics=topics, include_queues=True), HEDGE_DELAY, now)

    def _ask(self, message: messages.Request, hedge_delay: float, now: float) -> RoutedRequest:
        return RoutedRequest(
            message, AnyNode(self._metadata, controller_first=True), self._network, RetryBackoff(self._random),
            self._on_reply, now=now, deadline=self._deadline, hedge_delay=hedge_delay,
        )  # fmt: skip

    def _on_reply(self, outcome: ReplyOrError, now: float) -> None:
        if isinstance(outcome, messages.MetadataReply):
            self._on_metadata(outcome, now)
        elif isinstance(outcome, messages.DeclareQueueReply):
            queue = self.queue = outcome.queue
            shown = "".join(f", {name}={value}" for name, value in self._settings.queue_settings.items())
            log.info("declared queue %r: topics %s%s", queue.name, " ".join(queue.topics) or "(none)", shown)
            for sentence in outcome.warnings:
                log.warning("%s", sentence)
            self._on_complete(None)
        else:
            assert isinstance(outcome, ZBrokerError)
            self._on_complete(outcome)

    def _on_metadata(self, reply: messages.MetadataReply, now: float) -> None:
        if self._settings.needs_schemas:
            self._metadata.track_all(now)
        self._metadata.update(reply, now)
        found = self.queue = find_queue(self._settings.queue, reply.queues)
        try:
            change = missing_declaration(self._settings, reply.queues)
        except UnknownQueue as error:
            self._on_complete(error)
            return
        if change is not None:
            self.request = self._ask(change, CHANGE_HEDGE_DELAY, now)
            return
        if found.name and not found.topics:
            log.warning(
                "queue %r has no topics, and so gets no jobs; a deleted topic leaves its queues, even if it is "
                "created again; add a topic with `%s TOPIC`",
                found.name, command_line("queue declare", found.name),
            )  # fmt: skip
        self._on_complete(None)
