"""SASL/PLAIN: the password is a user's secret key. It is right if a node lets the gateway in with it."""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Collection
from pathlib import Path

import zmq

from zbroker.errors import KeyRefused, ZBrokerError
from zbroker.kafka.client.cluster_client import ClusterClient
from zbroker.kafka.errors import CloseConnection, Code, KafkaError
from zbroker.security.keys import KeyFile, KeyPair
from zbroker.security.rights import KEY
from zbroker.units import Address

NEW_KEYS_MAX = 8
"""Unknown keys that are tried at a time, one for each host. Each costs the nodes a handshake."""
REFUSAL_PAUSE = 0.2
UNUSED_MAX = 30.0
"""Seconds that a key is kept after its last connection and its last call."""

_REFUSED = "wrong user name or password; they are `user` and `secret` in the user's zbroker key file"


class Logins:
    """The clients of the users who are logged in, by public key."""

    def __init__(self, servers: tuple[Address, ...], own: ClusterClient) -> None:
        self.clients: dict[str, ClusterClient] = {}
        self._servers, self._own = servers, own
        self._attempts = asyncio.Semaphore(NEW_KEYS_MAX)
        self._by_host: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()

    async def log_in(self, token: bytes, host: str) -> ClusterClient:
        """The client for a token of RFC 4616.

        Raises:
            KafkaError: the token is wrong. Kafka's clients give up then.
            CloseConnection: no node can tell now. They try again.
        """
        user, pair = _parse(token)
        try:
            if (client := self._known(pair)) is not None:
                await client.refresh()  # the key may have been removed since
            else:
                async with self._by_host.setdefault(host, asyncio.Lock()), self._attempts:
                    client = self._known(pair) or await self._connect(user, pair)
        except KeyRefused:
            raise KafkaError(Code.SASL_AUTHENTICATION_FAILED, _REFUSED) from None
        except ZBrokerError as error:
            raise CloseConnection(f"its login cannot be checked now: {error}") from None
        if client.metadata.user != user:
            raise KafkaError(Code.SASL_AUTHENTICATION_FAILED, _REFUSED)
        return client

    def on_tick(self, in_use: Collection[ClusterClient | None], now: float) -> None:
        """Forgets the keys that nobody needs any more, and has the others checked."""
        for public, client in list(self.clients.items()):
            if client.error is not None or (client not in in_use and now - client.used_at > UNUSED_MAX):
                self.clients.pop(public).close()
            elif client in in_use:
                client.check_for_changes()

    def _known(self, pair: KeyPair) -> ClusterClient | None:
        client = self.clients.get(pair.public)
        return client if client is not None and client.error is None else None

    async def _connect(self, user: str, pair: KeyPair) -> ClusterClient:
        key = KeyFile(Path(os.devnull), user, pair, tuple(self._own.metadata.cluster_keys))
        client = ClusterClient(self._servers, key)
        try:
            await client.refresh()
        except BaseException:
            client.close()
            await asyncio.sleep(REFUSAL_PAUSE)
            raise
        if (first := self._known(pair)) is not None:  # another host has logged in with this key meanwhile
            client.close()
            return first
        self.clients[pair.public] = client
        return client


def _parse(token: bytes) -> tuple[str, KeyPair]:
    try:
        acting_as, user, secret = token.decode().split("\0")
        if acting_as in ("", user) and KEY.fullmatch(secret):
            return user, KeyPair(secret)
    except (ValueError, zmq.ZMQError):
        pass
    raise KafkaError(Code.SASL_AUTHENTICATION_FAILED, _REFUSED)
