"""Provides what an event loop waits with, in the same form on each operating system.

`Waker` lets another thread end a wait. `Descriptors` waits for many descriptors, with the methods of `select.epoll`. An
`InnerSelector` is a selector that is itself registered in `Descriptors`, so that one part of a program can manage
sockets of its own. Windows can wait only for sockets, and neither for a pipe nor for another selector. So there, these
classes are built from socket pairs and `select.select`.
"""

from __future__ import annotations

import contextlib
import os
import select
import selectors
import socket
import sys
from collections.abc import Callable
from functools import partial
from typing import ClassVar

READABLE = 1
"""`select.EPOLLIN`, and `selectors.EVENT_READ` too."""
SHORTEST_WAIT_S = 0.001 if sys.platform == "win32" else 0.0
"""A thread that is told to wait for less does not wait at all."""


class Waker:
    """Lets another thread, or a signal, end a wait for descriptors.

    Attributes:
        reader: the descriptor to wait for.
        writer: the descriptor for `signal.set_wakeup_fd`.
        wake: makes `reader` readable. Raises `BlockingIOError` if very many calls have not been drained.
        drain: undoes that. Raises `BlockingIOError` if `reader` is not readable.
    """

    wake: Callable[[], int]
    drain: Callable[[], bytes]

    if sys.platform == "win32":

        def __init__(self) -> None:
            self._ends = reader, writer = socket.socketpair()
            reader.setblocking(False)
            writer.setblocking(False)
            writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # the pair is a TCP connection
            self.reader, self.writer = reader.fileno(), writer.fileno()
            self.wake = partial(writer.send, b"\0")
            self.drain = partial(reader.recv, 64)

        def close(self) -> None:
            """Closes both descriptors."""
            for end in self._ends:
                end.close()

    else:

        def __init__(self) -> None:
            self.reader, self.writer = os.pipe()
            os.set_blocking(self.reader, False)
            os.set_blocking(self.writer, False)
            self.wake = partial(os.write, self.writer, b"\0")
            self.drain = partial(os.read, self.reader, 64)

        def close(self) -> None:
            """Closes both descriptors."""
            os.close(self.reader)
            os.close(self.writer)

    def clear(self) -> None:
        """Forgets all calls of `wake` so far."""
        with contextlib.suppress(OSError):
            while self.drain():
                pass

    def wait(self, seconds: float) -> None:
        """Waits for `wake` alone, and clears it."""
        with BriefSelector() as selector:
            selector.register(self.reader, READABLE)
            selector.select(seconds)
        self.clear()


class SelectInnerSelector(selectors.SelectSelector):
    """A selector that `SelectDescriptors` can wait for. It has no descriptor, so a negative number stands for it."""

    by_number: ClassVar[dict[int, SelectInnerSelector]] = {}

    def __init__(self) -> None:
        super().__init__()
        self.by_number[self.fileno()] = self

    def fileno(self) -> int:
        """Returns the number to register."""
        return -id(self)

    def close(self) -> None:
        """Closes the selector."""
        self.by_number.pop(self.fileno(), None)
        super().close()


class SelectDescriptors:
    """The methods of `select.epoll`, by `select.select` alone."""

    def __init__(self) -> None:
        self._registered: list[int] = []

    def register(self, descriptor: int, _events: int) -> None:
        """Adds a descriptor, or the number of an inner selector, to be waited for until it is readable."""
        self._registered.append(descriptor)

    def poll(self, timeout: float, _max_events: int) -> list[tuple[int, int]]:
        """Returns the readable descriptors. An inner selector is readable if one of its own is ready."""
        readers = {descriptor: descriptor for descriptor in self._registered if descriptor >= 0}
        writers: dict[int, int] = {}
        for number in self._registered:
            for key in SelectInnerSelector.by_number[number].get_map().values() if number < 0 else ():
                if key.events & selectors.EVENT_READ:
                    readers[key.fd] = number
                if key.events & selectors.EVENT_WRITE:
                    writers[key.fd] = number
        readable, writable, failed = select.select(readers, writers, writers, timeout)  # a refused connect has "failed"
        ready = {readers[each] for each in readable} | {writers[each] for each in writable + failed}
        return [(descriptor, READABLE) for descriptor in ready]

    def close(self) -> None:
        """Forgets all descriptors."""
        self._registered.clear()


# For a single wait, since it needs no descriptor of its own. `select` fails on a descriptor beyond 1,023, except on
# Windows, which has no `poll`.
if sys.platform == "win32":
    BriefSelector = selectors.SelectSelector
else:
    BriefSelector = selectors.PollSelector

if sys.platform == "linux":
    Descriptors = select.epoll  # without the Python code of `selectors`, which each turn of a loop would pay for
    InnerSelector = selectors.EpollSelector
elif sys.platform == "win32":
    Descriptors = SelectDescriptors
    InnerSelector = SelectInnerSelector
else:
    InnerSelector = selectors.DefaultSelector

    class Descriptors(selectors.DefaultSelector):
        """The system's selector, with the method of `select.epoll`."""

        def poll(self, timeout: float, _max_events: int) -> list[tuple[int, int]]:
            """Returns the readable descriptors."""
            return [(key.fd, events) for key, events in self.select(timeout)]


def never_block(descriptor: int) -> None:
    """Has writes to a full pipe fail at once, where the system can do that."""
    if sys.platform != "win32":
        os.set_blocking(descriptor, False)
