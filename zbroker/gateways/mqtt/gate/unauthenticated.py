"""Limits the number and the memory of the connections that have not logged in.

At a limit, the host whose connections take the most memory loses its oldest one. So a host that floods the port cannot
keep the devices of other hosts from logging in.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Protocol


class Evictable(Protocol):
    """A connection that has not logged in."""

    evict: Callable[[], None]
    """Closes the connection, and removes it from `Unauthenticated`."""


class Unauthenticated:
    """The connections that have not logged in, by host, each with the bytes of memory that it takes."""

    def __init__(self) -> None:
        self.size = 0
        self.hosts: dict[Evictable, str] = {}
        self._by_host: dict[str, dict[Evictable, int]] = {}
        self._sizes: Counter[str] = Counter()

    def weigh(self, connection: Evictable, host: str, size: int) -> None:
        """Adds a connection, or notes its new host or size."""
        if self.hosts.get(connection, host) != host:
            self.remove(connection)
        self.hosts[connection] = host
        of_host = self._by_host.setdefault(host, {})
        growth = size - of_host.get(connection, 0)
        of_host[connection] = size
        self._sizes[host] += growth
        self.size += growth

    def remove(self, connection: Evictable) -> None:
        """Forgets a connection, if it is known."""
        if (host := self.hosts.pop(connection, None)) is None:
            return
        size = self._by_host[host].pop(connection)
        self._sizes[host] -= size
        self.size -= size
        if not self._by_host[host]:
            del self._by_host[host], self._sizes[host]

    def trim(self, count_max: int, size_max: int) -> list[str]:
        """Evicts connections until they are within both limits. Returns the host of each."""
        evicted = []
        while self.hosts and (len(self.hosts) > count_max or self.size > size_max):
            host = max(self._sizes, key=self._sizes.__getitem__)
            evicted.append(host)
            next(iter(self._by_host[host])).evict()
        return evicted
