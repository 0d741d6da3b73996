"""The settings of a Kafka gateway, and what has to be there before it starts. The node and the gateway share this."""

from __future__ import annotations

import errno
import importlib.util
import ipaddress
import socket
from typing import TYPE_CHECKING

import msgspec

from zbroker.base import listening
from zbroker.base.extras import missing_extra
from zbroker.base.tls import server_context
from zbroker.base.units import Address
from zbroker.errors import AddressInUse, ConfigError

if TYPE_CHECKING:
    import ssl

FETCH_COMPRESSIONS = ("none", "lz4", "zstd")
BACKLOG = 1024


class GatewaySettings(msgspec.Struct, frozen=True, kw_only=True):
    """One gateway's settings. Files are paths, and empty if there is none."""

    listen: Address
    advertised: Address
    """Where clients are told to connect."""
    servers: tuple[Address, ...]
    node: str = ""
    """The node that runs this gateway; empty for `zbroker kafka` by itself."""
    key: str = ""
    """The gateway's own key file. With one, clients have to log in."""
    open: bool = False
    auto_create: int = 0
    """The partitions of a topic that is created because a client uses it; 0: none is."""
    fetch_compression: str = "none"
    tls_cert: str = ""
    tls_key: str = ""

    def problem(self) -> str:
        """Why a gateway must not start with these settings; empty if it may."""
        cert, key = ("'tls_cert'", "'tls_key'") if self.node else ("--tls-cert", "--tls-key")
        if self.tls_key and not self.tls_cert:
            return f"found {key} without {cert}, expected the certificate too"
        if ipaddress.ip_address(self.listen.host).is_loopback:
            return ""
        exposed = f"the Kafka gateway on {self.listen} can be reached by others"
        if self.key and not self.tls_cert:
            return f"{exposed}, and without a certificate they could read its users' secret keys; add {cert} and {key}"
        if not self.key and not self.open:
            allow = "write 'open: true' beside the cluster's name" if self.node else "add --open"
            return f"{exposed}, and there is no key; give the cluster keys, or {allow} to let everybody in"
        return ""


def default_advertised(listen: Address, own_host: str) -> Address:
    """Where clients reach a gateway unless a setting says otherwise."""
    return Address(own_host, listen.port) if listen.host in ("0.0.0.0", "::") else listen


def check_installed() -> None:
    """Raises `ConfigError` if the extra `kafka` is not installed."""
    if not all(map(importlib.util.find_spec, ("aiokafka", "cramjam", "kafka", "re2"))):
        raise ConfigError(missing_extra("the Kafka gateway", "kafka"))


def tls_context(settings: GatewaySettings) -> ssl.SSLContext | None:
    """The server's TLS context, if there is a certificate. Raises `ConfigError` if that cannot be used."""
    return server_context(settings.tls_cert, settings.tls_key)


def open_listener(listen: Address) -> socket.socket:
    """A socket that listens on an address. Raises `AddressInUse` or `ConfigError`."""
    try:
        return listening.listen(listen.host, listen.port, BACKLOG)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(f"{listen} is in use, perhaps by Kafka; give the Kafka gateway another port") from None
        raise ConfigError(f"the Kafka gateway cannot listen on {listen}: {error.strerror}") from None
