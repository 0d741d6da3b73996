"""The one place where listening sockets are opened. Callers say in their own words what to do about an error."""

from __future__ import annotations

import socket

from zbroker.base.system.sockets import allow_quick_restart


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


def socket_address(host: str, port: int) -> tuple[str, int] | tuple[str, int, int, int]:
    """What Python's sockets take for a numeric address, whose zone they would drop."""
    if "%" not in host:
        return host, port
    found = socket.getaddrinfo(host, None, socket.AF_INET6, flags=socket.AI_NUMERICHOST)[0][4]
    return str(found[0]), port, 0, int(found[3])  # type: ignore[misc]


def family_of(host: str) -> socket.AddressFamily:
    """IPv6 for such an address; IPv4 for any other, and for a name."""
    return socket.AF_INET6 if ":" in host else socket.AF_INET
