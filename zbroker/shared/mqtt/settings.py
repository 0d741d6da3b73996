"""The settings of a node's MQTT server, and its listening sockets. The node and the server share this."""

from __future__ import annotations

import errno
import socket

import msgspec

from zbroker.base import listening
from zbroker.base.units import Address
from zbroker.errors import AddressInUse, ConfigError
from zbroker.shared.mqtt.routes import Route

MQTT_PORT = 1883
MQTT_TLS_PORT = 8883
BACKLOG = 4096
"""After a fail-over, all devices connect at once."""


class MqttSettings(msgspec.Struct, frozen=True, kw_only=True):
    """One MQTT server's settings. Files are absolute paths, and empty if there is none."""

    node: str
    """The node that runs this server."""
    servers: tuple[Address, ...]
    """The addresses of all nodes, this node's first."""
    listen: Address | None = None
    """The main address without TLS, whose port standbys use. At least one of the two main addresses is set."""
    tls_listen: Address | None = None
    further_listen: tuple[Address, ...] = ()
    further_tls_listen: tuple[Address, ...] = ()
    tls_cert: str = ""
    tls_key: str = ""
    tls_rsa_key_exchange: bool = False
    """Whether clients may use ciphers without forward secrecy."""
    anonymous: str = ""
    """The user as whom clients without a name act. Empty: with a key, they are refused."""
    anonymous_logins: tuple[str, ...] = ()
    """The user names that count as no name, with any password."""
    websocket_origins: tuple[str, ...] | None = None
    """The origins of the pages that may connect. None: there is no WebSocket."""
    key: str = ""
    """The cluster's key file. With one, clients have to log in."""
    routes: tuple[Route, ...] = ()

    @property
    def addresses(self) -> list[Address]:
        """All addresses that the server listens on."""
        return self.plain_addresses + self.tls_addresses

    @property
    def plain_addresses(self) -> list[Address]:
        """The addresses without TLS."""
        return [] if self.listen is None else [self.listen, *self.further_listen]

    @property
    def tls_addresses(self) -> list[Address]:
        """The addresses with TLS."""
        return [] if self.tls_listen is None else [self.tls_listen, *self.further_tls_listen]


def open_listener(listen: Address) -> socket.socket:
    """Returns a socket that listens on an address. Raises `AddressInUse` or `ConfigError`."""
    try:
        return listening.listen(listen.host, listen.port, BACKLOG)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(
                f"{listen} is in use, perhaps by Mosquitto; stop that program, or give the MQTT server another port"
            ) from None
        raise ConfigError(f"the MQTT server cannot listen on {listen}: {error.strerror}") from None
