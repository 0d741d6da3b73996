"""A worker's first steps: it looks its queue up, and declares it only if something is missing.

So a worker whose queue is as it should be needs no right to change it. Does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from zbroker.base.text import command_line
from zbroker.client.admin.requests import CHANGE_HEDGE_DELAY
from zbroker.client.logger import log
from zbroker.client.network.backoff import RetryBackoff
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import HEDGE_DELAY, RoutedRequest
from zbroker.client.network.routes import AnyNode
from zbroker.errors import ZBrokerError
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


class Declaration:
    """See the module. `on_complete` is called once, with the error or None, within `request_timeout`."""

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
        wanted = self._settings
        found = next((queue for queue in reply.queues if queue.name == wanted.queue), messages.Queue())
        self.queue = found
        if set(wanted.topics) <= set(found.topics) and wanted.queue_settings.items() <= found.settings.items():
            if found.name and not found.topics:
                log.warning(
                    "queue %r has no topics, and so gets no jobs; a deleted topic leaves its queues, even if it is "
                    "created again; add a topic with `%s TOPIC`",
                    found.name, command_line("queue declare", found.name),
                )  # fmt: skip
            # A bare name declares nothing: with a typing error in it, the worker would wait for ever.
            self._on_complete(None)
        else:
            change = messages.DeclareQueue(
                queue=wanted.queue, topics=list(wanted.topics), settings=dict(wanted.queue_settings)
            )
            self.request = self._ask(change, CHANGE_HEDGE_DELAY, now)
