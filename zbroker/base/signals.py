"""Installs signal handlers for the length of a block, and restores the former handlers afterwards.

zbroker's loops want to stop in order on Ctrl-C or SIGTERM, but may run inside a user's program that has handlers of its
own. Each caller decides which signals it takes, and what they mean. With `not_ignored` and `not_handled`, it can leave
those alone that the program ignores or handles itself.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any


class StandIn:
    """The base class of a handler that stands in for a signal's default action. Any other handler may replace it."""


def not_ignored(numbers: Iterable[int]) -> list[int]:
    """Returns the signals that the process does not ignore. `nohup` makes it ignore SIGHUP."""
    return [number for number in numbers if signal.getsignal(number) is not signal.SIG_IGN]


def not_handled(numbers: Iterable[int]) -> list[int]:
    """Returns the signals that still have the handler that Python starts with, or a `StandIn`."""
    usual: dict[int, object] = {signal.SIGINT: signal.default_int_handler}
    return [
        number
        for number in numbers
        if (found := signal.getsignal(number)) is usual.get(number, signal.SIG_DFL) or isinstance(found, StandIn)
    ]


@contextlib.contextmanager
def handling_signals(numbers: Iterable[int], on_signal: Callable[[int], object]) -> Iterator[None]:
    """Calls `on_signal(number)` for these signals during a block. Does nothing outside the main thread.

    The former handlers are restored afterwards, unless the block has set its own. A process that is forked in the block
    gets the former handlers at its first signal: `multiprocessing` ends its children with SIGTERM.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    pid = os.getpid()
    # A handler that C code has set is None here, and could not be restored.
    before: dict[int, Any] = {number: found for number in numbers if (found := signal.getsignal(number)) is not None}

    def restore() -> None:
        for number, handler in before.items():
            if signal.getsignal(number) is handle:
                signal.signal(number, handler)

    def handle(number: int, _frame: FrameType | None) -> None:
        if os.getpid() == pid:
            on_signal(number)
        else:
            restore()
            signal.raise_signal(number)

    try:
        for number in before:
            signal.signal(number, handle)
        yield
    finally:
        restore()
