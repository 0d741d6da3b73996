"""Lets a worker of `multiprocessing.Pool` send its last records. Leaving the pool's block ends it with SIGTERM.

A thread does the work, woken through `signal.set_wakeup_fd`. The handler of `termination` would not do: it never runs
if the signal comes just before the worker waits for the pool's queue, and the pool would wait for that worker forever.
"""

from __future__ import annotations

import os
import signal
import threading

from zbroker.base.signals import not_handled
from zbroker.base.system.signals import CAN_HANDLE_TERMINATION
from zbroker.client.base_client import finish_clients
from zbroker.client.logger import log
from zbroker.client.termination import is_pool_worker

_prepared_pid = 0


def finish_before_termination() -> None:
    """Takes SIGTERM in a pool's worker, unless the application handles it. Does nothing in other processes."""
    global _prepared_pid
    if _prepared_pid == os.getpid() or not is_pool_worker() or not not_handled([signal.SIGTERM]):
        return
    _prepared_pid = os.getpid()
    if CAN_HANDLE_TERMINATION and threading.current_thread() is threading.main_thread():
        _take_sigterm()
    else:
        log.warning(
            "this worker loses its unsent records when its pool is terminated, as at the end of `with Pool()`; "
            "call producer.flush() at the end of each task"
        )


def _take_sigterm() -> None:
    reading, writing = os.pipe()
    os.set_blocking(writing, False)

    def handle(number: int, _frame: object) -> None:
        os.write(writing, bytes([number]))  # an event loop may have taken the wakeup descriptor

    def finish() -> None:
        while signal.SIGTERM not in os.read(reading, 64) or signal.getsignal(signal.SIGTERM) is not handle:
            pass
        try:
            finish_clients()
        finally:
            os._exit(128 + signal.SIGTERM)

    def release_in_child() -> None:
        if signal.getsignal(signal.SIGTERM) is handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.set_wakeup_fd(-1)

    threading.Thread(target=finish, name="zbroker-pool-worker", daemon=True).start()
    if (taken := signal.set_wakeup_fd(writing)) != -1:
        signal.set_wakeup_fd(taken)
    signal.signal(signal.SIGTERM, handle)
    os.register_at_fork(after_in_child=release_in_child)
