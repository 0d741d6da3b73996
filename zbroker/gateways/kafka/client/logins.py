"""SASL/PLAIN: the password is a user's secret key. It is right if a node lets the gateway in with it."""

from __future__ import annotations

import contextlib
from functools import partial

from zbroker.base.units import Address
from zbroker.client.logins import REFUSED, KeyLogins
from zbroker.errors import KeyRefused, ZBrokerError
from zbroker.gateways.kafka.client.cluster_client import ClusterClient
from zbroker.gateways.kafka.errors import CloseConnection, Code, KafkaError

UNUSED_MAX = 30.0
"""Seconds that a key is kept after its last connection and its last call."""


class Logins(KeyLogins[ClusterClient]):
    """The clients of the users who are logged in at the gateway."""

    def __init__(self, servers: tuple[Address, ...], own: ClusterClient) -> None:
        super().__init__(partial(ClusterClient, servers), lambda: own.metadata.cluster_keys, UNUSED_MAX)

    async def log_in(self, token: bytes, host: str) -> ClusterClient:
        """The client for a token of RFC 4616.

        Raises:
            KafkaError: the token is wrong. Kafka's clients give up then.
            CloseConnection: no node can tell now. They try again.
        """
        try:
            return await self.authenticate(*_parse(token), host)
        except KeyRefused:
            raise KafkaError(Code.SASL_AUTHENTICATION_FAILED, REFUSED) from None
        except ZBrokerError as error:
            raise CloseConnection(f"its login cannot be checked now: {error}") from None


def _parse(token: bytes) -> tuple[str, str]:
    """Returns the user's name and the secret. Raises `KeyRefused`."""
    with contextlib.suppress(ValueError):
        acting_as, user, secret = token.decode().split("\0")
        if acting_as in ("", user):
            return user, secret
    raise KeyRefused(REFUSED)
