"""Closes a subscriber's connection that sends subscriptions faster than libzmq can take them.

libzmq (4.3.5) takes in all subscriptions that have arrived within any one call on the XPUB socket, and goes on for as
long as more arrive. Each byte costs it 70 bytes of memory. The node's loop is inside that call, so only another thread
can end a flood. This one sleeps until a subscriber sends something. It needs Linux, which counts a connection's bytes.
"""

from __future__ import annotations

import contextlib
import os
import select
import threading
import time
from collections.abc import Callable

from zbroker.base.system.sockets import COUNTS_BYTES
from zbroker.node.limits.connection_limiter import Connection, close_connection, inspect_connection

BYTES_A_SECOND = 1 << 20
"""More than all the subscriptions that a connection may have."""


class FloodGuard:
    """Watches the connections to one port."""

    def __init__(self, port: int, on_closed: Callable[[Connection], None]) -> None:
        """`on_closed` is called on the guard's thread."""
        self._port, self._on_closed = port, on_closed
        self._windows: dict[int, tuple[float, int]] = {}
        """By descriptor: when its present second began, and the bytes that it had sent by then."""
        self._thread: threading.Thread | None = None
        if COUNTS_BYTES:
            self._epoll, self._stop = select.epoll(), os.eventfd(0)
            self._epoll.register(self._stop, select.EPOLLIN)
            self._thread = threading.Thread(target=self._run, name="flood-guard", daemon=True)
            self._thread.start()

    def watch(self, fd: int) -> None:
        """Watches a new connection until it ends."""
        if self._thread is not None:
            self._windows.pop(fd, None)
            with contextlib.suppress(OSError):  # it has ended already
                self._epoll.register(fd, select.EPOLLIN | select.EPOLLET)

    def close(self) -> None:
        """Ends the thread."""
        if self._thread is not None:
            os.eventfd_write(self._stop, 1)
            self._thread.join()
            self._thread = None
            self._epoll.close()
            os.close(self._stop)

    def _run(self) -> None:
        while True:
            for fd, _ in self._epoll.poll():
                if fd == self._stop:
                    return
                if not self._check(fd):
                    with contextlib.suppress(OSError):
                        self._epoll.unregister(fd)

    def _check(self, fd: int) -> bool:
        """Returns whether the descriptor is still to be watched."""
        connection, now = inspect_connection(fd, (self._port,)), time.monotonic()
        if connection is None:
            return False
        since, before = self._windows.get(fd, (0.0, 0))
        if now > since + 1:
            self._windows[fd] = (now, connection.received)
        elif connection.received - before > BYTES_A_SECOND:
            close_connection(connection)
            self._windows[fd] = (now, connection.received)
            self._on_closed(connection)
        return True
