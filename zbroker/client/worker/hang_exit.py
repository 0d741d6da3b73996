"""Ends a worker whose only handler hangs in the main thread, where `run` cannot simply return.

A signal raises the worker's error inside the handler, also out of a wait for a lock or a socket. That fails if the
handler catches the error, or hangs in native code. Then the process exits, so that a service manager can restart it.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator

from zbroker.base.signals import handling_signals, not_handled
from zbroker.base.system.signals import SPARE_SIGNALS, signal_main_thread
from zbroker.client.base_client import finish_clients, flush_output
from zbroker.client.logger import log
from zbroker.errors import WorkerFailed

EXIT_GRACE = 10.0
"""Seconds that an interrupted handler has to clean up and return."""
FLUSH_SECONDS = 1.0


class HangExit:
    """Ends the hanging handler of one `run`. Create it in the thread that calls the handler.

    Attributes:
        is_possible: whether that is the main thread. A program that runs its worker in another is never ended.
    """

    def __init__(self, is_in_handler: Callable[[], bool]) -> None:
        self.is_possible = threading.current_thread() is threading.main_thread()
        self._is_in_handler = is_in_handler
        self._signals: list[int] = []
        self._error: WorkerFailed | None = None
        self._has_returned = threading.Event()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Allows `begin` during a block that calls the handler."""
        self._signals = not_handled(SPARE_SIGNALS)
        try:
            with handling_signals(self._signals, self._on_signal):
                yield
        finally:
            self._has_returned.set()

    def begin(self, error: WorkerFailed) -> None:
        """Interrupts the handler, and ends the process unless the block ends soon. Never waits."""
        self._error = error
        for number in self._signals:
            signal_main_thread(number)
        threading.Thread(target=self._exit_unless_returned, name="zbroker-hang-exit", daemon=True).start()

    def _on_signal(self, _number: int) -> None:
        error, self._error = self._error, None
        if error is not None and self._is_in_handler():
            raise error

    def _exit_unless_returned(self) -> None:
        if self._has_returned.wait(EXIT_GRACE):
            return
        try:
            log.error("the process exits, since the handler has not returned within another %g s", EXIT_GRACE)
            finish_clients()
            flusher = threading.Thread(target=flush_output, daemon=True)  # the handler may hang in a write
            flusher.start()
            flusher.join(FLUSH_SECONDS)
        finally:
            os._exit(1)
