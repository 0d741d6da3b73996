"""Runs DuckDB in a thread, because it lets no signal through while it computes."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait

from zbroker.cli import terminal

WAIT_S = 0.2
INTERRUPTS_MAX = 10


def start_thread(work: Callable[[], None]) -> Future[None]:
    """Starts some work, and returns its outcome."""
    outcome: Future[None] = Future()

    def run() -> None:
        try:
            work()
            outcome.set_result(None)
        except BaseException as error:
            outcome.set_exception(error)

    # A daemon, since the output may be a pipe that nobody reads, and a node may not answer.
    threading.Thread(target=run, name="zbroker-query", daemon=True).start()
    return outcome


def run_interruptibly(work: Callable[[], None], interrupt: Callable[[], None]) -> None:
    """Does some work, and interrupts it at Ctrl-C."""
    outcome = start_thread(work)
    try:
        while not outcome.done():
            wait([outcome], WAIT_S)  # on Windows, Ctrl-C does not end a wait
    except KeyboardInterrupt:
        terminal.discard_output()
        for _ in range(INTERRUPTS_MAX):  # an interrupt before the query has begun has no effect
            interrupt()
            if wait([outcome], WAIT_S).done:
                break
        raise
    outcome.result()
