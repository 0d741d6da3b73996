"""Knows which public keys may connect to the plain port, and gives each caller a client that acts as its user.

The port connects to the nodes with its own key. If callers connect to the port with CURVE, ZeroMQ's encryption, it
learns each caller's public key, and names that key in its requests. The nodes allow that only to the cluster's key,
which the port then needs, and check the rights of the named user. So a caller's write goes through `client_of(key)`,
and the leader refuses it if that key's user may not write. Without CURVE, the port cannot tell callers apart, and all
act as the port's own user.

The port keeps no state that a caller depends on, but it has caches, such as of topics' metadata. Each belongs to a
`UserClient`. If a user's rights or keys change, it gets a new client, so nothing that was fetched with former rights is
served any more.
"""

from __future__ import annotations

from zbroker.base.log_limits import LogLimiter
from zbroker.client.admin.cluster import Cluster
from zbroker.client.admin.operations import ask, metadata
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.gateways.plain.client import UserClient
from zbroker.protocol.messages import DescribeUsers, DescribeUsersReply, User
from zbroker.shared.security.rights import Right, forbidden, may

REPORT_MS = 1000


class Users:
    """The cluster's users, by public key.

    Attributes:
        own: the client with the port's own key. On a port without CURVE, it serves all callers.
    """

    def __init__(self, cluster: Cluster, report: ReportEvent, *, has_keys: bool) -> None:
        self.own = UserClient(cluster)
        self._cluster = cluster
        self._report = report
        self._has_keys = has_keys
        self._users: dict[str, User] = {}
        self._clients = {"": self.own}
        self._version: int | None = None
        self._log_limiter = LogLimiter(REPORT_MS)

    def client_of(self, key: str) -> UserClient:
        """Returns the client for a caller's public key."""
        if key not in self._clients:
            self._clients[key] = UserClient(self._cluster, key)
        return self._clients[key]

    def knows(self, key: str) -> bool:
        """Returns whether a user has a public key."""
        if key not in self._users:
            self._version = None  # the user may just have been added
        return key in self._users

    async def check_right(self, client: UserClient, right: Right, topic: str) -> None:
        """Raises `Forbidden` if a caller is known to lack a right.

        This is for the requests with which a program begins, such as for a ticket. The nodes would refuse only its
        first write or read, which may come much later.
        """
        known = self._users.get(client.key)
        if known is None or may(known, right, topic):
            return
        reply = await self.own.run(ask(DescribeUsers(), DescribeUsersReply))  # the right may just have been granted
        for user in reply.users:
            if client.key in user.keys and not may(user, right, topic):
                raise forbidden(user.name, right, topic)

    def on_refused(self, address: str, key: str, now: int) -> None:
        """Logs a refused connection."""
        if self._log_limiter.admits(now=now):
            self._report("refused", peer=address, key=key[:8])

    async def refresh(self) -> None:
        """Asks for the users if the metadata have changed. Raises `ZBrokerError`."""
        if self._cluster.version < 0:
            await self.own.run(metadata([]))
        version = self._cluster.version
        if not self._has_keys or version == self._version:
            return
        reply = await self.own.run(ask(DescribeUsers(), DescribeUsersReply))
        users = {key: user for user in reply.users for key in user.keys}
        self._clients = {key: one for key, one in self._clients.items() if users.get(key) == self._users.get(key)}
        self._users = users
        self._version = version

    def expire(self, now: float) -> None:
        """Forgets old metadata."""
        for client in self._clients.values():
            client.expire(now)
