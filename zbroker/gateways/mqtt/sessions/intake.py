"""Bounds the memory of large packets that are still arriving.

A packet has to be in memory as a whole before it can be handled, and many clients may send large ones at once. So a
connection first reserves the packet's size here, which is called a *place*, and is not read until it has one. A
connection either has one place or waits for one, until `release`.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.gateways.mqtt.clock import RunClock
from zbroker.gateways.mqtt.holdings import Holder, Holdings
from zbroker.gateways.mqtt.sessions.link import Link

PATIENCE_S = 30.0
"""For how long a packet may keep its place while others wait."""


class Intake:
    """Gives out places. Hosts that have to wait take turns. An empty intake takes a packet of any size."""

    def __init__(self, clock: RunClock, size_max: int) -> None:
        self._clock = clock
        self._size_max = size_max
        self._sizes = Holdings()
        self._hosts: dict[Link, Holder] = {}
        """The user and the host of each client that has a place, or waits for one."""
        self._places: dict[Link, tuple[int, float]] = {}
        """The bytes of each packet, and since when it has its place."""
        self._waiting: dict[Holder, dict[Link, tuple[int, Callable[[], None]]]] = {}
        """The host whose turn is next comes first."""

    def reserve(self, link: Link, holder: Holder, size: int, on_reserved: Callable[[], None]) -> bool:
        """Returns whether a client's packet has a place now. If not, calls a function once it has."""
        host = self._hosts[link] = holder[:2]
        if host in self._waiting or not self._has_room(host, size):
            self._waiting.setdefault(host, {})[link] = size, on_reserved
            return False
        self._place(link, size)
        return True

    def release(self, link: Link) -> None:
        """Frees the place of a packet that is carried out, or whose connection has ended."""
        host = self._hosts.pop(link)
        if link in self._places:
            self._sizes.add(host, -self._places.pop(link)[0])
        else:
            del self._waiting[host][link]
            if not self._waiting[host]:
                del self._waiting[host]
        while self._waiting and self._serve(next(iter(self._waiting))):
            pass

    def is_overdue(self, link: Link) -> bool:
        """Returns whether a packet has had its place for too long, while others wait and its host holds most."""
        place = self._places.get(link)
        if place is None or not self._waiting or self._clock.now() <= place[1] + PATIENCE_S:
            return False
        return self._sizes.largest(self._hosts[link]) == self._hosts[link]

    def _serve(self, host: Holder) -> bool:
        """Gives a place to a host's first packet, if there is room. Returns whether there is."""
        link, (size, on_reserved) = next(iter(self._waiting[host].items()))
        if not self._has_room(host, size):
            return False
        waiting = self._waiting.pop(host)
        del waiting[link]
        if waiting:
            self._waiting[host] = waiting
        self._place(link, size)
        on_reserved()
        return True

    def _has_room(self, host: Holder, size: int) -> bool:
        return not self._places or self._sizes.admits(host, size, self._size_max)

    def _place(self, link: Link, size: int) -> None:
        self._places[link] = size, self._clock.now()
        self._sizes.add(self._hosts[link], size)
