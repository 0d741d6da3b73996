"""Checks users' logins at a server that acts for them: the Kafka gateway, `zbroker web` and `zbroker sql`.

A password is the secret key from the user's key file. The server cannot check it by itself, so it connects to the
cluster with that key. The login succeeds if a node accepts the key, and names the same user. The server keeps that
client, one for each key, and sends the user's requests through it, so that the nodes check the rights. Unknown keys are
tried only a few at a time, so that wrong logins cannot flood the nodes with handshakes.
"""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Generic, Protocol, TypeVar

import zmq

from zbroker.errors import KeyRefused, ZBrokerError
from zbroker.protocol.messages import MetadataReply
from zbroker.shared.security.keys import KeyFile, KeyPair
from zbroker.shared.security.rights import KEY

NEW_KEYS_MAX = 8
"""Unknown keys that are tried at a time, one for each host. Each costs the nodes a handshake."""
REFUSAL_PAUSE = 0.2
REFUSED = "wrong user name or password; they are `user` and `secret` in the user's zbroker key file"


class UserClient(Protocol):
    """A client of the cluster with one user's key."""

    metadata: MetadataReply
    used_at: float

    @property
    def error(self) -> ZBrokerError | None:
        """Why the client has ended, such as a key that was removed."""

    async def refresh(self) -> None:
        """Gets metadata that are not older than this call. Raises `ZBrokerError`."""

    def check_for_changes(self) -> None:
        """Asks a node whether the key and the metadata still hold, without waiting."""

    def close(self) -> None:
        """Ends the client without waiting."""


Client = TypeVar("Client", bound=UserClient)


class KeyLogins(Generic[Client]):
    """The clients of the users who are logged in, by public key.

    Args:
        cluster_keys: returns the public keys that the nodes may have.
        unused_max_s: for how long a key is kept after its last connection and its last call.
    """

    def __init__(
        self, open_client: Callable[[KeyFile], Client], cluster_keys: Callable[[], Iterable[str]], unused_max_s: float
    ) -> None:
        self.clients: dict[str, Client] = {}
        self._open_client = open_client
        self._cluster_keys = cluster_keys
        self._unused_max_s = unused_max_s
        self._attempts = asyncio.Semaphore(NEW_KEYS_MAX)
        self._by_host: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()

    async def authenticate(self, user: str, secret: str, host: str) -> Client:
        """Returns the user's client.

        Raises:
            KeyRefused: the name or the secret is wrong. The error does not say which.
            ZBrokerError: no node can tell now.
        """
        pair = _pair_of(secret)
        try:
            if (client := self._known(pair)) is not None:
                await client.refresh()  # the key may have been removed since
            else:
                async with self._by_host.setdefault(host, asyncio.Lock()), self._attempts:
                    client = self._known(pair) or await self._connect(user, pair)
        except KeyRefused:
            raise KeyRefused(REFUSED) from None
        if client.metadata.user != user:
            raise KeyRefused(REFUSED)
        return client

    def on_tick(self, in_use: Collection[Client | None], now: float) -> None:
        """Forgets the keys that nobody needs any more, and has the others checked."""
        for public, client in list(self.clients.items()):
            if client.error is not None or (client not in in_use and now - client.used_at > self._unused_max_s):
                self.clients.pop(public).close()
            elif client in in_use:
                client.check_for_changes()

    def _known(self, pair: KeyPair) -> Client | None:
        client = self.clients.get(pair.public)
        return client if client is not None and client.error is None else None

    async def _connect(self, user: str, pair: KeyPair) -> Client:
        key = KeyFile(Path("the login"), user, pair, tuple(self._cluster_keys()), in_memory=True)
        client = self._open_client(key)
        try:
            await client.refresh()
        except BaseException:
            client.close()
            await asyncio.sleep(REFUSAL_PAUSE)
            raise
        if (first := self._known(pair)) is not None:  # another host has logged in with this key meanwhile
            client.close()
            return first
        if (ended := self.clients.get(pair.public)) is not None:
            ended.close()
        self.clients[pair.public] = client
        return client


def _pair_of(secret: str) -> KeyPair:
    if KEY.fullmatch(secret):
        with contextlib.suppress(ValueError, zmq.ZMQError):
            return KeyPair(secret)
    raise KeyRefused(REFUSED)
