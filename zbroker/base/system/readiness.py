"""Waits until files or sockets are ready, whatever the numbers of their descriptors."""

from __future__ import annotations

import select
import sys
from collections.abc import Sequence
from typing import Protocol, TypeVar

FD_SETSIZE = 1024
"""`select.select` refuses descriptors from this number on, except on Windows."""
LOOP_CONNECTIONS_MAX = 500 if sys.platform == "win32" else sys.maxsize
"""Connections that one event loop can serve. On Windows, `select.select` takes 512 sockets, whatever their numbers."""


class _HasDescriptor(Protocol):
    def fileno(self) -> int: ...


File = TypeVar("File", bound=int | _HasDescriptor)


def wait_until_ready(
    readers: Sequence[File], writers: Sequence[File], timeout: float | None = None
) -> tuple[list[File], list[File]]:
    """Returns the readers and the writers that would not block; two empty lists after `timeout` seconds."""
    # Where `select` works, it is better than `poll`, which rounds up to milliseconds, and fails for terminals on macOS.
    if sys.platform == "win32" or all(_descriptor(file) < FD_SETSIZE for file in (*readers, *writers)):
        readable, writable, _ = select.select(readers, writers, [], timeout)
        return readable, writable
    wanted = dict.fromkeys(map(_descriptor, readers), select.POLLIN)
    for descriptor in map(_descriptor, writers):
        wanted[descriptor] = wanted.get(descriptor, 0) | select.POLLOUT
    poll = select.poll()
    for descriptor, events in wanted.items():
        poll.register(descriptor, events)
    found = dict(poll.poll(None if timeout is None else timeout * 1000))
    # An error or a hang-up counts as ready, so that the next read or write reports it.
    readable = [file for file in readers if found.get(_descriptor(file), 0) & ~select.POLLOUT]
    writable = [file for file in writers if found.get(_descriptor(file), 0) & ~select.POLLIN]
    return readable, writable


def _descriptor(file: int | _HasDescriptor) -> int:
    return file if isinstance(file, int) else file.fileno()
