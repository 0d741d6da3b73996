"""Chooses the address on which a node binds its ports, and opens its listening sockets.

No name is looked up, because a node has to start even if no name server answers. `key_for` refuses an address that
other machines can reach, unless the cluster has keys or `open: true`. A node from the first release, which had no keys,
may stay open too.

The setting `listen` decides. Without it, the choice follows from the node's `address`:

============================== ===========================================================
the node's address is          it listens on
============================== ===========================================================
one of this machine's          that one
`localhost`                    127.0.0.1
a name                         all addresses, IPv4 and IPv6: others may find it by either
not of this machine            all addresses: something else leads there, such as NAT, or
                               a container's forwarded port
============================== ===========================================================
"""

from __future__ import annotations

import ipaddress
import socket
from typing import Literal

from zbroker.base import listening
from zbroker.base.dns import is_numeric
from zbroker.base.system.sockets import ipv4_addresses
from zbroker.base.units import Address
from zbroker.errors import AddressInUse, ConfigError
from zbroker.node.config import Config, NodeConfig
from zbroker.node.disk.data_folder_info import stays_open
from zbroker.node.listeners import ephemeral_ports
from zbroker.shared.placement.machines import SEVERAL_NODES
from zbroker.shared.security.keys import KeyFile, read_cluster_key

Setting = Literal["listen", "http"]

ANY_IPV4, ANY = "0.0.0.0", "::"
"""All of a machine's IPv4 addresses, and all that it has."""
_REMOTE_IPV6 = ("2001:db8::1", 9)
"""Nobody's (RFC 3849). Connecting a UDP socket sends nothing, and says which address would be used."""


def choose(node: NodeConfig) -> str:
    """The numeric address to bind."""
    host = node.address.host
    if node.listen is not None:
        return node.listen
    if host.lower().removesuffix(".") == "localhost":
        return "127.0.0.1"
    return host if is_numeric(host) and is_local(host) else any_address()


def key_for(config: Config, listen: str) -> KeyFile | None:
    """The key with which a node listens on an address.

    Raises:
        ConfigError: the key file is wrong, or strangers could reach a node that has none and is not declared open.
    """
    if config.cluster.key is not None:
        return read_cluster_key(config.cluster.key)
    if is_exposed(config, listen) and not stays_open(config.data, config.node):
        shown = f"{config.node}, which listens on all addresses ({listen})," if listen in (ANY, ANY_IPV4) else listen
        raise ConfigError(
            f"{shown} can be reached by others, and this cluster has no key; make one with 'zbroker key new' and write "
            "'key: cluster.key' beside the cluster's name, or write 'open: true' there to let everybody in"
        )
    return None


def is_exposed(config: Config, listen: str) -> bool:
    """Whether other machines can reach a node whose file has neither a key nor `open: true`."""
    return config.cluster.key is None and not config.cluster.open and not ipaddress.ip_address(listen).is_loopback


def any_address() -> str:
    """All addresses of both families; of IPv4 alone where the system has no other."""
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as probe:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            probe.bind((ANY, 0))
    except OSError:
        return ANY_IPV4
    return ANY


def is_local(host: str) -> bool:
    """Whether a numeric address is one of this machine's: whatever is none cannot be bound."""
    try:
        with socket.socket(listening.family_of(host), socket.SOCK_DGRAM) as probe:
            probe.bind(listening.socket_address(host, 0))
    except OSError:
        return False
    return True


def local_addresses() -> tuple[str, ...]:
    """This machine's addresses, for people: those of IPv4, and the one by which it reaches others over IPv6."""
    found = ipv4_addresses()
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as interfaces:
            interfaces.connect(_REMOTE_IPV6)
            found.append(interfaces.getsockname()[0])
    except OSError:
        pass
    others = [address for address in found if not address.startswith("127.")]
    return tuple(dict.fromkeys(others or found))


def open_server_socket(host: str, port: int, backlog: int, *, setting: Setting = "listen") -> socket.socket:
    """A listening socket that does not block; one of IPv6 takes what comes over IPv4 as well.

    Args:
        setting: what says where it is, for the error.

    Raises:
        AddressInUse: the port is taken, or the address is not one of this machine's.
    """
    try:
        server_socket = listening.listen(host, port, backlog)
    except OSError as error:
        raise bind_error(host, port, error.strerror, setting) from None
    # A connection that ends before it is accepted must not make anybody wait for the next.
    server_socket.setblocking(False)
    return server_socket


def bind_error(host: str, port: int, reason: str | None, setting: Setting = "listen") -> AddressInUse:
    """What is said where a port cannot be bound."""
    address = str(Address(host, port))
    if not is_local(host):
        local = ", ".join(local_addresses()) or "none"
        remedy = f"change `{setting}`, because {host} is not an address of this machine, which has {local}"
    elif setting == "listen":
        remedy = "stop what uses it, or change the node's address in its configuration (`zbroker dev --port`)"
    else:
        remedy = f"stop what uses it, or change `{setting}` in the node's configuration"
    warning = ephemeral_ports.warning([port])
    if warning and is_local(host):
        remedy += f" ({warning})"
    if setting == "listen" and is_local(host):
        remedy += f". {SEVERAL_NODES}"
    return AddressInUse(f"{address} cannot be bound: {reason}; {remedy}", address=address)
