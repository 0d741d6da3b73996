"""Runs all changes to a database's copies of topics on one thread, in the order in which queries ask for them.

So the queries' threads never change the copies side by side. Between two pieces of work, the thread does the upkeep.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

Result = TypeVar("Result")


class Keeper:
    """The thread.

    Args:
        upkeep: is called after each piece of work, and returns after how many seconds it is due again, if ever. It
            gets whether no work is waiting, and must not raise.
    """

    def __init__(self, upkeep: Callable[[bool], float | None]) -> None:
        self._upkeep = upkeep
        self._waiting: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]]] = queue.SimpleQueue()
        threading.Thread(target=self._run, name="keeper", daemon=True).start()

    def submit(self, work: Callable[[], Result]) -> Future[Result]:
        """Has the thread do some work."""
        future: Future[Result] = Future()
        self._waiting.put((work, future))
        return future

    def _run(self) -> None:
        pause = None
        while True:
            try:
                work, future = self._waiting.get(timeout=pause)
            except queue.Empty:
                pause = self._upkeep(True)
                continue
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(work())
                except BaseException as error:  # also the `KeyboardInterrupt` of an interrupted statement
                    future.set_exception(error)
            pause = self._upkeep(False)
