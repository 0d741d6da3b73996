"""Finds the connections whose message is far too long, while that message still arrives.

libzmq's own limit, ZMQ_MAXMSGSIZE, is fixed once a socket is bound, and ends a connection without telling anybody why.
This module compares the operating system's count of a connection's bytes with the messages that have come from it.

libzmq holds an unfinished message in memory. So the connections are looked at only when the process's memory has grown,
and the caller closes those that are found.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zbroker.node.limits.connection_limiter import Connection

STEP_BYTES = 16 << 20
"""Growth of the process's memory after which the connections are listed again. That takes long if there are many."""


class LongMessages:
    """Watches the connections that `list_connections` returns.

    Attributes:
        watched: by descriptor, the bytes that a connection had sent when it was first seen after its last message. The
            owner removes a descriptor when a message comes from it.
    """

    def __init__(self, list_connections: Callable[[], Sequence[Connection]]) -> None:
        self.watched: dict[int, int] = {}
        self._list_connections = list_connections
        self._lowest_memory = 0

    def find(self, memory: int, limit: int) -> list[Connection]:
        """Returns the connections that have sent more than `limit` bytes without completing a message.

        Args:
            memory: the bytes by which the process has grown since its start.
        """
        self._lowest_memory = min(self._lowest_memory, memory)
        if memory < self._lowest_memory + STEP_BYTES:
            return []
        self._lowest_memory = memory
        connections = self._list_connections()
        # A count below the watched one belongs to a new connection with the same descriptor.
        self.watched = {one.fd: min(one.received, self.watched.get(one.fd, one.received)) for one in connections}
        return [one for one in connections if one.received - self.watched[one.fd] > limit]
