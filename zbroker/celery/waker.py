"""`Waker`: how the clients' threads tell Celery's loop that something has arrived."""

from __future__ import annotations

import contextlib
import selectors
import socket

from zbroker.base.system.waiting import BriefSelector


class Waker:
    """A pair of sockets, of which `reader` is readable from `wake` until `clear`. Any thread may call `wake`."""

    def __init__(self) -> None:
        self.reader, self._writer = socket.socketpair()
        self.reader.setblocking(False)
        self._writer.setblocking(False)

    def wake(self) -> None:
        """Ends the current wait, or the next."""
        with contextlib.suppress(OSError):  # full, and so readable; or closed
            self._writer.send(b"!")

    def clear(self) -> None:
        """Forgets the calls of `wake` so far."""
        with contextlib.suppress(OSError):
            self.reader.recv(65536)

    def wait(self, seconds: float) -> None:
        """Waits for `wake`, and clears it."""
        with BriefSelector() as selector:
            selector.register(self.reader, selectors.EVENT_READ)
            selector.select(seconds)
        self.clear()

    def __del__(self) -> None:
        # Not earlier: another thread could write to a descriptor that has a new owner.
        self.reader.close()
        self._writer.close()
