"""Writes and reads the two lines with which a standby begins its connections to the active server.

A relayed connection comes from the standby's address, but the limits and the log need the client's. So the line `PROXY`
precedes the client's bytes, and names the client. It is version 1 of HAProxy's PROXY protocol. The line `STANDBY`
precedes the standby's beats. Both name a port of the standby, by which the active server tells apart standbys on one
machine, and finds the beats that belong to a relayed connection.

Behind the standby's own address, `PROXY` has `+` and the connection's *age*: the milliseconds for which it has waited.
With the age, the active server notices an old connection whose client has connected again meanwhile.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from zbroker.base.units import Address

LINE_MAX = 200
_PROXY = re.compile(rb"PROXY TCP[46] ([!-~]+) [!-~]+\+([0-9]{1,12}) ([0-9]{1,5}) ([0-9]{1,5})\r\n")
_STANDBY = re.compile(rb"STANDBY ([0-9]{1,5})\r\n")


class Line(NamedTuple):
    """A line that was read.

    Attributes:
        client: None in a `STANDBY` line.
        port: that of the standby.
        size: the bytes of the line.
        age: the seconds since the client has made its connection.
    """

    client: Address | None
    port: int
    size: int
    age: float = 0.0


def proxy_line(client: Address, local: Address, age: float) -> bytes:
    """Returns the line that names a relayed client.

    >>> proxy_line(Address("10.0.0.7", 50123), Address("10.0.0.1", 1883), 4.2)
    b'PROXY TCP4 10.0.0.7 10.0.0.1+4200 50123 1883\\r\\n'
    """
    family = "TCP6" if ":" in client.host else "TCP4"
    return f"PROXY {family} {client.host} {local.host}+{round(age * 1000)} {client.port} {local.port}\r\n".encode()


def standby_line(port: int) -> bytes:
    """Returns the line that begins a standby's beats."""
    return f"STANDBY {port}\r\n".encode()


def is_partial_line(data: bytes | bytearray) -> bool:
    """Returns whether the first bytes of a connection may still become a line."""
    if len(data) >= LINE_MAX or b"\n" in data:
        return False
    return any(word.startswith(data[: len(word)]) for word in (b"PROXY ", b"STANDBY "))


def read_line(data: bytes | bytearray) -> Line | None:
    """Returns the line with which some bytes begin; None if they have no whole and well-formed line."""
    if found := _PROXY.match(data, 0, LINE_MAX):
        return Line(Address(found[1].decode(), int(found[3])), int(found[4]), found.end(), int(found[2]) / 1000)
    if found := _STANDBY.match(data, 0, LINE_MAX):
        return Line(None, int(found[1]), found.end())
    return None
