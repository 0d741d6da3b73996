"""Waits for ZeroMQ sockets and plain descriptors in one selector.

`zmq.poll` queries every socket before and after it waits, with two system calls each. This poller waits for the
descriptors of all sockets at once, which is cheaper but has a catch: a socket's descriptor signals only *new* events,
not messages that the socket already holds. So the caller must name a socket in `to_poll` if it has stopped reading
before the socket was empty, or if it has sent through a socket that it also reads.
"""

from __future__ import annotations

from collections.abc import Collection

import zmq

from zbroker.base.system.waiting import READABLE, Descriptors
from zbroker.base.zmq_calls import POLLIN, poll

Pollable = zmq.Socket[bytes] | int


class Poller:
    """Polls all registered sockets and descriptors. A new socket is queried once, as if it were in `to_poll`."""

    def __init__(self) -> None:
        self._descriptors = Descriptors()
        self._by_descriptor: dict[int, Pollable] = {}
        self._new: list[zmq.Socket[bytes]] = []
        self.has_waited = False
        """Whether the last `poll` found nothing left over in the sockets that it was given."""

    def register(self, pollable: Pollable) -> None:
        """Adds a socket or a descriptor. `poll` reports it when it is readable."""
        descriptor = pollable if isinstance(pollable, int) else int(pollable.get(zmq.FD))
        self._descriptors.register(descriptor, READABLE)
        self._by_descriptor[descriptor] = pollable
        if not isinstance(pollable, int):
            self._new.append(pollable)

    def poll(self, timeout: int, to_poll: Collection[zmq.Socket[bytes]]) -> set[Pollable]:
        """Waits until something may be readable, and returns it. All other sockets have nothing to read.

        Args:
            timeout: the longest wait, in ms.
            to_poll: sockets that may hold messages although their descriptors do not signal it.
        """
        ready: set[Pollable] = set()
        if to_poll or self._new:
            for socket, _ in poll([(socket, POLLIN) for socket in (*to_poll, *self._new)], 0):
                ready.add(socket)
            self._new.clear()
        self.has_waited = not ready
        for descriptor, _ in self._descriptors.poll(0 if ready else timeout / 1000, len(self._by_descriptor)):
            ready.add(self._by_descriptor[descriptor])
        return ready

    def close(self) -> None:
        """Closes the selector."""
        self._descriptors.close()
