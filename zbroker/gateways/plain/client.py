"""Sends the plain port's requests to the cluster in the name of one user, so that the nodes check that user's rights.

It also caches the topics' metadata as that user sees them, until the metadata change or `TOPIC_KEPT_S` have passed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Any, NamedTuple

from msgspec.structs import replace

from zbroker.client.admin.cluster import Cluster
from zbroker.client.admin.operations import Operation, Result, find_topic, perform
from zbroker.client.admin.requests import AdminRequest
from zbroker.client.network.network_client import ReplyOrError
from zbroker.client.partition_reader import NamedPartition
from zbroker.gateways.reading.client import Fetcher
from zbroker.protocol import messages
from zbroker.protocol.chunks import Batch
from zbroker.protocol.erasures import last_erasure_id
from zbroker.shared.security.rights import Right

TOPIC_KEPT_S = 10.0
"""For how long a topic is not asked for again, unless the metadata change."""


class _KnownTopic(NamedTuple):
    topic: messages.Topic
    version: int
    expires_at: float


class UserClient(Fetcher):
    """Sends requests for the user with a public key, or with the port's own key if `key` is empty."""

    def __init__(self, cluster: Cluster, key: str = "", isolation: messages.Isolation = "committed") -> None:
        self.timeout = cluster.timeout
        self.cluster_id = ""
        self._cluster = cluster
        self.key = key
        self._isolation = isolation
        self._topics: dict[str, _KnownTopic] = {}
        self._lookups: dict[tuple[str, Right], asyncio.Task[messages.Topic]] = {}

    @property
    def disconnects(self) -> int:
        """How many connections the port has lost."""
        return self._cluster.disconnects

    @property
    def frame_max(self) -> float:
        """The bytes of the largest frame that the nodes take."""
        return self._cluster.frame_max

    def send(self, request: AdminRequest) -> asyncio.Future[ReplyOrError]:
        """Sends one request. The future's result is the reply or the error."""
        if self.key:  # a user's metadata lack the topics of other users
            request = replace(request, as_user=self.key, updates_metadata=False)
        return self._cluster.send(request)

    async def run(self, operation: Operation[Result]) -> Result:
        """Runs an operation. The timeout counts for each of its steps."""
        return await perform(operation, self._send_all)

    async def _send_all(self, requests: list[AdminRequest]) -> list[ReplyOrError]:
        sent = [self.send(request) for request in requests]
        return [await future for future in sent]

    async def _fetch_batches(
        self, partition: NamedPartition, *arguments: Any, **options: Any
    ) -> tuple[messages.FetchReply, list[Batch]]:
        """Ends a fetch where the leader epoch changes, because a commit needs the exact epoch of any record."""
        known = self._topics.get(partition.topic)
        erasure = last_erasure_id(known.topic.erasures) if known and known.topic.topic_id == partition.topic_id else ""
        reply, batches = await super()._fetch_batches(
            partition, *arguments, isolation=self._isolation, last_erasure=lambda: erasure, **options
        )
        if batches and (epoch := batches[0].header.leader_epoch) != reply.last_fetched_epoch:
            batches = [batch for batch in batches if batch.header.leader_epoch == epoch]
            reply = replace(reply, next_offset=batches[-1].header.next_offset, last_fetched_epoch=epoch)
        return reply, batches

    async def topic(
        self, name: str, right: Right, is_expected: Callable[[messages.Topic], bool] = bool
    ) -> messages.Topic:
        """Returns a topic. Asks again if it is not as expected: a token may come from a port with newer metadata."""
        known = self._topics.get(name)
        if known is not None and known.version == self._cluster.version and is_expected(known.topic):
            return known.topic
        lookup = self._lookups.get((name, right))
        if lookup is None:
            lookup = self._lookups[name, right] = asyncio.create_task(self.look_up(name, right))
            lookup.add_done_callback(lambda _: self._lookups.pop((name, right)))
        return await lookup

    async def look_up(self, name: str, right: Right) -> messages.Topic:
        """Asks the cluster for a topic."""
        version = self._cluster.version
        reply, topic = await self.run(find_topic(name, right))
        self.cluster_id = reply.cluster_id
        self._topics[name] = _KnownTopic(topic, min(version, reply.metadata_offset), monotonic() + TOPIC_KEPT_S)
        return topic

    def expire(self, now: float) -> None:
        """Forgets the topics whose time is over."""
        self._topics = {name: known for name, known in self._topics.items() if now < known.expires_at}
