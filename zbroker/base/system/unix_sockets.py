"""Finds this process's connections over a Unix socket, and what their peers have not read. Only Linux tells."""

from __future__ import annotations

import contextlib
import os
import socket
import stat
from collections.abc import Iterator

from zbroker.base.system import LINUX


def connections_at(path: str) -> Iterator[socket.socket]:
    """Yields duplicates of this process's connections for a socket's path."""
    if not LINUX:
        return
    wanted = os.path.basename(path)  # a peer that binds may have written another folder
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # it was closed meanwhile, or has no peer
            if stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                with socket.socket(fileno=os.dup(int(name))) as one:
                    names = (one.getpeername(), one.getsockname()) if one.family == socket.AF_UNIX else ()
                    if wanted in (os.path.basename(os.fsdecode(each).replace("\0", "@")) for each in names):
                        yield socket.socket(fileno=os.dup(one.fileno()))  # `dup()` would make it block


def has_unread(connection: socket.socket) -> bool:
    """Returns whether the peer of a connection from `connections_at` has bytes left to read."""
    import fcntl
    import termios

    return any(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)))
