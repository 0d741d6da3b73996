"""Logs the *strangers* of the plain port: programs whose ZeroMQ handshake fails.

Such a program lacks the cluster's key, or uses a key at a port that takes none. It gets no answer and only seems to
hang, so nothing but the log tells its owner what is wrong.
"""

from __future__ import annotations

import asyncio
from time import monotonic

import zmq

from zbroker.base.log_limits import LogLimiter
from zbroker.base.system.readiness import wait_until_ready
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.node.limits.connection_limiter import inspect_connection
from zbroker.node.listeners.connection_counter import ConnectionCounter

FIRST_WAIT_S = 0.05
REPORT_S = 3600.0
ADDRESSES_MAX = 100
"""That are logged within `REPORT_S`."""


class Strangers:
    """Watches the connections to a socket that is not bound yet.

    libzmq names no address, and closes such a connection within a few round trips. So the address is looked up as
    soon as a connection is accepted. If even that is too late, a later attempt of the program gives the address.
    """

    def __init__(self, socket: zmq.Socket[bytes], port: int, report: ReportEvent, *, has_keys: bool) -> None:
        self._port = port
        self._report = report
        self._has_keys = has_keys
        self._addresses: dict[int, str] = {}
        """Of the last connection with each descriptor."""
        self._log_limiter = LogLimiter(REPORT_S, ADDRESSES_MAX)
        self._counter = ConnectionCounter(socket, self._on_accepted, on_wrong=self._on_wrong, curve=has_keys)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._counter.fileno(), self._counter.count)
        self._counter.count()  # the descriptor signals only what comes after a read

    def on_bound(self) -> None:
        """Looks up the connection for which a node has started the port. The event loop would come too late."""
        wait_until_ready([self._counter], [], FIRST_WAIT_S)
        self._counter.count()

    def close(self) -> None:
        """Stops watching. Call it before the socket is closed."""
        self._loop.remove_reader(self._counter.fileno())
        self._counter.close()

    def _on_accepted(self, descriptor: int) -> None:
        connection = inspect_connection(descriptor, [self._port])
        self._addresses[descriptor] = connection.address.removeprefix("::ffff:") if connection else ""

    def _on_wrong(self, descriptor: int) -> None:
        address = self._addresses.get(descriptor, "")
        now = monotonic()
        if not self._log_limiter.admits(address, now):
            return
        self._log_limiter.admits("", now)  # a line without an address would add nothing now
        fault = "without this cluster's key" if self._has_keys else "with a key, and this port takes none"
        peer = f"a program at {address}" if address else "a program"
        self._report("plain_stranger", peer=peer, port=self._port, fault=fault)
