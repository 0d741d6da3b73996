"""Limits the memory that clients can make a node hold: uncommitted batches, and fetched data that are not read yet.

An append over its limit is refused, so that the producer slows down. A fetch over its limit waits until its client has
read earlier replies. So a reader of many partitions is served bit by bit, and a client that does not read its replies
holds up only itself. A *chunk* is the batches in one reply to a fetch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable


class MemoryQuota:
    """Bytes that all partitions together hold before they are committed, against a limit."""

    __slots__ = ("limit", "used")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0


class FetchQuota:
    """Chunks promised to readers: being read, or read and not yet taken by the client.

    A client with nothing outstanding always gets its chunk, however large it is.
    """

    def __init__(self, *, unread_bytes: Callable[[bytes | None], int], per_client: int, total: int) -> None:
        """
        Args:
            unread_bytes: bytes of chunks sent and not yet taken, by one client or (None) by all together.
            per_client: bytes that one client may have outstanding.
            total: bytes that all together may have outstanding.
        """
        self._unread_bytes = unread_bytes
        self.per_client = per_client
        self._total = total
        self._reading: dict[bytes, int] = {}
        self._reading_total = 0
        self._waiting: dict[bytes, deque[tuple[int, Callable[[], None]]]] = {}
        self._starting: set[bytes] = set()
        """Clients whose waiting requests are being begun: one that is refused at once is not to begin the next."""

    @property
    def is_idle(self) -> bool:
        """Whether nothing is being read and no fetch waits."""
        return not (self._reading or self._reading_total or self._waiting)

    def acquire(self, client: bytes, size: int, start: Callable[[], None]) -> None:
        """Calls `start` now, or once there is room for `size` more bytes; in turn for one client."""
        if client not in self._waiting and self._has_room(client, size):
            self._start(client, size, start)
        else:
            self._waiting.setdefault(client, deque()).append((size, start))
            self._start_waiting(client)  # a client that asks again has usually read a chunk

    def release(self, client: bytes, size: int) -> None:
        """A chunk that was asked for has been read and handed to the transport."""
        left = self._reading[client] - size
        if left:
            self._reading[client] = left
        else:
            del self._reading[client]
        self._reading_total -= size
        self._start_waiting(client)

    def on_tick(self) -> None:
        """Checks which clients have room now, since they do not acknowledge the chunks that they read."""
        for client in list(self._waiting):
            self._start_waiting(client)

    def _start_waiting(self, client: bytes) -> None:
        waiting = self._waiting.get(client)
        if waiting is None or client in self._starting:
            return
        self._starting.add(client)
        while waiting and self._has_room(client, waiting[0][0]):
            size, start = waiting.popleft()
            self._start(client, size, start)
        self._starting.remove(client)
        if not waiting:
            del self._waiting[client]

    def _start(self, client: bytes, size: int, start: Callable[[], None]) -> None:
        self._reading[client] = self._reading.get(client, 0) + size
        self._reading_total += size
        start()

    def _has_room(self, client: bytes, size: int) -> bool:
        own = self._reading.get(client, 0) + self._unread_bytes(client)
        if own == 0:
            return True
        everyone = self._reading_total + self._unread_bytes(None)
        return own + size <= self.per_client and everyone + size <= self._total
