"""Bounds the connections that have not logged in. Whoever takes the most loses the oldest connection."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Protocol


class Stranger(Protocol):
    """A connection that has not logged in."""

    evict: Callable[[], None]
    """Closes the connection, and removes it from the strangers."""


class Strangers:
    """The strangers by host, each with the bytes of memory that it takes."""

    def __init__(self) -> None:
        self.size = 0
        self.hosts: dict[Stranger, str] = {}
        self._by_host: dict[str, dict[Stranger, int]] = {}
        self._sizes: Counter[str] = Counter()

    def weigh(self, stranger: Stranger, host: str, size: int) -> None:
        """Adds a stranger, or notes its new host or size."""
        if self.hosts.get(stranger, host) != host:
            self.remove(stranger)
        self.hosts[stranger] = host
        of_host = self._by_host.setdefault(host, {})
        growth = size - of_host.get(stranger, 0)
        of_host[stranger] = size
        self._sizes[host] += growth
        self.size += growth

    def remove(self, stranger: Stranger) -> None:
        """Forgets a stranger, if it is one."""
        if (host := self.hosts.pop(stranger, None)) is None:
            return
        size = self._by_host[host].pop(stranger)
        self._sizes[host] -= size
        self.size -= size
        if not self._by_host[host]:
            del self._by_host[host], self._sizes[host]

    def trim(self, count_max: int, size_max: int) -> list[str]:
        """Evicts strangers until they are within both limits. Returns the host of each."""
        evicted = []
        while self.hosts and (len(self.hosts) > count_max or self.size > size_max):
            host = max(self._sizes, key=self._sizes.__getitem__)
            evicted.append(host)
            next(iter(self._by_host[host])).evict()
        return evicted
