"""Checks the logins of `zbroker sql`, and returns the key with which a connection's queries run.

A user's password is its secret key. It is right if a node accepts a client that connects with it. In a cluster without
keys, no password is needed. The server's own key runs no query: it only finds out which keys the nodes have, and
whether they answer.
"""

from __future__ import annotations

import asyncio
from time import monotonic

from zbroker.client.admin import operations
from zbroker.client.admin.admin import BaseAdmin
from zbroker.client.aio.bridge import task_waiter
from zbroker.client.logins import KeyLogins
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import MetadataReply
from zbroker.shared.security.keys import KeyFile

CLIENT_ID = "zbroker-sql"
UNUSED_MAX_S = 60.0
"""For how long a key's client is kept, so that a dashboard's connections need one handshake with a node."""


class Login(BaseAdmin):
    """A client that only asks whether the nodes take a key. The user's database has a client of its own."""

    _new_waiter = staticmethod(task_waiter)

    def __init__(self, servers: str, timeout: float, key: KeyFile | None) -> None:
        super().__init__(servers, timeout, key=key or "", client_id=CLIENT_ID)
        self.key = key
        self.metadata = MetadataReply()
        self.used_at = monotonic()

    @property
    def error(self) -> ZBrokerError | None:
        """Why the client has ended, such as a key that was removed."""
        return self._connection.error

    async def refresh(self) -> None:
        """Asks a node who the user is. Raises `ZBrokerError`."""
        self.used_at = monotonic()
        self.metadata = await self._call(operations.metadata([]))

    def check_for_changes(self) -> None:
        """Does nothing, since each query asks a node."""

    def close(self) -> None:
        """Ends the client without waiting."""
        asyncio.get_running_loop().run_in_executor(None, self._stop)


class Users:
    """All logins.

    Attributes:
        needs_password: whether the cluster has keys.
    """

    def __init__(self, servers: str, timeout: float, key: KeyFile | None) -> None:
        self.needs_password = key is not None
        self._servers = servers
        self._timeout = timeout
        self._key = key
        self._own = self._open(key)
        self._logins = KeyLogins(self._open, self._cluster_keys, UNUSED_MAX_S)

    async def check_cluster(self) -> None:
        """Raises `ZBrokerError` unless a node answers, and takes the server's key."""
        if self._own.error is not None:
            self._own.close()
            self._own = self._open(self._key)
        await self._own.refresh()

    async def log_in(self, user: str, password: str, host: str) -> KeyFile | None:
        """Returns a user's key; None if the cluster has no keys.

        Raises:
            KeyRefused: the name or the password is wrong.
            ZBrokerError: no node can tell now.
        """
        if not self.needs_password:
            await self.check_cluster()
            return None
        return (await self._logins.authenticate(user, password, host)).key

    def on_tick(self, now: float) -> None:
        """Closes the clients that have ended or are not used."""
        self._logins.on_tick((), now)

    def close(self) -> None:
        """Closes all clients without waiting."""
        for login in (self._own, *self._logins.clients.values()):
            login.close()

    def _open(self, key: KeyFile | None) -> Login:
        return Login(self._servers, self._timeout, key)

    def _cluster_keys(self) -> list[str]:
        return self._own.metadata.cluster_keys or list(self._key.cluster if self._key else ())
