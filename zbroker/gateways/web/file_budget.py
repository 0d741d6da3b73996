"""Divides the open files between HTTP connections and the clients of the cluster. Pure.

Each side has about half. Users with a request in progress may also borrow the files that no connection needs.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.base.system.readiness import LOOP_CONNECTIONS_MAX

CONNECTIONS_MAX = 4096
STREAMS_SHARE = 0.75
"""Of the connections. The rest is left to requests that end."""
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
