"""Gets a producer id from any node, and asks again until it has one.

Partitions recognize a repeated batch by this id and the batch's sequence. Once known, the id is never asked for again.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.client.network.backoff import Backoff, RetryBackoff
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import RoutedRequest
from zbroker.client.network.routes import AnyNode
from zbroker.protocol import messages
from zbroker.protocol.batch import NO_PRODUCER

ATTEMPT_TIMEOUT = 5.0
"""Seconds that a node has to hand out a producer id."""
HEDGE_DELAY = 0.2
"""Seconds after which another node is asked too."""


class ProducerIdentity:
    """One producer's id and first epoch, once a node has handed them out."""

    def __init__(self, network: NetworkClient, metadata: MetadataCache, random: Callable[[], float]) -> None:
        self.producer_id = NO_PRODUCER
        self.producer_epoch = 0
        self._network = network
        self._metadata = metadata
        self._random = random
        self._request: RoutedRequest | None = None
        self._retry_at = 0.0
        self._backoff = Backoff(random)

    @property
    def known(self) -> bool:
        """Whether batches can be sent under it."""
        return self.producer_id >= 0

    def step(self, now: float) -> float | None:
        """Asks for the id until there is one; answers when to be called again."""
        if self.known or not self._metadata.update_count:
            return None
        if self._request is None:
            if now < self._retry_at:
                return self._retry_at
            self._request = RoutedRequest(
                messages.InitProducerId(), AnyNode(self._metadata), self._network, RetryBackoff(self._random),
                self._on_reply, now=now, attempt_timeout=ATTEMPT_TIMEOUT, hedge_delay=HEDGE_DELAY, rounds=1,
            )  # fmt: skip
        return self._request.step(now)

    def _on_reply(self, outcome: ReplyOrError, now: float) -> None:
        self._request = None
        if isinstance(outcome, messages.InitProducerIdReply) and outcome.producer_id >= 0:
            self.producer_id, self.producer_epoch = outcome.producer_id, outcome.producer_epoch
        else:
            self._retry_at = now + self._backoff.next()
            self._metadata.refresh_urgently(now)
