"""Closes single connections when clients take the file descriptors or the memory that the node needs.

libzmq accepts every connection, cannot close a single one, and delivers a message only once it is complete. But its
connections are file descriptors of this process, and the operating system knows the address of the other end and the
bytes sent and received. So this module can act where libzmq cannot:

- Few descriptors are left: the node accepts no new connections. If one address has more connections than all others
  together, the node closes a quarter of them, those with the least traffic.
- Endless messages fill the memory: the node closes the connection that sends most.
- With keys, the memory grows: the node closes all connections that send much without having finished a handshake.

A client whose connection was closed by mistake reconnects by itself, as after any broken connection.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from typing import Literal, NamedTuple

from zbroker.base.log_limits import LogLimiter
from zbroker.base.system.sockets import tcp_info
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.node.limits import descriptors
from zbroker.node.limits.descriptors import Allowance

FULL_MS = 2000
"""How long the node has accepted no connections before it closes some, and the pause before it closes more."""
NONE_LEFT_MS = 200
"""The pause between two closings when no descriptor at all is left."""
REPORT_MS = 60_000
CLOSED_SHARE = 4
"""One of so many connections of the address is closed at a time."""
FAST_BYTES = 8 << 20
"""Bytes that a connection must have sent between two checks, 100 ms apart, to be blamed for the full memory."""

WELCOME_BYTES = 250
"""A CURVE server sends less before it accepts a client: its greeting (64), WELCOME (170), and perhaps ERROR (12)."""
HANDSHAKE_BYTES = 4096
"""No client sends so much before it is accepted."""

_TRAFFIC = struct.Struct("=120xQQ")
"""Two fields of Linux' `tcp_info`: bytes that the other end has acknowledged, and bytes received."""


class Connection(NamedTuple):
    """One connection: its descriptor, the address of the other end, and the bytes sent and received."""

    fd: int
    address: str
    sent: int = 0
    received: int = 0


def pick_surplus(connections: Sequence[Connection]) -> list[Connection]:
    """The connections to close when there are too many.

    Nothing is closed unless one address has more connections than all others together.

    >>> idle, busy = Connection(7, "10.0.0.9", 60, 60), Connection(8, "10.0.0.9", 900, 70_000)
    >>> pick_surplus([Connection(5, "10.0.0.1"), Connection(6, "10.0.0.2"), idle, busy])
    []
    >>> pick_surplus([Connection(5, "10.0.0.1"), idle, busy])
    [Connection(fd=7, address='10.0.0.9', sent=60, received=60)]
    """
    counts = Counter(each.address for each in connections)
    if not counts:
        return []
    (address, count), *_ = counts.most_common(1)
    if 2 * count <= len(connections):
        return []
    from_address = [each for each in connections if each.address == address]
    from_address.sort(key=lambda each: each.sent + each.received)
    return from_address[: -(-count // CLOSED_SHARE)]


def pick_fastest(before: Sequence[Connection], now: Sequence[Connection]) -> Connection | None:
    """The connection that has sent most between two checks, or None if that was less than `FAST_BYTES`.

    >>> slow, quick = Connection(7, "10.0.0.1", 0, 5), Connection(8, "10.0.0.2", 0, 5)
    >>> pick_fastest([slow, quick], [slow, quick._replace(received=90 << 20)])
    Connection(fd=8, address='10.0.0.2', sent=0, received=94371840)
    >>> pick_fastest([slow, quick], [slow, quick])
    """
    received_before = {(each.fd, each.address): each.received for each in before}
    grown = [(each.received - received_before.get((each.fd, each.address), 0), each) for each in now]
    growth, found = max(grown, default=(0, None))
    return found if growth >= FAST_BYTES else None


class ConnectionLimiter:
    """All connections to one node's ports."""

    def __init__(
        self,
        ports: Collection[int],
        allowance: Allowance,
        set_paused: Callable[[bool], None],
        report: ReportEvent,
    ) -> None:
        """
        Args:
            ports: the node's ports, whose connections this object may close.
            allowance: the process's file descriptors.
            set_paused: called with True to accept no new connections, and with False to accept them again.
        """
        self.report = report
        self._ports = ports
        self._connections_below, self._soft = allowance.connections_below, allowance.soft
        self._set_paused = set_paused
        self._is_paused = False
        self._check_at = self._closed_at = 0
        self._log_limiter = LogLimiter(REPORT_MS)
        self._last_seen: list[Connection] = []

    def enforce_limit(self, now: int) -> None:
        """Closes connections if too few descriptors are left.

        Args:
            now: monotonic, ms. Call this when a client connects, and about every 100 ms.
        """
        lowest_free = descriptors.lowest_free()
        full = lowest_free >= self._connections_below
        if full != self._is_paused:
            self._is_paused = full
            self._set_paused(full)
            self._check_at = max(self._check_at, now + FULL_MS)
        if lowest_free >= self._soft and now >= self._closed_at + NONE_LEFT_MS:
            self._check_at = now  # the node itself needs a descriptor
        if not full or now < self._check_at:
            return
        self._closed_at = now
        self._check_at = now + FULL_MS
        connections = self.list_connections()
        surplus = pick_surplus(connections)
        for each in surplus:
            close_connection(each)
        if self._log_limiter.admits("descriptors_gone", now):
            addresses = sorted({each.address for each in surplus})
            self.report(
                "descriptors_gone", connections=len(connections), ended=len(surplus),
                addresses=", ".join(addresses) or "nobody",
            )  # fmt: skip

    def close_strangers(self, now: int) -> bool:
        """Closes the connections whose CURVE handshake is far too long. Returns whether there were any."""
        strangers = [
            one for one in self.list_connections() if one.sent <= WELCOME_BYTES and one.received > HANDSHAKE_BYTES
        ]
        for one in strangers:
            close_connection(one)
        if strangers and self._log_limiter.admits("strangers_closed", now):
            self.report(
                "strangers_closed", connections=len(strangers), peer=strangers[0].address.removeprefix("::ffff:")
            )
        return bool(strangers)

    def close_fastest(self) -> Literal["looked", "ended", "nobody"]:
        """Closes the connection that sends most.

        It takes two calls, about 100 ms apart: the first one only counts the bytes so far.

        Returns:
            `"looked"` after a first call, `"ended"` if a connection was closed, `"nobody"` if none sends much.
        """
        before, self._last_seen = self._last_seen, self.list_connections()
        if not before and self._last_seen:
            return "looked"
        found, self._last_seen = pick_fastest(before, self._last_seen), []
        if found is None:
            return "nobody"
        close_connection(found)
        self.report("connection_ended", address=found.address, received=found.received >> 20)
        return "ended"

    def list_connections(self) -> list[Connection]:
        """Returns all connections to the ports."""
        found: list[Connection] = []
        try:
            names = descriptors.with_reserve(lambda: os.listdir("/dev/fd"))
        except OSError:  # the next check tries again; Windows has no such list
            return found
        for name in names:
            connection = inspect_connection(int(name), self._ports)
            if connection is not None:
                found.append(connection)
        return found


def close_connection(connection: Connection) -> None:
    """Closes a connection as if the other end had closed it: libzmq notices, and closes the descriptor."""
    with contextlib.suppress(OSError):
        borrowed = socket.socket(fileno=connection.fd)
        try:
            # With a linger time of 0 the other end gets a reset at once, even while it waits for room to send more.
            borrowed.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            borrowed.shutdown(socket.SHUT_RDWR)
        finally:
            borrowed.detach()


def inspect_connection(fd: int, ports: Collection[int]) -> Connection | None:
    """The connection of a descriptor, or None if it is not a connection to one of the ports."""
    try:
        borrowed = socket.socket(fileno=fd)
    except OSError:  # a file, or closed by now
        return None
    try:
        if borrowed.family not in (socket.AF_INET, socket.AF_INET6):
            return None
        if borrowed.getsockname()[1] not in ports:
            return None
        address = borrowed.getpeername()[0]  # raises for a listening socket, which has no peer
        return Connection(fd, address, *_traffic(borrowed))
    except OSError:
        return None
    finally:
        borrowed.detach()


def _traffic(connection: socket.socket) -> tuple[int, int]:
    """Bytes sent and received; zeros if the operating system does not count them."""
    found = tcp_info(connection, _TRAFFIC.size)
    return _TRAFFIC.unpack(found) if len(found) == _TRAFFIC.size else (0, 0)
