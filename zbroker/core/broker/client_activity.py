"""Tracks which clients are connected to this node, and when each has last written to which topic.

The console finds silent devices with this, and draws writers. A client is known by its user, its address and its name,
so it is the same after it has connected again. A writer is remembered when it is gone, until the node stops, or until
other writers push it out (`WRITES_MAX`).
"""

from __future__ import annotations

import heapq
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import msgspec

from zbroker.protocol.messages import Client, ClientWrites, Hello, User

WRITES_MAX = 10_000
"""Pairs of a client and a topic. Past this, the user with the most pairs loses its longest-silent pair."""
MISSES_MAX = 1000
"""Pairs of a client and a topic that it has not found. Past this, the oldest pair is forgotten."""
MISS_KEPT_MS = 300_000
"""A producer asks for a missing topic with each record, and otherwise forgets the topic."""
NAME_MAX = 100
OWN_SOFTWARE = "zbroker-python "
CLOSED_KEPT = 100
"""Closed connections are forgotten together, once they outnumber the open ones by so many."""


class _Identity(NamedTuple):
    user: str
    address: str
    name: str


class _Writes(msgspec.Struct, gc=False):
    last_at: int = 0
    records: int = 0
    live_at: int | None = None
    """Like `last_at`, without loaded history and erasures."""


class ClientActivity:
    """The clients of one node. Times are monotonic ms.

    Attributes:
        known: the connections that have sent a request, by route. Some may have ended.
        own: the connections of zbroker's own clients, which encode only records that readers can decode.
    """

    def __init__(self, addresses: Callable[[], Mapping[bytes, str]]) -> None:
        """`addresses`: see `ClientTransport.client_addresses`."""
        self.known: dict[bytes, _Identity] = {}
        self.own: set[bytes] = set()
        self.addresses = addresses
        self._writes: dict[str, OrderedDict[tuple[_Identity, str], _Writes]] = {}
        """By user, and then by client and topic, with the latest write last."""
        self._count = 0
        self._unfiled: dict[tuple[bytes, str], _Writes] = {}
        """By connection and topic, what `_writes` lacks. Every batch pays for this, so it is kept simple."""
        self._misses: OrderedDict[tuple[_Identity, str], int] = OrderedDict()
        """By client and topic, when the client last asked for the topic in vain. The latest is last."""

    def on_first_request(self, client: bytes, user: str, request: object) -> None:
        """Notes a connection that is not `known`, and has sent a request."""
        addresses = self.addresses()
        if len(self.known) > 2 * len(addresses) + CLOSED_KEPT:
            self._file_writes()
            self.known = {route: one for route, one in self.known.items() if route in addresses}
            self.own &= self.known.keys()
        if isinstance(request, Hello) and request.software.startswith(OWN_SOFTWARE):
            self.own.add(client)
        name = (request.client_id or request.software) if isinstance(request, Hello) else ""
        self.known[client] = _Identity(user, addresses.get(client, ""), name[:NAME_MAX])

    def on_write(self, client: bytes, topic: str, records: int, now: int, is_live: bool = True) -> None:
        """Notes that a connection's batch was taken. Only a live batch ends the client's silence."""
        try:
            writes = self._unfiled[client, topic]
        except KeyError:
            if len(self._unfiled) >= WRITES_MAX:
                self._file_writes()
            writes = self._unfiled[client, topic] = _Writes()
        writes.last_at = now
        writes.records += records
        if is_live:
            writes.live_at = now

    def on_missing_topics(self, client: bytes, topics: Iterable[str], now: int) -> None:
        """Notes that a connection has asked for topics that do not exist."""
        if (identity := self.known.get(client)) is None:
            return
        for topic in topics:
            self._misses.pop((identity, topic), None)
            self._misses[identity, topic] = now
            if len(self._misses) > MISSES_MAX:
                self._misses.popitem(last=False)

    def describe_one(self, client: bytes, user: str) -> str:
        """Returns a connection's user, address and name, for people."""
        identity = self.known.get(client, _Identity(user, "", ""))
        words = [f"user {user}"]
        if identity.address:
            words.append(f"at {identity.address}")
        if identity.name:
            words.append(f"as {identity.name!r}")
        return " ".join(words)

    def _file_writes(self) -> None:
        unfiled, self._unfiled = self._unfiled, {}
        for (client, topic), writes in sorted(unfiled.items(), key=lambda item: item[1].last_at):
            if (identity := self.known.get(client)) is not None:
                self._file(identity, topic, writes)
        if self._count > WRITES_MAX:
            self._forget_surplus()

    def _file(self, identity: _Identity, topic: str, writes: _Writes) -> None:
        if (own := self._writes.get(identity.user)) is None:
            own = self._writes[identity.user] = OrderedDict()
        if earlier := own.pop((identity, topic), None):
            writes.records += earlier.records
            if writes.live_at is None:
                writes.live_at = earlier.live_at
        else:
            self._count += 1
        own[identity, topic] = writes

    def _forget_surplus(self) -> None:
        largest_first = [(-len(own), user) for user, own in self._writes.items()]
        heapq.heapify(largest_first)
        for _ in range(self._count - WRITES_MAX):
            _, user = heapq.heappop(largest_first)
            own = self._writes[user]
            own.popitem(last=False)
            if own:
                heapq.heappush(largest_first, (-len(own), user))
            else:
                del self._writes[user]
        self._count = WRITES_MAX

    def describe(self, asker: User, now: int, *, with_writes: bool = False) -> list[Client]:
        """Returns all clients for an administrator; for another user, its own."""
        self._file_writes()
        connections = Counter(self.known[route] for route in self.addresses() if route in self.known)
        found = {identity: _client(identity, count) for identity, count in connections.items()}
        for own in self._writes.values():
            for (identity, topic), writes in own.items():
                if (one := found.get(identity)) is None:
                    one = found[identity] = _client(identity, 0)
                if writes.live_at is not None and (one.wrote_ago is None or now - writes.live_at <= one.wrote_ago):
                    one.wrote_ago = now - writes.live_at
                    one.topic = topic
                if with_writes:
                    one.writes.append(ClientWrites(topic, writes.records, now - writes.last_at))
        for (identity, topic), asked_at in self._misses.items() if with_writes else ():
            if identity in found and now < asked_at + MISS_KEPT_MS:
                found[identity].missing_topics.append(topic)
        return [one for one in found.values() if asker.admin or one.user == asker.name]


def _client(identity: _Identity, connections: int) -> Client:
    return Client(user=identity.user, address=identity.address, name=identity.name, connections=connections)
