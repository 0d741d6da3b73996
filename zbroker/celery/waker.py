"""`Waker`: how the clients' threads tell Celery's loop that something has arrived."""

from __future__ import annotations

import contextlib
import selectors

from zbroker.base.system import waiting


class Waker:
    """The descriptor `reader` is readable from `wake` until `clear`. Any thread may call `wake`."""

    def __init__(self) -> None:
        self._ends = waiting.Waker()
        self.reader = self._ends.reader

    def wake(self) -> None:
        """Ends the current wait, or the next."""
        with contextlib.suppress(OSError):  # full, and so readable; or closed
            self._ends.wake()

    def clear(self) -> None:
        """Forgets the calls of `wake` so far."""
        with contextlib.suppress(OSError):
            while self._ends.drain():
                pass

    def wait(self, seconds: float) -> None:
        """Waits for `wake`, and clears it."""
        with waiting.BriefSelector() as selector:
            selector.register(self.reader, selectors.EVENT_READ)
            selector.select(seconds)
        self.clear()

    def __del__(self) -> None:
        # Not earlier: another thread could write to a descriptor that has a new owner.
        self._ends.close()
