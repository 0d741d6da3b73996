"""Answers questions about a command's standard streams and its desktop, on each operating system.

For example, it tells whether a stream is a person's terminal, whether input is waiting, and whether a pipe's reader has
gone, as `head` does. Windows needs other calls for most of these.
"""

from __future__ import annotations

import errno
import os
import select
import sys
import time
from typing import IO, Any

from zbroker.base.system import MACOS, WINDOWS
from zbroker.base.system.readiness import wait_until_ready

SHELL_EXPANDS_PATHS = not WINDOWS
"""Whether `*.key` and `~/x` have become files' names before a command gets them."""
INPUT_POLL_S = 0.02
READER_POLL_S = 0.2


def has_desktop() -> bool:
    """Returns whether a browser would open in a window."""
    return WINDOWS or MACOS or any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")))


def is_broken_pipe(error: OSError) -> bool:
    """Returns whether a write has failed because its pipe has no reader."""
    return isinstance(error, BrokenPipeError) or (WINDOWS and error.errno == errno.EINVAL)


def needs_own_writer(stream: IO[Any]) -> bool:
    """Returns whether text must go through Python's own object for a stream, as for a console of Windows."""
    return WINDOWS and is_terminal(stream)


def output_encoding(stream: IO[str] | None) -> str:
    """Returns the encoding for standard output or standard error.

    For a file or a pipe on Windows, Python would take the PC's code page, which other programs and machines misread.
    """
    if WINDOWS and not os.environ.get("PYTHONIOENCODING"):
        return "utf-8"
    return getattr(stream, "encoding", None) or "utf-8"


if sys.platform == "win32":
    import _winapi
    import msvcrt

    _PIPE_LOCAL_INFORMATION = 24
    _PIPE_FIELDS = 10
    _PIPE_STATE_FIELD = 8
    _PIPE_CONNECTED = 3

    def is_terminal(stream: IO[Any]) -> bool:
        """Returns whether a stream is a person's terminal. `isatty` says so of NUL too."""
        if not stream.isatty():
            return False
        import ctypes

        handle = ctypes.c_void_p(msvcrt.get_osfhandle(stream.fileno()))
        return bool(ctypes.windll.kernel32.GetConsoleMode(handle, ctypes.byref(ctypes.c_uint32())))

    def wait_for_input(descriptor: int, timeout: float) -> bool:
        """Returns whether a pipe has bytes or has ended, within `timeout` seconds. A console counts as silent."""
        deadline = time.monotonic() + timeout
        while not _has_input(msvcrt.get_osfhandle(descriptor)):
            if time.monotonic() >= deadline:
                return False
            time.sleep(INPUT_POLL_S)
        return True

    def _has_input(handle: int) -> bool:
        try:
            return _winapi.PeekNamedPipe(handle)[0] > 0
        except OSError as error:
            return isinstance(error, BrokenPipeError)

    def is_pipe_unread(descriptor: int, *, wait: bool) -> bool:
        """Returns whether a descriptor is a pipe whose reader is gone. With `wait`, it waits for that on a pipe."""
        import ctypes

        handle = ctypes.c_void_p(msvcrt.get_osfhandle(descriptor))
        outcome = (ctypes.c_size_t * 2)()
        fields = (ctypes.c_uint32 * _PIPE_FIELDS)()
        query = ctypes.windll.ntdll.NtQueryInformationFile
        while query(handle, outcome, fields, ctypes.sizeof(fields), _PIPE_LOCAL_INFORMATION) == 0:
            if fields[_PIPE_STATE_FIELD] != _PIPE_CONNECTED:
                return True
            if not wait:
                break
            time.sleep(READER_POLL_S)
        return False

else:

    def is_terminal(stream: IO[Any]) -> bool:
        """Returns whether a stream is a person's terminal."""
        return stream.isatty()

    def wait_for_input(descriptor: int, timeout: float) -> bool:
        """Returns whether a pipe or a terminal has bytes or has ended, within `timeout` seconds."""
        return bool(wait_until_ready([descriptor], [], timeout)[0])

    def is_pipe_unread(descriptor: int, *, wait: bool) -> bool:
        """Returns whether a descriptor is a pipe whose reader is gone. With `wait`, it waits for that."""
        poll = select.poll()
        poll.register(descriptor, 0)
        return any(event & (select.POLLERR | select.POLLHUP) for _, event in poll.poll(None if wait else 0))
