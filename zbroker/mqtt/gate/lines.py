"""The two lines that a standby sends to the active server, each at the beginning of a connection.

`PROXY` is version 1 of HAProxy's PROXY protocol, and precedes a client's bytes. `ENDED` has a connection of its own,
and says that the standby lives and has seen a client's connection end.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from zbroker.units import Address

LINE_MAX = 200
_LINE = re.compile(rb"(?:PROXY TCP[46] ([!-~]+) [!-~]+ ([0-9]{1,5}) [0-9]{1,5}|ENDED ([!-~]+) ([0-9]{1,5}))\r\n")


class Line(NamedTuple):
    """A line that was read. `size` is its bytes."""

    is_proxy: bool
    client: Address
    size: int


def proxy_line(client: Address, local: Address) -> bytes:
    """Returns the line that names a relayed client.

    >>> proxy_line(Address("10.0.0.7", 50123), Address("10.0.0.1", 1883))
    b'PROXY TCP4 10.0.0.7 10.0.0.1 50123 1883\\r\\n'
    """
    family = "TCP6" if ":" in client.host else "TCP4"
    return f"PROXY {family} {client.host} {local.host} {client.port} {local.port}\r\n".encode()


def ended_line(client: Address) -> bytes:
    """Returns the line that confirms the end of a client's connection."""
    return f"ENDED {client.host} {client.port}\r\n".encode()


def is_partial_line(data: bytes | bytearray) -> bool:
    """Returns whether the first bytes of a connection may still become a line."""
    if len(data) >= LINE_MAX or b"\n" in data:
        return False
    return any(word.startswith(data[: len(word)]) for word in (b"PROXY ", b"ENDED "))


def read_line(data: bytes | bytearray) -> Line | None:
    """Returns the line with which some bytes begin; None if they have no whole and well-formed line."""
    if (found := _LINE.match(data, 0, LINE_MAX)) is None:
        return None
    host, port = (found[1], found[2]) if found[1] else (found[3], found[4])
    return Line(bool(found[1]), Address(host.decode(), int(port)), found.end())
