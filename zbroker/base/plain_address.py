"""Opens the listening socket of the plain port, and finds a free port number on loopback."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Container

from zbroker.base import listening
from zbroker.base.units import Address
from zbroker.errors import AddressInUse

PLAIN_PORT = 5595
BACKLOG = 1024
PLAIN_SETTING = "'plain' in the node's file"
NO_SOCKET = -1
"""What a node passes in place of a descriptor if its plain port has to bind the address itself."""


def open_plain_port(listen: Address, setting: str) -> socket.socket:
    """Returns a listening socket. Raises `AddressInUse`, which names the `setting` to change."""
    try:
        return listening.listen(listen.host, listen.port, BACKLOG)
    except OSError as error:
        raise AddressInUse(f"cannot listen on {listen}: {error.strerror}; change {setting}") from None


def free_port(wanted: int, reserved: Container[int]) -> int:
    """Returns a free port on loopback that is not reserved: `wanted`, unless that is 0 or taken."""
    if wanted and wanted not in reserved:
        with contextlib.suppress(OSError), listening.listen("127.0.0.1", wanted, 1):
            return wanted
    while True:
        with listening.listen("127.0.0.1", 0, 1) as probe:
            port: int = probe.getsockname()[1]
        if port not in reserved:
            return port
