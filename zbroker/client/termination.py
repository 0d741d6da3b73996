"""Makes SIGTERM end a program as Ctrl-C does, so that its clients finish. systemd and Docker stop programs with it.

The handler raises `SystemExit` in the main thread. A program that has no handler of its own expects SIGTERM to end it,
so a thread ends the process if the exception does not: another thread may keep running, or an `except` may swallow it.

The handler is a plain one of Python's. A program or a framework that sets its own replaces it, and nothing of it stays.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType

from zbroker.base.signals import StandIn
from zbroker.base.system.forks import after_fork_in_child
from zbroker.base.system.signals import (
    CAN_HANDLE_TERMINATION,
    end_process_after,
    has_default_action,
    signal_main_thread,
)
from zbroker.client import exit_status

UNWIND_SECONDS = 7.0
"""How long the program has to end by itself. A producer's `with` block takes up to 5 s of that."""
FINISH_SECONDS = 2.0
"""How long the clients that are still open then have to finish, and to log what they give up."""
HANDLER_SECONDS = 0.5
"""How long the main thread then has to end the process by SIGTERM, which no other thread can."""
ALARM_SECONDS = 0.3
"""How much later the system ends a process that hangs in the interpreter's last steps, where no thread runs."""


class _ExitAtSigterm(StandIn):
    """The handler. `finish` gives the open clients so many seconds, and logs what was given up."""

    def __init__(self, finish: Callable[[float], None]) -> None:
        self._finish = finish
        self._pid = os.getpid()
        self._is_overdue = False
        self._finished = threading.Event()

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        if self._is_overdue or os.getpid() != self._pid:
            exit_status.end_by_sigterm()
        if exit_status.is_terminated:
            return  # `timeout` signals the process and then its group
        exit_status.is_terminated = True
        end_process_after(UNWIND_SECONDS + FINISH_SECONDS + HANDLER_SECONDS + ALARM_SECONDS)
        # `threading` takes locks that the interrupted code may hold. Both threads start now, since early releases of
        # Python 3.12 start none once the main thread has ended.
        with contextlib.suppress(RuntimeError):
            _thread.start_new_thread(self._end_in_time, ())
            _thread.start_new_thread(self._finish_late, ())
        raise SystemExit(128 + number)

    def _finish_late(self) -> None:
        try:
            threading.Event().wait(UNWIND_SECONDS)
            self._finish(FINISH_SECONDS / 2)
        finally:
            self._finished.set()

    def _end_in_time(self) -> None:
        try:
            self._finished.wait(UNWIND_SECONDS + FINISH_SECONDS)
            _terminate_daemon_children()
        finally:
            self._is_overdue = True
            signal_main_thread(signal.SIGTERM)
            threading.Event().wait(HANDLER_SECONDS)
            os._exit(128 + signal.SIGTERM)


def _terminate_daemon_children() -> None:
    """Does what `multiprocessing` does at a normal exit. A pool may have replaced workers that SIGTERM has ended."""
    if (process := sys.modules.get("multiprocessing.process")) is not None:
        for child in process.active_children():
            if child.daemon:
                child.terminate()


def exit_at_sigterm(finish: Callable[[float], None]) -> None:
    """Sets the handler if this is the main thread, and SIGTERM has its default action.

    A program in which Ctrl-C kills at once keeps that for SIGTERM too. Such programs wait in the native event loop of
    a GUI, or are embedded in another program, so a handler might never run.
    """
    if not CAN_HANDLE_TERMINATION or exit_status.is_terminated or is_pool_worker():
        return
    with contextlib.suppress(ValueError):  # this is not the main thread
        if signal.getsignal(signal.SIGINT) in (signal.SIG_DFL, None):
            _remove_handler()
        elif has_default_action(signal.SIGTERM):
            signal.signal(signal.SIGTERM, _ExitAtSigterm(finish))


def is_pool_worker() -> bool:
    """Returns whether this is a worker of `multiprocessing.Pool`, whose SIGTERM `pool_workers` takes."""
    process = sys.modules.get("multiprocessing.process")
    return process is not None and "PoolWorker" in process.current_process().name


def _remove_handler() -> None:
    if isinstance(signal.getsignal(signal.SIGTERM), _ExitAtSigterm):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _release() -> None:
    exit_status.is_terminated = False
    _remove_handler()


after_fork_in_child(_release, holding=signal.SIGTERM)
