"""Opens the console's clients of the cluster, and adds the requests that only the console needs.

Each open page and each action has a client of its own, with the key of the browser's session, so a closed page costs
nothing.

The console is connected to the nodes only while one of its pages is visible.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Sequence

from msgspec.structs import replace

from zbroker.base.units import Address
from zbroker.client.admin.operations import OPTIONAL_TIMEOUT, ask, optional_request, send_all
from zbroker.client.admin.requests import AdminRequest
from zbroker.client.partition_reader import NamedPartition
from zbroker.client.records import GroupDescription, NodeDescription, TopicPartition
from zbroker.errors import NotReady
from zbroker.gateways.reading.client import FetchingClient
from zbroker.operations.consequences.final_views import find_final_views
from zbroker.operations.console.view_lags import Past, ends_needed, without_unknown_lag
from zbroker.protocol import messages
from zbroker.shared.security.keys import KeyFile

CLIENT_ID = "zbroker-console"
ARRIVAL_BYTES = 4096
"""Enough to get past transactions' markers to a batch with records."""
CLIENTS_MAX = 16
"""Pages and actions that one key may have at a time. Each has a thread and about 8 file descriptors for each node."""


class ConsoleClient(FetchingClient):
    """A client that also lists the connections of each node."""

    async def client_lists(self, *, with_writes: bool = False) -> tuple[bool, dict[str, messages.StatusReply | None]]:
        """Returns whether the cluster has keys, and each node's clients; None for a node that does not answer."""
        return await self._call(_client_lists(with_writes))

    async def without_unknown_lags(self, groups: Sequence[GroupDescription]) -> list[GroupDescription]:
        """Returns some groups without the lags that views' commits cannot tell."""
        needed = list(ends_needed(groups))
        ends = await self._call(_past_ends(needed)) if needed else {}
        return [without_unknown_lag(group, ends) for group in groups]

    async def final_views(self, names: Sequence[str]) -> list[str]:
        """Returns those of some topics that have a view's final rows."""
        return await self._call(find_final_views(names))

    async def arrival_time(self, topic: str, topic_id: str, partition: int, offset: int) -> float | None:
        """Returns when the leader took the first record from an offset on, in seconds since the epoch."""
        _, batches = await self._fetch_batches(NamedPartition(topic, topic_id, partition), offset, ARRIVAL_BYTES)
        return next((batch.header.append_time / 1000 for batch in batches if not batch.header.is_control), None)


async def _client_lists(with_writes: bool) -> tuple[bool, dict[str, messages.StatusReply | None]]:
    reply = await ask(messages.Metadata(topics=[]), messages.MetadataReply)
    status = messages.Status(include_clients=True, include_writes=with_writes)
    outcomes = await send_all(optional_request(replace(status), node) for node in reply.nodes)
    statuses = [one if isinstance(one, messages.StatusReply) else None for one in outcomes]
    return bool(reply.user), {node.name: status for node, status in zip(reply.nodes, statuses, strict=True)}


async def _past_ends(needed: Sequence[Past]) -> dict[Past, int]:
    """Returns where partitions ended some time ago, as far as their leaders answer."""
    outcomes = await send_all(
        AdminRequest(
            messages.ListOffsets(topic=topic, partition=number, ago=round(ago_s * 1_000_000)),
            TopicPartition(topic, number),
            attempts=1,
            timeout=OPTIONAL_TIMEOUT,
        )
        for topic, number, ago_s in needed
    )
    answers = zip(needed, outcomes, strict=True)
    return {past: reply.offset for past, reply in answers if isinstance(reply, messages.ListOffsetsReply)}


class Clients:
    """Opens clients of one cluster. No request has a say in where they connect."""

    def __init__(self, servers: str, timeout: float) -> None:
        self._servers, self._timeout = servers.split(","), timeout
        self._nodes: list[str] = []
        self._open: Counter[str] = Counter()

    def remember(self, nodes: Iterable[NodeDescription]) -> None:
        """Notes all nodes, so that a page opens when the one in `--servers` is down."""
        self._nodes = [str(Address(node.host, node.port)) for node in nodes]

    @contextlib.asynccontextmanager
    async def open(self, key: KeyFile | None, *, known: bool = True) -> AsyncIterator[ConsoleClient]:
        """A client with a key. All keys that are not `known` to be valid share one limit."""
        owner = key.pair.public if key and known else ""
        if self._open[owner] >= CLIENTS_MAX:
            raise NotReady(f"{CLIENTS_MAX} pages or requests are open already; close some, or try again in a moment")
        self._open[owner] += 1
        try:
            async with ConsoleClient([*self._servers, *self._nodes], self._timeout, key, CLIENT_ID) as client:
                yield client
        finally:
            self._open[owner] -= 1
