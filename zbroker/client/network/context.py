"""The ZeroMQ context that all clients of a process share. They share no socket and no connection.

The first client starts the context, and it is never terminated. A forked child starts its own, and leaves its parent's
alone, whose threads it does not have.
"""

from __future__ import annotations

import itertools
import os
import threading

import zmq

from zbroker.base.system.forks import after_fork_in_child
from zbroker.base.system.interfaces import network_namespace
from zbroker.client.network.descriptors import needing_descriptors

IO_THREADS = 4
"""They copy and encrypt what the clients send. A single one would hold several busy clients to the speed of one core.
Even on two cores, clients that share a thread need more CPU time, for page faults."""
_CONTEXT_DESCRIPTORS = 4 + 2 * IO_THREADS
"""The context's own, two for each I/O thread and for the thread that closes sockets, and the first socket's."""

_contexts: dict[tuple[int, str], zmq.Context[zmq.Socket[bytes]]] = {}
"""By process id, because a server such as uWSGI forks without calling Python's hooks. Also by network namespace,
because a context's threads make its connections, and stay in the namespace in which they were started."""
_inherited: list[zmq.Context[zmq.Socket[bytes]]] = []
"""Kept, because pyzmq destroys a context that is garbage collected."""
_lock = threading.RLock()  # a signal's handler may come between
_counter = itertools.count()


def shared_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Returns this process's context. Raises `LimitReached` if there are too few descriptors to start it."""
    place = (os.getpid(), network_namespace())
    with _lock:
        if place not in _contexts:
            _contexts[place] = _start_context()
        return _contexts[place]


def next_affinity() -> int:
    """Returns the `affinity` for all sockets of a new client, which gives the I/O threads to the clients in turn.

    libzmq would choose for each socket, and so give all DEALERs to half of the threads, and all SUBs to the rest.
    """
    return 1 << (next(_counter) % IO_THREADS)


def _start_context() -> zmq.Context[zmq.Socket[bytes]]:
    with needing_descriptors(_CONTEXT_DESCRIPTORS):
        context = zmq.Context(IO_THREADS)
        try:
            context.set(zmq.MAX_SOCKETS, context.get(zmq.SOCKET_LIMIT))  # the default is enough for 255 clients
            context.socket(zmq.PAIR).close()  # the first socket starts the threads, while their descriptors are free
        except BaseException:
            context.destroy()
            raise
    return context


def _after_fork() -> None:
    """Sets the ancestors' contexts aside, since a process can get the id of an ancestor that has ended."""
    global _lock
    _lock = threading.RLock()
    _inherited.extend(_contexts.values())
    _contexts.clear()


after_fork_in_child(_after_fork)
