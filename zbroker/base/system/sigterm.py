"""Turns a SIGTERM that would end the process into bytes on a descriptor, unseen by the program.

A handler of `signal.signal` would not do. It runs only when the main thread runs Python, only that thread can set and
remove it, and programs and libraries would take it for one that they must respect or call. `faulthandler` sets a
handler below Python: `signal.getsignal` still says `SIG_DFL`, and any handler that the program sets replaces it.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import sys
from collections.abc import Callable
from functools import cache
from typing import NoReturn

_DEFAULT = 0
_UNKNOWN = -1


@cache
def _handler_reader() -> Callable[[int], int]:
    try:
        import ctypes

        return ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    except (ImportError, AttributeError):  # an embedded Python may lack either
        return lambda _number: _UNKNOWN


def _handler() -> int:
    """Returns the address of SIGTERM's handler. Unlike `signal.getsignal`, it knows of handlers that C code has set."""
    return _handler_reader()(signal.SIGTERM)


def ends_process() -> bool:
    """Returns whether SIGTERM would end the process at once, and can be diverted. On Windows it cannot."""
    return sys.platform != "win32" and _handler() == _DEFAULT


class Diversion:
    """Has SIGTERM write to a descriptor. Make one only if `ends_process`. Any thread may use it."""

    def __init__(self, descriptor: int) -> None:
        faulthandler.unregister(signal.SIGTERM)  # else it takes a handler that was replaced for one that is still set
        faulthandler.register(signal.SIGTERM, descriptor, all_threads=False)
        self._handler = _handler()

    @property
    def is_replaced(self) -> bool:
        """Whether the program handles or ignores SIGTERM. A handler in C may still call the one that it replaced."""
        return _handler() not in (self._handler, _DEFAULT)

    def end(self) -> None:
        """Leaves SIGTERM to the system or to the program's handler. The descriptor may then be closed."""
        if self.is_replaced:
            faulthandler.register(signal.SIGTERM, 2, all_threads=False)  # changes only the descriptor
        else:
            faulthandler.unregister(signal.SIGTERM)


def end_by_sigterm() -> NoReturn:
    """Ends the process as SIGTERM does. For systemd that is a clean stop, and the exit status 143 is a failure."""
    faulthandler.unregister(signal.SIGTERM)
    signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)  # the first process of a container is immune, and a thread may block the signal
