"""Ends a process that a user's function has forked, once that function has returned or raised in it.

A worker calls the user's code, which may call `os.fork`. The child has a copy of the caller's stack. If it went on, it
would act as a second worker that has no threads. So the worker passes its own process id to `exit_if_forked` after such
a call.
"""

from __future__ import annotations

import contextlib
import os
import sys
import traceback


def exit_if_forked(pid: int, error: BaseException | None = None) -> None:
    """Ends the process unless its id is `pid`, with the status that Python would give to `error`.

    As in a child of `multiprocessing`, the parent's `finally` blocks and exit hooks do not run.
    """
    if os.getpid() == pid:
        return
    status = 1
    try:
        status = _report(error)
        for stream in sys.stdout, sys.stderr:
            with contextlib.suppress(AttributeError, OSError, ValueError):  # missing, broken or closed
                stream.flush()
    finally:
        os._exit(status)


def _report(error: BaseException | None) -> int:
    """Prints what Python prints of an exception that ends a program, and returns the exit status."""
    if error is None:
        return 0
    if not isinstance(error, SystemExit):
        traceback.print_exception(error)
        return 1
    if error.code is None:
        return 0
    if isinstance(error.code, int):
        return error.code & 0xFF
    sys.stderr.write(f"{error.code}\n")
    return 1
