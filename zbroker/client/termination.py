"""Lets producers send their last records when a SIGTERM comes that the program does not handle.

While a producer's thread runs, a watching thread gets that signal. It has the producers finish, and then ends the
process by the signal. The program goes on meanwhile, as if the signal had not come yet, until it sends or exits: there
it waits for the end. So it needs no new error handling, and no record is accepted and then dropped.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import threading
from collections.abc import Callable

from zbroker.base.system import sigterm
from zbroker.base.system.forks import around_fork
from zbroker.client.base_client import EXIT_TIMEOUT, REPORT_TIMEOUT, finish_orphans
from zbroker.client.latch import on_client_thread
from zbroker.client.network.connection import Connection

_lock = threading.RLock()  # a signal's handler may come between
_producers: dict[Connection, Callable[[str], None]] = {}
_watcher: _Watcher | None = None
_is_terminating = False


def finish_before_termination(connection: Connection, refuse_records: Callable[[str], None]) -> None:
    """Has a producer finish at SIGTERM, until its thread ends. Call it before that thread starts."""
    global _watcher
    with _lock:
        _producers[connection] = refuse_records
        connection.on_end = _forget
        if sigterm.ends_process():
            if _watcher is not None:
                _watcher.divert()
            else:
                # Without descriptors or threads, the producer's own start fails next, and says why.
                with contextlib.suppress(OSError, RuntimeError):
                    _watcher = _Watcher()
    wait_if_terminating()


def wait_if_terminating(lock: threading.RLock | None = None) -> None:
    """Waits for the process's end once SIGTERM has come, except on a client's thread. Frees a lock that is held."""
    if _is_terminating and not on_client_thread():
        with (never := threading.Condition(lock)):
            never.wait()


def _forget(connection: Connection) -> None:
    global _watcher
    with _lock:
        _producers.pop(connection, None)
        if _watcher is not None and not _producers:
            watcher, _watcher = _watcher, None
            watcher.stop()


class _Watcher:
    """The thread that waits for SIGTERM."""

    def __init__(self) -> None:
        self.reading, self._writing = os.pipe()
        self._diversion: sigterm.Diversion | None = None
        os.set_blocking(self._writing, False)
        try:
            threading.Thread(target=self._run, name="zbroker-sigterm", daemon=True).start()
        except RuntimeError:
            os.close(self.reading)
            os.close(self._writing)
            raise
        self.divert()

    def divert(self) -> None:
        self._diversion = sigterm.Diversion(self._writing)

    def undivert(self) -> None:
        diversion, self._diversion = self._diversion, None
        if diversion is not None:
            diversion.end()

    def stop(self) -> None:
        self.undivert()
        os.close(self._writing)

    def _run(self) -> None:
        while os.read(self.reading, 4096):
            if (diversion := self._diversion) is None or not diversion.is_replaced:
                _terminate()
        os.close(self.reading)


def _terminate() -> None:
    global _is_terminating
    _is_terminating = True
    try:
        # In another thread, so that a lock which the program never gives up cannot keep the process alive.
        finisher = threading.Thread(target=_finish_producers, name="zbroker-sigterm", daemon=True)
        finisher.start()
        finisher.join(EXIT_TIMEOUT + 2 * REPORT_TIMEOUT)
    finally:
        sigterm.end_by_sigterm()


def _finish_producers() -> None:
    for connection, refuse_records in _producers.copy().items():
        refuse_records("the process is being terminated")
        connection.orphan()
    finish_orphans(EXIT_TIMEOUT)


# A child that is terminated right after the fork must not write to its parent's pipe. So the fork is made undiverted.


def _before_fork() -> None:
    _lock.acquire()
    if _watcher is not None:
        _watcher.undivert()


def _after_fork_in_parent() -> None:
    try:
        if _watcher is not None and sigterm.ends_process():
            _watcher.divert()
    finally:
        _lock.release()


def _after_fork_in_child() -> None:
    global _lock, _watcher, _is_terminating
    _lock, _is_terminating = threading.RLock(), False
    _producers.clear()
    if _watcher is not None:
        watcher, _watcher = _watcher, None
        watcher.stop()
        os.close(watcher.reading)


around_fork(_before_fork, _after_fork_in_parent, _after_fork_in_child)
atexit.register(wait_if_terminating)
