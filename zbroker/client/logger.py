"""The clients' log, which a thread of its own writes, so that logging never blocks a client.

A log handler is the application's code, and may wait for the very client that logs. For example, a handler that sends
log lines to a topic waits while the producer's buffer is full. So a client only puts its lines into a queue, without a
lock, and the thread passes them to `logging`. This is also safe in signal handlers and destructors.

The queue is bounded. If a handler is too slow, lines are dropped, and a later line says how many. If a handler raises
an exception, warnings and errors go to standard error.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
from collections import deque
from collections.abc import Callable

QUEUE_MAX = 1000
"""The most lines that wait for the application's handlers."""


class BackgroundLogger:
    """The log of all clients in this process, with the methods of `logging.Logger` that they need."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._dropped = 0
        self._actions: deque[Callable[[], object]] = deque()
        self._wakeup = _new_wakeup()
        self._thread: threading.Thread | None = None

    # Any thread, wherever it is ---

    def debug(self, text: str, *values: object) -> None:
        """Logs details for debugging."""
        self._log(logging.DEBUG, text, values)

    def info(self, text: str, *values: object) -> None:
        """Logs what the client has done."""
        self._log(logging.INFO, text, values)

    def warning(self, text: str, *values: object) -> None:
        """Logs a problem that the client can handle."""
        self._log(logging.WARNING, text, values)

    def error(self, text: str, *values: object, cause: BaseException | None = None) -> None:
        """Logs a failure, with the traceback of `cause` if given."""
        self._log(logging.ERROR, text, values, cause)

    def call_later(self, action: Callable[[], object]) -> None:
        """Calls `action` on the log's thread, because it may run the application's code."""
        if len(self._actions) < QUEUE_MAX:
            self._actions.append(action)
        else:
            self._dropped += 1
        self._wake()

    def _wake(self) -> None:
        with contextlib.suppress(RuntimeError):  # the thread is being woken already
            self._wakeup.release()

    def _log(self, level: int, text: str, values: tuple[object, ...], cause: BaseException | None = None) -> None:
        self.call_later(lambda: self._emit(level, text, values, cause))

    def _emit(self, level: int, text: str, values: tuple[object, ...], cause: BaseException | None) -> None:
        try:
            logging.getLogger(self._name).log(level, text, *values, exc_info=cause)
        except Exception as problem:
            # A handler that sends lines to a topic raises at the program's end, and later handlers get nothing.
            if level >= logging.WARNING and sys.stderr is not None:
                line = text % values if values else text
                print(f"{line} (a handler of the log failed: {problem!r})", file=sys.stderr)

    # The thread ---

    def start(self) -> None:
        """Starts the thread if it does not run yet. Every client's thread calls this first."""
        if self._thread is None:  # a race may start two threads, which does no harm
            self._thread = threading.Thread(target=self._run, name="zbroker-log", daemon=True)
            with contextlib.suppress(RuntimeError):  # too many threads, or the interpreter exits
                self._thread.start()

    def flush(self, timeout: float) -> bool:
        """Waits until all lines so far are written. Returns False if that took longer than `timeout` seconds."""
        if self._thread is None or not self._thread.is_alive():
            self._write()
            return True
        written = threading.Event()
        self._actions.append(written.set)
        self._wake()
        return written.wait(timeout)

    def after_fork(self) -> None:
        """Clears the queue in a forked child, since the parent writes those lines, and forgets the parent's thread."""
        self._actions.clear()
        self._wakeup = _new_wakeup()
        self._thread = None

    def _run(self) -> None:
        while True:
            self._wakeup.acquire()
            self._write()

    def _write(self) -> None:
        while self._actions:
            dropped, self._dropped = self._dropped, 0
            with contextlib.suppress(Exception):  # if a handler raises, the next lines still follow
                action = self._actions.popleft()
                if dropped:
                    logging.getLogger(self._name).warning(
                        "%d lines of clients were left out: a handler of the log was too slow for them", dropped
                    )
                action()


def _new_wakeup() -> threading.Lock:
    """A lock that is held while the queue is empty. Releasing it wakes the thread, and is safe in signal handlers."""
    wakeup = threading.Lock()
    wakeup.acquire()
    return wakeup


log = BackgroundLogger("zbroker.client")
