"""Sets how a process ends: not with 0 if it has lost records without being told, and by SIGTERM if that has ended it.

An exit hook cannot set the status, and ending the process there would skip the other hooks. So the hook replaces the
two last steps that a process can take. Python flushes the standard streams at its very end, and exits with 120 if that
fails, as `sys.exit` documents. A child that `multiprocessing` has forked calls `os._exit` instead.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from typing import Any, NoReturn, TextIO

LOSS_STATUS = 120

losses: set[object] = set()
"""One item for each producer with a failure that only its `flush` or `close` could still raise."""
is_terminated = False
"""Whether SIGTERM has raised `SystemExit`."""

_exit = os._exit


class _LastFlush:
    """A stream that works as before, except that the interpreter's last flush sets the status after it has written."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        try:
            self._stream.flush()
        finally:
            if sys.is_finalizing() and is_terminated:
                end_by_sigterm()
        if sys.is_finalizing() and losses:
            raise OSError("records were not delivered")


def _exit_child(status: int) -> NoReturn:
    if is_terminated:
        end_by_sigterm()
    _exit(status or LOSS_STATUS * bool(losses))


def end_by_sigterm() -> NoReturn:
    """Ends the process by SIGTERM's default action, which a service manager takes for a clean stop."""
    with contextlib.suppress(ValueError):  # this is not the main thread
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)
    _exit(128 + signal.SIGTERM)  # the first process of a container is not ended by a default action


def set_at_end() -> None:
    """Has the process end as the module says. An exception that ends the program keeps its status. For an exit hook."""
    if is_terminated or (losses and not hasattr(sys, "last_value")):
        os._exit = _exit_child
        if sys.stderr is not None:
            sys.stderr = _LastFlush(sys.stderr)
