"""Decides what Ctrl-C, SIGTERM and SIGHUP do to an app that runs in the main thread.

While the app waits for the cluster, it has nothing to save, and a signal ends it at once. Once the worker runs, the
first signal asks it to commit and to leave its group. It cannot do that while one of the application's functions hangs.
So a second signal interrupts it, and a timer sends that second signal after `INTERRUPT_AFTER`. Nothing is lost then:
the next start processes the uncommitted records again.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator

from zbroker.base.signals import handling_signals, not_ignored
from zbroker.base.system.signals import STOP_SIGNALS, signal_main_thread
from zbroker.streams.worker.host import log

INTERRUPT_AFTER = 7.0
"""Seconds after a signal at which a function that has not returned is interrupted."""


class _Abandoned(KeyboardInterrupt):
    """Ends a block at once."""


@contextlib.contextmanager
def ended_by_signals() -> Iterator[None]:
    """Makes a signal end the block at once, without an exception."""

    def on_signal(_number: int) -> None:
        raise _Abandoned

    with contextlib.suppress(_Abandoned), handling_signals(not_ignored(STOP_SIGNALS), on_signal):
        yield


@contextlib.contextmanager
def stopped_by_signals(stop: Callable[[int], None]) -> Iterator[None]:
    """Makes a signal stop a worker in order: `stop` gets its number. A second signal ends the block at once."""
    timers: list[threading.Timer] = []

    def on_signal(number: int) -> None:
        if timers:
            raise _Abandoned
        timers.append(threading.Timer(INTERRUPT_AFTER, signal_main_thread, (number,)))
        timers[0].start()
        stop(number)

    with handling_signals(not_ignored(STOP_SIGNALS), on_signal):
        try:
            yield
        except _Abandoned:
            log.warning("stopped without a last commit; the next start processes the uncommitted records again")
        finally:
            for timer in timers:
                timer.cancel()
