"""Resolves host names on threads of their own, so that no other thread waits for a name server.

libzmq would resolve names in its I/O thread, where a slow answer delays every heartbeat. Each name has its own thread
here, so that a slow one does not delay the others either. The caller decides when to resolve a name again.
"""

from __future__ import annotations

import contextlib
import queue
import socket
import threading
import time
from collections.abc import Iterator
from typing import NamedTuple

from zbroker.base.dns import resolve_host

CLOSE_S = 0.2
"""How long `close` waits for pending threads. One that hangs longer ends when the system's resolver gives up."""


class Resolution(NamedTuple):
    """The numeric addresses of a host name. If it could not be resolved, there are none, and `error` says why."""

    host: str
    addresses: tuple[str, ...]
    error: str = ""


class Resolver:
    """Resolves names. Register `fileno()` with a poller, and take `results()` when it is readable."""

    def __init__(self) -> None:
        self._results: queue.SimpleQueue[Resolution] = queue.SimpleQueue()
        self._pending: dict[str, threading.Thread] = {}
        self._writing = threading.Lock()
        self._closed = False
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)

    def fileno(self) -> int:
        """A descriptor that is readable when there are results."""
        return self._reader.fileno()

    def request(self, host: str) -> None:
        """Begins to resolve a name, unless that is under way."""
        if host not in self._pending:
            thread = threading.Thread(target=self._look_up, args=(host,), name=f"zbroker-name-{host}", daemon=True)
            # If the system cannot start another thread now, the next request for the name may succeed.
            with contextlib.suppress(RuntimeError):
                thread.start()
                self._pending[host] = thread

    def results(self) -> Iterator[Resolution]:
        """The results since the last call."""
        with contextlib.suppress(BlockingIOError):
            self._reader.recv(4096)
        while not self._results.empty():
            found = self._results.get()
            self._pending.pop(found.host).join()
            yield found

    def close(self) -> None:
        """Drops all pending requests."""
        deadline = time.monotonic() + CLOSE_S
        for thread in self._pending.values():
            thread.join(max(0.0, deadline - time.monotonic()))
        with self._writing:
            self._closed = True
            self._reader.close()
            self._writer.close()

    def _look_up(self, host: str) -> None:
        try:
            found = Resolution(host, resolve_host(host))
        except OSError as error:
            found = Resolution(host, (), error.strerror or str(error))
        self._results.put(found)
        # Under a lock: once this descriptor is closed, another file may get its number.
        with self._writing:
            if not self._closed:
                # A full pipe is readable anyway.
                with contextlib.suppress(BlockingIOError):
                    self._writer.send(b"\0")
