"""Who is connected to this node, and who has written when: by this a device that has gone silent is found.

A client is known by its user, its address and its name, so it is the same after it has connected again. One that has
written is remembered when it is gone, until the node stops.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from typing import NamedTuple

from zbroker.protocol.messages import Client, Hello, User

WRITERS_MAX = 2000
"""Past this, the user with the most clients loses the one that wrote longest ago."""
NAME_MAX = 100
OWN_SOFTWARE = "zbroker-python "
CLOSED_KEPT = 100
"""Closed connections are forgotten together, once they outnumber the open ones by so many."""


class _Identity(NamedTuple):
    user: str
    address: str
    name: str


class _Write(NamedTuple):
    at: int
    topic: str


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
        self._writes: dict[str, OrderedDict[_Identity, _Write]] = {}
        self._writers = 0
        self._newest: dict[bytes, tuple[int, str]] = {}
        """When and where each connection has last written, if `_writes` lacks that: every batch pays for this."""

    def on_first_request(self, client: bytes, user: str, request: object) -> None:
        """A connection that is not `known` has spoken."""
        addresses = self.addresses()
        if len(self.known) > 2 * len(addresses) + CLOSED_KEPT:
            self._file_writes()
            self.known = {route: one for route, one in self.known.items() if route in addresses}
            self.own &= self.known.keys()
        if isinstance(request, Hello) and request.software.startswith(OWN_SOFTWARE):
            self.own.add(client)
        name = (request.client_id or request.software) if isinstance(request, Hello) else ""
        self.known[client] = _Identity(user, addresses.get(client, ""), name[:NAME_MAX])

    def on_write(self, client: bytes, topic: str, now: int) -> None:
        """A connection's batch was taken."""
        self._newest[client] = (now, topic)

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
        newest, self._newest = self._newest, {}
        for client, write in sorted(newest.items(), key=lambda item: item[1][0]):
            if (identity := self.known.get(client)) is not None:
                self._file_write(identity, _Write(*write))

    def _file_write(self, identity: _Identity, write: _Write) -> None:
        if (writes := self._writes.get(identity.user)) is None:
            writes = self._writes[identity.user] = OrderedDict()
        if identity not in writes:
            self._writers += 1
        writes[identity] = write
        writes.move_to_end(identity)
        if self._writers > WRITERS_MAX:
            user = max(self._writes, key=lambda name: len(self._writes[name]))
            self._writes[user].popitem(last=False)
            if not self._writes[user]:
                del self._writes[user]
            self._writers -= 1

    def describe(self, asker: User, now: int) -> list[Client]:
        """All clients for an administrator; for another user, its own."""
        self._file_writes()
        connections = Counter(self.known[route] for route in self.addresses() if route in self.known)
        writes = {identity: write for own in self._writes.values() for identity, write in own.items()}
        found = []
        for identity in {**connections, **writes}:
            if asker.admin or identity.user == asker.name:
                one = Client(
                    user=identity.user, address=identity.address, name=identity.name, connections=connections[identity]
                )
                if write := writes.get(identity):
                    one.wrote_ago, one.topic = now - write.at, write.topic
                found.append(one)
        return found
