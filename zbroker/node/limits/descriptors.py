"""File descriptors: how many the process may open, and a reserve that client connections cannot take.

Every client connection takes descriptors that the node may need for its own files and sockets. Three measures protect
the node:

- `set_limit` sets the process's limit to what the node and its clients need, minus a reserve.
- The node accepts no new connections while few descriptors are left (`connection_limiter`).
- `with_reserve` opens the node's own files and sockets. When no descriptor is left, it takes one from the reserve.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from zbroker.base.system import descriptors as system
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.node.listeners.acceptor import BACKLOG

T = TypeVar("T")

PER_CLIENT = 2
"""Connections of a client: one for requests, one for pushes."""
SOCKETS = 100
"""Descriptors for the node's own sockets, links and pipes."""
FILES = 256
"""Files that stay open between two uses."""
BURST = 4096
"""Connections that may arrive before the node notices that there are too many."""
RESERVED = 200
"""Descriptors that only `with_reserve` can take."""
PAUSE_S = 0.02
WAIT_MAX_S = 10.0
"""How long a thread waits for a descriptor, in seconds. Meanwhile the reactor closes client connections."""

_lock = threading.Lock()


class Allowance(NamedTuple):
    """How the descriptors of the process are divided.

    Attributes:
        clients: how many clients can be connected.
        files: how many files may stay open.
        backlog: how many connections may wait at a port; the node accepts them even after it has paused new ones.
        connections_below: the node pauses new connections when no descriptor below this number is free.
        soft: the limit that the process sets for itself.
    """

    clients: int
    files: int
    backlog: int
    connections_below: int
    soft: int


def divide_limit(limit: int) -> Allowance:
    """Divides the descriptors among clients, files, a burst of new connections and the reserve.

    Under a small limit, each of them gets a share.

    >>> divide_limit(24_908)
    Allowance(clients=10491, files=256, backlog=778, connections_below=21339, soft=24708)
    >>> divide_limit(200)
    Allowance(clients=25, files=25, backlog=6, connections_below=125, soft=175)
    """
    files, burst, reserved = (
        min(FILES, limit // 8),
        min(BURST, limit // 8),
        min(RESERVED, limit // 8),
    )
    # Connections that already wait at one of the four ports are accepted before anything else gets a descriptor.
    backlog = min(BACKLOG, burst // 4)
    soft = limit - reserved
    below = soft - files - burst
    clients = (below - min(SOCKETS, limit // 4) - files) // PER_CLIENT
    return Allowance(max(clients, 1), files, backlog, below, soft)


def set_limit(clients: int, report: ReportEvent) -> Allowance:
    """Sets the process's limit to what a node with so many clients needs, as far as the system allows."""
    wanted = SOCKETS + 2 * FILES + BURST + RESERVED + PER_CLIENT * clients
    limit = system.set_nearest_limit(wanted)
    allowance = divide_limit(limit)
    system.set_limit(allowance.soft)
    if 2 * allowance.clients < clients:
        report("few_descriptors", limit=limit, clients=clients, possible=allowance.clients)
    return allowance


def lowest_free() -> int:
    """The number of the next descriptor; all below it are in use. Returns the process's limit if none is left."""
    try:
        descriptor = with_reserve(lambda: os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return system.get_limits()[0]
    os.close(descriptor)
    return descriptor


def with_reserve(work: Callable[[], T]) -> T:
    """Runs `work`, which opens a file or a socket of the node itself, with a reserved descriptor if no other is left.

    If the reserve is used up too, other threads wait up to `WAIT_MAX_S` until one is free. The reactor's thread does
    not wait, since it is the thread that closes client connections.

    Args:
        work: may be called several times.

    Raises:
        OSError, zmq.ZMQError: as `work` does.
    """
    may_wait = threading.current_thread() is not threading.main_thread()
    deadline = time.monotonic() + (WAIT_MAX_S if may_wait else 0.0)
    while True:
        with contextlib.suppress(_NoneLeft):
            return _attempt(work)
        with contextlib.suppress(_NoneLeft):
            return _attempt_beyond_limit(work)
        if time.monotonic() >= deadline:
            return work()
        time.sleep(PAUSE_S)


class _NoneLeft(Exception):
    """No descriptor was left."""


def _attempt(work: Callable[[], T]) -> T:
    try:
        return work()
    except Exception as error:
        if getattr(error, "errno", None) == errno.EMFILE:
            raise _NoneLeft from error
        raise


def _attempt_beyond_limit(work: Callable[[], T]) -> T:
    """Runs `work` while the process's limit is raised into the reserve."""
    with _lock:
        soft, hard = system.get_limits()
        try:
            # One more at a time: a waiting connection may take the new descriptor before `work` does.
            for limit in range(soft + 1, min(hard, soft + RESERVED) + 1):
                if not system.set_limit(limit):
                    break
                with contextlib.suppress(_NoneLeft):
                    return _attempt(work)
            raise _NoneLeft
        finally:
            system.set_limit(soft)
