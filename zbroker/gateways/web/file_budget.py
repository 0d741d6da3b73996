"""Divides the file descriptors of `zbroker web` between HTTP connections and its clients of the cluster. Pure.

Each logged-in user has clients of its own, and each client and each connection takes descriptors, here called *files*.
If either side took them all, the other could not work. So half of the files, up to a maximum, are reserved for
connections, and clients get the remainder.

When that is not enough for the users that have requests in progress, their clients may *borrow* reserved files that the
present connections do not need. The limit for connections is then lower, until those clients are closed.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.base.system.readiness import LOOP_CONNECTIONS_MAX

CONNECTIONS_MAX = 4096
STREAMS_SHARE = 0.75
"""The part of the connections that event streams may take. They stay open, and must leave room for other requests."""
SPARE_CONNECTIONS = 8
PROCESS_FILES = 12


def files_of_client(addresses: int) -> int:
    """Returns how many files a client needs when it is connected to all addresses."""
    return 10 + 5 * addresses


class FileBudget:
    """The limits of both sides.

    Attributes:
        count_connections: returns the number of open connections.
        count_client_files: returns how many files the open clients need.
    """

    def __init__(self, files: int) -> None:
        self.count_connections: Callable[[], int] = lambda: 0
        self.count_client_files: Callable[[], int] = lambda: 0
        self._files = files - PROCESS_FILES
        self._connections_share = min(CONNECTIONS_MAX, LOOP_CONNECTIONS_MAX, files // 2)

    def connections_max(self) -> int:
        """Returns how many connections may be open now."""
        return min(self._connections_share, max(SPARE_CONNECTIONS, self._files - self.count_client_files()))

    def streams_max(self) -> int:
        """Returns how many streams may be open now."""
        return int(self.connections_max() * STREAMS_SHARE)

    def free_for_clients(self, *, may_borrow: bool) -> int:
        """Returns how many more files clients may open. It is negative if they have too many."""
        reserved = self._connections_share
        if may_borrow:
            reserved = min(reserved, int(self.count_connections() / STREAMS_SHARE) + SPARE_CONNECTIONS)
        return self._files - reserved - self.count_client_files()
