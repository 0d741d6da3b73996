"""Makes a process exit with a failure if it has silently lost records, and by SIGTERM if that signal has ended it.

A script may send records and end without asking for their outcome. If they have failed, status 0 would tell cron or a
shell that all went well, so the status becomes 120. And `termination` turns SIGTERM into `SystemExit`, while a service
manager expects a stopped process to die by that signal.

An exit hook cannot set the status. Ending the process there would skip the other hooks, and lose what the program's
files still buffer. So the hook changes the last steps of the process:

- For a loss, it makes the last flush of `sys.stderr` fail. Python then exits with 120, as `sys.exit` documents.
- For SIGTERM, it puts an object into `sys` whose destructor sends the signal. Python clears `sys` after the program's
  modules, whose files are closed by then.
- A child that `multiprocessing` has forked skips these steps and calls `os._exit`, so that function is replaced too.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Callable
from typing import Any, NoReturn, TextIO

LOSS_STATUS = 120

losses: set[object] = set()
"""One item for each producer with a failure that only its `flush` or `close` could still raise."""
is_terminated = False
"""Whether SIGTERM has raised `SystemExit`."""

_exit = os._exit


class _FailsLastFlush:
    """A stream that works as before, except that the interpreter's last flush fails after it has written."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        self._stream.flush()
        if sys.is_finalizing():
            raise OSError("records were not delivered")


class _SignalsWhenCleared:
    """Ends the process by SIGTERM when the interpreter clears `sys`. Python has removed its signal handlers by then."""

    def __del__(self, send: Callable[[int], None] = signal.raise_signal, number: int = signal.SIGTERM) -> None:
        send(number)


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
    if is_terminated:
        os._exit = _exit_child
        if not hasattr(sys, "zbroker_end"):
            vars(sys)["zbroker_end"] = _SignalsWhenCleared()
    elif losses and not hasattr(sys, "last_value"):
        os._exit = _exit_child
        if sys.stderr is not None:
            sys.stderr = _FailsLastFlush(sys.stderr)
