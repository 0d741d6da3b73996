"""Resolves host names to numeric addresses, in the same way for nodes and for clients.

IPv4 addresses come first, and link-local addresses keep their zone. `localhost` always means both loopback addresses,
whatever the system says. `resolve_host` blocks, for up to half a minute if no name server answers. So only a thread
that nobody waits for may call it.
"""

from __future__ import annotations

import errno
import ipaddress
import socket

LOOPBACKS = ("127.0.0.1", "::1")
"""What `localhost` is (RFC 6761): some machines name only one of the two, and not the one that is listened on."""


def is_numeric(host: str) -> bool:
    """Whether a host is an address already.

    >>> is_numeric("192.168.1.11"), is_numeric("fe80::1%eth0"), is_numeric("node1.local")
    (True, True, False)
    """
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def has_route(host: str) -> bool:
    """Returns False if the system has no route to a numeric address, as without WiFi. Sends nothing, and never waits.

    >>> has_route("127.0.0.1")
    True
    """
    try:
        found = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)
        family, kind, _, _, address = found[0]
        with socket.socket(family, kind) as unused:
            unused.connect(address)
    except OSError as error:
        return error.errno not in (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.ENETDOWN)
    return True


def resolve_host(host: str) -> tuple[str, ...]:
    """A host's numeric addresses, at least one.

    >>> resolve_host("localhost"), resolve_host("192.168.1.11")
    (('127.0.0.1', '::1'), ('192.168.1.11',))

    Raises:
        OSError: it has none, or nobody could say; `strerror` says which.
    """
    if is_numeric(host):
        return (host,)
    if host.lower().removesuffix(".") == "localhost":
        return LOOPBACKS
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except UnicodeError as error:  # a label of more than 63 letters
        raise OSError(0, str(error)) from None
    found.sort(key=lambda info: info[0] != socket.AF_INET)
    return tuple(dict.fromkeys(_numeric(info[4]) for info in found))


def _numeric(address: tuple[str, int] | tuple[str, int, int, int] | tuple[int, bytes]) -> str:
    """A socket address's host; a link-local one says nothing without its zone, which stands apart."""
    host = str(address[0])
    zone = address[3] if len(address) == 4 else 0
    return f"{host}%{zone}" if zone and "%" not in host else host
