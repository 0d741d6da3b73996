"""The two lines that a standby sends to the active server, each at the beginning of a connection.

`PROXY` is version 1 of HAProxy's PROXY protocol, and precedes a client's bytes. `STANDBY` precedes the standby's beats,
and names one or two of the standby's ports. By these, the active server tells apart standbys on one machine.

Behind the standby's own address, `PROXY` has `+` and the milliseconds for which the connection has waited. Servers up
to 0.10 take any word there, and their standbys send no age.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from zbroker.base.units import Address

LINE_MAX = 200
_PROXY = re.compile(rb"PROXY TCP[46] ([!-~]+) [!-~]+?(?:\+([0-9]{1,12}))? ([0-9]{1,5}) ([0-9]{1,5})\r\n")
_STANDBY = re.compile(rb"STANDBY((?: [0-9]{1,5}){1,2})\r\n")


class Line(NamedTuple):
    """A line that was read.

    Attributes:
        client: None in a `STANDBY` line.
        ports: those of the standby.
        size: the bytes of the line.
        age: the seconds since the client has made its connection.
    """

    client: Address | None
    ports: tuple[int, ...]
    size: int
    age: float = 0.0


def proxy_line(client: Address, local: Address, age: float) -> bytes:
    """Returns the line that names a relayed client.

    >>> proxy_line(Address("10.0.0.7", 50123), Address("10.0.0.1", 1883), 4.2)
    b'PROXY TCP4 10.0.0.7 10.0.0.1+4200 50123 1883\\r\\n'
    """
    family = "TCP6" if ":" in client.host else "TCP4"
    return f"PROXY {family} {client.host} {local.host}+{round(age * 1000)} {client.port} {local.port}\r\n".encode()


def standby_line(ports: Iterable[int]) -> bytes:
    """Returns the line that begins a standby's beats."""
    return f"STANDBY {' '.join(map(str, ports))}\r\n".encode()


def is_partial_line(data: bytes | bytearray) -> bool:
    """Returns whether the first bytes of a connection may still become a line."""
    if len(data) >= LINE_MAX or b"\n" in data:
        return False
    return any(word.startswith(data[: len(word)]) for word in (b"PROXY ", b"STANDBY "))


def read_line(data: bytes | bytearray) -> Line | None:
    """Returns the line with which some bytes begin; None if they have no whole and well-formed line."""
    if found := _PROXY.match(data, 0, LINE_MAX):
        return Line(Address(found[1].decode(), int(found[3])), (int(found[4]),), found.end(), int(found[2] or 0) / 1000)
    if found := _STANDBY.match(data, 0, LINE_MAX):
        return Line(None, tuple(map(int, found[1].split())), found.end())
    return None
