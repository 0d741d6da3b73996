"""Bounds the memory of large packets that are still arriving. A connection is read only once its packet has a place."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from zbroker.mqtt.clock import RunClock
from zbroker.mqtt.sessions.link import Link

PATIENCE_S = 30.0
"""For how long a packet may keep its place while others wait."""


class Intake:
    """Gives out places in the order of the requests. An empty intake takes a packet of any size."""

    def __init__(self, clock: RunClock, size_max: int) -> None:
        self._clock = clock
        self._size_max = size_max
        self._size = 0
        self._places: dict[Link, tuple[int, float]] = {}
        """The bytes of each packet, and since when it has its place."""
        self._waiting: deque[tuple[Link, int, Callable[[], None]]] = deque()

    def reserve(self, link: Link, size: int, on_reserved: Callable[[], None]) -> bool:
        """Returns whether a client's packet has a place now. If not, calls a function once it has."""
        if self._waiting or not self._has_room(size):
            self._waiting.append((link, size, on_reserved))
            return False
        self._place(link, size)
        return True

    def release(self, link: Link) -> None:
        """Frees the place of a packet that is carried out, or whose connection has ended."""
        self._size -= self._places.pop(link, (0, 0.0))[0]
        if not link.is_open:
            self._waiting = deque(entry for entry in self._waiting if entry[0] is not link)
        while self._waiting and self._has_room(self._waiting[0][1]):
            waiter, size, on_reserved = self._waiting.popleft()
            self._place(waiter, size)
            on_reserved()

    def is_overdue(self, link: Link) -> bool:
        """Returns whether a client's packet has had its place for too long, and others wait."""
        place = self._places.get(link)
        return place is not None and bool(self._waiting) and self._clock.now() > place[1] + PATIENCE_S

    def _has_room(self, size: int) -> bool:
        return not self._places or self._size + size <= self._size_max

    def _place(self, link: Link, size: int) -> None:
        self._places[link] = size, self._clock.now()
        self._size += size
