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

from zbroker.base.signals import StandIn, not_handled
from zbroker.base.system.forks import after_fork_in_child
from zbroker.base.system.signals import CAN_HANDLE_TERMINATION, signal_main_thread
from zbroker.client import exit_status

UNWIND_SECONDS = 7.0
"""How long the program has to end by itself. A producer's `with` block takes up to 5 s of that."""
FINISH_SECONDS = 2.0
"""How long the clients that are still open then have to finish, and to log what they give up."""
HANDLER_SECONDS = 0.5
"""How long the main thread then has to end the process by SIGTERM, which no other thread can."""


class _ExitAtSigterm(StandIn):
    """The handler. `finish` gives the open clients so many seconds, and logs what was given up."""

    def __init__(self, finish: Callable[[float], None]) -> None:
        self._finish = finish
        self._pid = os.getpid()
        self._is_overdue = False

    def __call__(self, number: int, _frame: FrameType | None) -> None:
        if self._is_overdue or os.getpid() != self._pid:
            exit_status.end_by_sigterm()
        if exit_status.is_terminated:
            return  # `timeout` signals the process and then its group
        exit_status.is_terminated = True
        # `threading` takes locks that the interrupted code may hold. Python 3.12 starts no thread while it exits.
        with contextlib.suppress(RuntimeError):
            _thread.start_new_thread(self._end_in_time, ())
        raise SystemExit(128 + number)

    def _end_in_time(self) -> None:
        try:
            threading.Event().wait(UNWIND_SECONDS)
            finisher = threading.Thread(target=self._finish, args=(FINISH_SECONDS / 2,), daemon=True)
            finisher.start()
            finisher.join(FINISH_SECONDS)
        finally:
            self._is_overdue = True
            signal_main_thread(signal.SIGTERM)
            threading.Event().wait(HANDLER_SECONDS)
            os._exit(128 + signal.SIGTERM)


def exit_at_sigterm(finish: Callable[[float], None]) -> None:
    """Sets the handler if this is the main thread, and SIGTERM has its default action.

    A program in which Ctrl-C kills at once keeps that for SIGTERM too. Such programs wait in the native event loop of
    a GUI, or are embedded in another program, so a handler might never run.
    """
    if not CAN_HANDLE_TERMINATION or exit_status.is_terminated or is_pool_worker() or not not_handled([signal.SIGTERM]):
        return
    is_native = signal.getsignal(signal.SIGINT) in (signal.SIG_DFL, None)
    with contextlib.suppress(ValueError):  # this is not the main thread
        signal.signal(signal.SIGTERM, signal.SIG_DFL if is_native else _ExitAtSigterm(finish))


def is_pool_worker() -> bool:
    """Returns whether this is a worker of `multiprocessing.Pool`, whose SIGTERM `pool_workers` takes."""
    process = sys.modules.get("multiprocessing.process")
    return process is not None and "PoolWorker" in process.current_process().name


def _release() -> None:
    exit_status.is_terminated = False
    if isinstance(signal.getsignal(signal.SIGTERM), _ExitAtSigterm):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


after_fork_in_child(_release, holding=signal.SIGTERM)
