"""The client with which `zbroker web` reads for one user."""

from __future__ import annotations

from zbroker.errors import ZBrokerError
from zbroker.gateways.reading.client import FetchingClient
from zbroker.gateways.reading.partitions import ReadingClient


class WebClient(FetchingClient, ReadingClient):
    """A client that lives for long, and so learns of new leaders as consumers do."""

    _follows_changes = True

    @property
    def error(self) -> ZBrokerError | None:
        """Why the client has ended, such as a key that was removed."""
        return self._connection.error

    @property
    def disconnects(self) -> int:
        """How many connections the client has lost."""
        return self._requests.network.disconnects
