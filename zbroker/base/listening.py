"""Opens listening TCP sockets, with the same options for all of zbroker's servers.

A server can bind its port again right after a restart, and a link-local IPv6 address keeps its zone.
"""

from __future__ import annotations

import ipaddress
import socket

from zbroker.base.system.sockets import allow_quick_restart
from zbroker.base.units import Address
from zbroker.errors import ConfigError

BACKLOG = 128


def listen(host: str, port: int, backlog: int, *, dual_stack: bool = True) -> socket.socket:
    """A listening socket. With `dual_stack`, one of IPv6 takes what comes over IPv4 as well. Raises `OSError`."""
    listener = socket.socket(family_of(host), socket.SOCK_STREAM)
    try:
        allow_quick_restart(listener)
        if listener.family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not dual_stack)
        listener.bind(socket_address(host, port))
        listener.listen(backlog)
    except OSError:
        listener.close()
        raise
    return listener


def open_listener(address: Address, who: str) -> socket.socket:
    """Returns the listening socket for `--listen`. Raises `ConfigError`, whose sentence begins with `who`."""
    try:
        listener = listen(address.host, address.port, BACKLOG, dual_stack=False)
    except OSError as error:
        why = "the name is not known" if isinstance(error, socket.gaierror) else error.strerror
        raise ConfigError(f"{who} cannot listen on {address}: {why}; choose another with --listen") from None
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it
    return listener


def is_loopback(host: str) -> bool:
    """Returns whether only this machine can reach an address."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def socket_address(host: str, port: int) -> tuple[str, int] | tuple[str, int, int, int]:
    """What Python's sockets take for a numeric address, whose zone they would drop."""
    if "%" not in host:
        return host, port
    found = socket.getaddrinfo(host, None, socket.AF_INET6, flags=socket.AI_NUMERICHOST)[0][4]
    return str(found[0]), port, 0, int(found[3])  # type: ignore[misc]


def family_of(host: str) -> socket.AddressFamily:
    """IPv6 for such an address; IPv4 for any other, and for a name."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET
