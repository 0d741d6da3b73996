"""The client with which `zbroker web` reads for one user."""

from __future__ import annotations

from zbroker.errors import ZBrokerError
from zbroker.gateways.reading.client import FetchingClient


class WebClient(FetchingClient):
    """A client that lives for long, and so learns of new leaders as consumers do."""

    _follows_changes = True

    @property
    def error(self) -> ZBrokerError | None:
        """Why the client has ended, such as a key that was removed."""
        return self._connection.error
